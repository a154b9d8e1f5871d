//! What is outside the cluster: CoreDNS, nginx and PostgreSQL at the addresses of 192.0.2.0/24, which stay on the node.

use lictor_tests::debian::NGINX;

use super::SHOP;
use crate::{
    applications::{
        databases::POSTGRESQL_SCRIPT,
        packages::{self, POSTGRESQL},
    },
    harness::{CONTROL_PLANE_NODE, DOMAIN, Harness, Outcome, Process, cache},
    manifests::{self, OUTSIDE, Workload},
    seconds,
};

pub(super) const NAME_SERVER: &str = "192.0.2.53";

/// Writes the zone each second, with another address for `edge`. The response for `large` needs TCP.
const ROTATION: &str = r#"serial=$(date +%s)
while [ -e running ]; do
    serial=$((serial + 1))
    cat >zone.new <<END
\$ORIGIN example.test.
\$TTL 1
@ SOA ns admin $serial 1 1 1 1
a A 192.0.2.11
other A 192.0.2.11
b A 192.0.2.12
x.y.b A 192.0.2.13
www CNAME target
target A 192.0.2.14
*.marker A 192.0.2.210
api CNAME cdn
git CNAME cdn
db CNAME cdn
cdn CNAME edge
edge A 192.0.2.$((60 + serial % 60))
edge AAAA 2001:db8::$((serial % 60 + 1))
$(seq -f 'large A 192.0.2.%g' 130 199)
END
    mv zone.new zone
    sleep 1
done"#;

const SITES: &str = r#"user root; pid sites.pid; error_log sites.log; events {}
http { access_log off; client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
    ssl_certificate site.pem; ssl_certificate_key site.pem;
    server { listen 80; listen 443 ssl; return 200 "$host at $server_addr\n"; }
    server { listen 443 ssl; server_name git.example.test; root .; } }"#;

/// The name server and the sites. They stop when this is dropped.
pub(super) struct Internet<'a> {
    harness: &'a Harness,
}

/// A pod's network namespace, with its name server.
pub(super) struct Caller<'a> {
    harness: &'a Harness,
    process: Process,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Http,
    Tls,
    Postgres,
}

/// Creates the addresses, the database, and the sites' files.
pub(super) fn install(harness: &Harness) -> Outcome {
    let mut database = Workload { namespace: OUTSIDE, annotations: &[], ..Workload::transparent("database", &[]) };
    database.service_account = "default";
    let mut pod = database.pod();
    packages::set_container(&mut pod, POSTGRESQL.container(harness, POSTGRESQL_SCRIPT)?);
    harness.apply(&manifests::namespace(OUTSIDE))?;
    harness.eventually("the database's pod to be created", seconds(30), || harness.apply(&pod))?;
    harness.kubectl(&["wait", "-n", OUTSIDE, "--for=condition=Ready", "pod/database"])?;

    let address = harness.pod(OUTSIDE, "database")?.address;
    let rules = format!(
        "table ip internet {{ chain in {{ type nat hook prerouting priority -110; ip daddr 192.0.2.0/24 tcp dport 5432 dnat to {address}; }}; \
         chain out {{ type nat hook postrouting priority 90; ip daddr {address} masquerade; }}; }}"
    );
    harness.run(seconds(10), &["nft", &rules])?;

    harness.write("rotate.sh", ROTATION)?;
    harness.write("sites.conf", SITES)?;
    harness.write("resolv.conf", &format!("nameserver {NAME_SERVER}\nsearch {SHOP}.svc.{DOMAIN}\n"))?;
    let kubeconfig = harness.run(seconds(10), &["printenv", "KUBECONFIG"])?;
    let corefile = format!(
        ".:53 {{\nbind {NAME_SERVER}\nfile zone example.test {{\nreload 1s\n}}\nkubernetes {DOMAIN} {{\nkubeconfig {} kube\n}}\n}}\n",
        kubeconfig.trim()
    );
    harness.write("internet.Corefile", &corefile)?;

    let script = "ip address add 192.0.2.1/24 dev lo
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=site -keyout site.pem -out site.pem
        git init -q --bare -b main shop.git
        cd shop.git
        git update-ref refs/heads/main $(git -c user.name=a -c user.email=a@example.test commit-tree -m first $(git mktree </dev/null))
        git update-server-info";
    on_node(harness, script).map(drop)
}

/// Runs a script in the scratch directory.
fn on_node(harness: &Harness, script: &str) -> Outcome<String> {
    harness.run_on(CONTROL_PLANE_NODE, seconds(30), &["sh", "-ec", &in_scratch(harness, script)?])
}

fn in_scratch(harness: &Harness, script: &str) -> Outcome<String> {
    Ok(format!("cd '{}'\n{script}", harness.scratch("")?.display()))
}

/// The command that starts nginx in the scratch directory. It ends with the cluster at the latest.
pub(super) fn nginx(configuration: &str) -> Outcome<String> {
    Ok(format!(
        "'{}' -p \"$PWD\" -e stderr -c {configuration} </dev/null >nginx.out 2>&1",
        NGINX.program(&cache())?.display()
    ))
}

impl<'a> Internet<'a> {
    pub(super) fn start(harness: &'a Harness) -> Outcome<Self> {
        let internet = Self { harness };
        let script = format!(
            "rm -f zone; touch running
            sh rotate.sh </dev/null >/dev/null 2>&1 & echo $! >rotate.pid
            until [ -e zone ]; do sleep 0.1; done
            coredns -conf internet.Corefile </dev/null >coredns.log 2>&1 & echo $! >coredns.pid
            {}",
            nginx("sites.conf")?
        );
        on_node(harness, &script)?;

        let control = internet.caller(super::PLAIN)?;
        for protocol in [Protocol::Tls, Protocol::Postgres] {
            harness.eventually("the sites to respond", seconds(60), || control.call(protocol, "alias"))?;
        }
        Ok(internet)
    }

    pub(super) fn caller(&self, app: &str) -> Outcome<Caller<'a>> {
        Ok(Caller { harness: self.harness, process: self.harness.process_of(SHOP, app)? })
    }
}

impl Drop for Internet<'_> {
    fn drop(&mut self) {
        let script = "rm -f running
            for file in *.pid; do kill $(cat $file) || true; rm -f $file; done
            while ss -Hltn | grep -q -e '192.0.2.53:53' -e ':443 '; do sleep 0.1; done";
        if let Err(error) = on_node(self.harness, script) {
            self.harness.log(&format!("failed to stop the sites: {error}"));
        }
    }
}

impl Caller<'_> {
    /// Runs a script in the scratch directory. It must succeed.
    pub(super) fn run(&self, script: &str) -> Outcome<String> {
        let script = in_scratch(self.harness, &format!("mount --bind resolv.conf /etc/resolv.conf\n{script}"))?;

        self.harness.run_in_pod(&self.process, seconds(60), &["unshare", "--mount", "sh", "-ec", &script])
    }

    pub(super) fn call(&self, protocol: Protocol, host: &str) -> Outcome<String> {
        self.run(&protocol.command(host)?)
    }
}

impl Protocol {
    pub(super) fn port(self) -> u16 {
        match self {
            Self::Http => 80,
            Self::Tls => 443,
            Self::Postgres => 5432,
        }
    }

    pub(super) fn command(self, host: &str) -> Outcome<String> {
        Ok(match self {
            Self::Http => format!("curl -fsS --noproxy '*' --max-time 20 http://{host}/"),
            Self::Tls => format!("curl -fsSk --noproxy '*' --max-time 20 https://{host}/"),
            Self::Postgres => {
                let [libraries, psql] = POSTGRESQL.program("usr/lib/postgresql/15/bin/psql")?;
                let server = format!("host={host} user=postgres password=right connect_timeout=20");
                format!("env '{libraries}' '{psql}' -XwAt -c 'select 1' '{server}'")
            }
        })
    }
}
