//! Real clients call hosts behind a CNAME chain, whose addresses change each second and have a TTL of 1 s.

use std::collections::BTreeSet;

use serde_json::json;

use super::{
    PAYMENTS, SHOP, enforce,
    internet::{self, Caller, Internet, NAME_SERVER, Protocol},
    require_denied,
};
use crate::{Fixture, applications::require_parts, harness::Outcome, seconds, sidecars::container::SidecarContainer};

const ROUNDS: usize = 5;

/// For each request, it calls a site and the database. It resolves each name once.
const JAVA_CLIENT: &str = r#"import java.net.*;
public class Client {
    public static void main(String[] arguments) throws Exception {
        java.security.Security.setProperty("networkaddress.cache.ttl", "-1");
        System.setProperty("http.keepAlive", "false");
        var server = com.sun.net.httpserver.HttpServer.create(new InetSocketAddress("127.0.0.1", 9100), 0);
        server.createContext("/", exchange -> {
            String result;
            try (var site = new URI("http://api.example.test/").toURL().openConnection(Proxy.NO_PROXY).getInputStream();
                 var database = new Socket("db.example.test", 5432)) {
                // PostgreSQL's request for TLS, to which it responds with N.
                database.getOutputStream().write(new byte[] {0, 0, 0, 8, 4, (byte) 0xd2, 0x16, 0x2f});
                result = "java: " + new String(site.readAllBytes()).trim() + ", database " + (char) database.getInputStream().read();
            } catch (Exception error) {
                result = error.toString();
            }
            exchange.sendResponseHeaders(200, 0);
            exchange.getResponseBody().write(result.getBytes());
            exchange.close();
        });
        server.start();
    }
}"#;

/// A proxy in the pod. One location resolves its name at the start, and the other each second.
const NGINX_CLIENT: &str = r#"user root; pid client.pid; error_log client.log; events {}
http { access_log off; client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
    resolver NAME_SERVER valid=1s ipv6=off; proxy_ssl_server_name on; proxy_next_upstream off;
    server { listen 127.0.0.1:9101;
        location /once { proxy_pass https://a.example.test; }
        location /each { set $site api.example.test; proxy_pass https://$site; } } }"#;

pub(super) fn no_allowed_call_fails(Fixture { harness, .. }: &Fixture) -> Outcome {
    let internet = Internet::start(harness)?;
    let payments = internet.caller(PAYMENTS)?;
    let sites = json!({"domainNames": ["a.example.test", "api.example.test", "git.example.test"], "ports": [80, 443]});
    enforce(
        harness,
        "clients",
        json!([sites, {"domainNames": ["db.example.test", "large.example.test"], "ports": [5432]}]),
    )?;

    harness.write("Client.java", JAVA_CLIENT)?;
    harness.write("client.conf", &NGINX_CLIENT.replace("NAME_SERVER", NAME_SERVER))?;
    payments.run(&format!(
        "java Client.java </dev/null >java.log 2>&1 & echo $! >java.pid\n{}",
        internet::nginx("client.conf")?
    ))?;
    harness.eventually("the JVM to start", seconds(60), || payments.run("ss -Hltn | grep -q :9100"))?;

    let mut seen = Seen::default();
    seen.call_in_rounds(&payments)?;

    let sidecar = SidecarContainer::read(harness, SHOP, &harness.pod(SHOP, PAYMENTS)?.name)?;
    sidecar.without_servers(harness, || {
        seen.call_in_rounds(&payments)?;
        sidecar.signal(harness, "KILL")?;
        sidecar.wait_for_successor(harness)?;
        seen.call_in_rounds(&payments)?;
        require_denied("another host, after a restart", payments.call(Protocol::Tls, "b.example.test"))
    })?;
    seen.call_in_rounds(&payments)?;

    // Otherwise the rounds have shown nothing about rotation and caching.
    if seen.by_curl.len() < ROUNDS || seen.by_java.len() != 1 {
        return Err(format!("curl has reached {:?}, and Java {:?}", seen.by_curl, seen.by_java));
    }
    harness.log(&format!(
        "summary: {} rounds of five clients, at {} addresses, without a failed call",
        4 * ROUNDS,
        seen.by_curl.len()
    ));
    Ok(())
}

/// The responses, each of which names the site's address.
#[derive(Default)]
struct Seen {
    by_curl: BTreeSet<String>,
    by_java: BTreeSet<String>,
}

impl Seen {
    fn call_in_rounds(&mut self, caller: &Caller<'_>) -> Outcome {
        let local = |url: &str| caller.run(&format!("curl -fsS --noproxy '*' --max-time 20 http://127.0.0.1:{url}"));

        for _ in 0..ROUNDS {
            // First, so that after a restart no other client has looked its addresses up again.
            let java = local("9100")?;
            require_parts("the JVM's result", &java, &["api.example.test at", "database N"])?;
            self.by_java.insert(java);

            self.by_curl.insert(caller.call(Protocol::Tls, "api.example.test")?);
            caller.call(Protocol::Postgres, "db.example.test")?;
            caller.call(Protocol::Postgres, "large.example.test")?;
            let references =
                caller.run("git -c http.sslVerify=false -c http.proxy= ls-remote https://git.example.test/shop.git")?;
            require_parts("the references", &references, &["refs/heads/main"])?;
            local("9101/once")?;
            local("9101/each")?;
        }
        Ok(())
    }
}
