//! The startup banner: all addresses, and six examples that run as printed.

use std::fmt::Write;
use std::time::Duration;

use super::data_dir::DataDir;
use super::datacenter::StartInfo;
use super::ports::{Plan, SERVERS};

/// Printed before startup.
pub(super) fn starting() -> String {
    format!("Starting {SERVERS} servers, a client agent, and the services web and api with a sidecar each ...\n")
}

/// Printed once everything is ready.
pub(super) fn ready(plan: &Plan, home: &DataDir, found: &StartInfo, took: Duration) -> String {
    let Plan { servers, http, dns, web, api, upstream, web_inbound, api_inbound } = plan;
    let servers: Vec<String> = servers
        .iter()
        .map(|port| {
            let address = format!("127.0.0.1:{port}");
            if address == found.leader { format!("{address} (leader)") } else { address }
        })
        .collect();
    let kept = if home.is_temporary() { "removed on exit" } else { "kept" };
    let mut text = format!(
        "Ready in {:.2} s. Ctrl-C stops everything.\n\n\
         \x20 web UI    http://127.0.0.1:{http}/ui/\n\
         \x20 HTTP API  http://127.0.0.1:{http}\n\
         \x20 DNS       127.0.0.1:{dns}\n\
         \x20 servers   {}\n\
         \x20 web       http://127.0.0.1:{web}  sidecar 127.0.0.1:{web_inbound}, calls api at 127.0.0.1:{upstream}\n\
         \x20 api       http://127.0.0.1:{api}  sidecar 127.0.0.1:{api_inbound}\n\
         \x20 data      {} ({kept})\n\n\
         ACLs are on, with default deny. The HTTP API uses a management token for requests without a token\n\
         (its acl.tokens.default, from the file management-token there), so these commands need none.\n\n\
         Try, in another terminal:\n",
        took.as_secs_f64(),
        servers.join(", "),
        home.path().display(),
    );
    for (at, (what, commands)) in (1..).zip(things_to_try(plan)) {
        // Writing to a string cannot fail.
        let _ = write!(text, "\n  {at}. {what}\n     {}\n", commands.join("\n     "));
    }
    if !found.allowed {
        text.push_str(
            "\nAn intention stored in this data directory denies web -> api: calls fail until you allow it.\n",
        );
    }
    text
}

/// Each example's title and commands.
fn things_to_try(plan: &Plan) -> [(&'static str, Vec<String>); 6] {
    let Plan { http, dns, web, .. } = plan;
    let api = format!("http://127.0.0.1:{http}/v1");
    let call = format!("curl http://127.0.0.1:{web}/api");
    let intention = |action: &str| {
        format!(
            "curl -X PUT -d '{{\"Action\":\"{action}\"}}' '{api}/connect/intentions/exact?source=web&destination=api'; echo"
        )
    };
    let config = |entry: &str| format!("curl -X PUT -d '{entry}' {api}/config; echo");
    // Quote URLs with a query, because shells interpret `?` and `&`. `echo` adds the newline that a response lacks.
    [
        ("List the services in the catalog.", vec![format!("curl '{api}/catalog/services?pretty'")]),
        ("Look up web in DNS.", vec![format!("dig @127.0.0.1 -p {dns} web.service.consul SRV")]),
        (
            "Write a key and read it back.",
            vec![
                format!("curl -X PUT -d hello {api}/kv/greeting; echo"),
                format!("curl '{api}/kv/greeting?raw'; echo"),
            ],
        ),
        ("Call api from web, through both sidecars over mTLS.", vec![call.clone()]),
        ("Deny that call with an intention, and try it again.", vec![intention("deny"), call]),
        (
            "Allow it again, and send a quarter of the requests to the canary api-v2.",
            vec![
                intention("allow"),
                config(r#"{"Kind":"proxy-defaults","Name":"global","Config":{"protocol":"http"}}"#),
                config(
                    r#"{"Kind":"service-splitter","Name":"api","Splits":[{"Weight":75},{"Weight":25,"Service":"api-v2"}]}"#,
                ),
                format!("for i in $(seq 20); do curl -s http://127.0.0.1:{web}/api; done"),
            ],
        ),
    ]
}

#[cfg(test)]
mod tests {
    use lictor_runtime::SystemRng;

    use super::*;

    #[test]
    fn banner_shows_planned_ports_and_marks_leader() {
        let home = DataDir::open(None, 0, &SystemRng).unwrap();
        let plan = Plan::new(1000, None, None);
        let found = StartInfo { leader: "127.0.0.1:9310".into(), allowed: true };
        let text = ready(&plan, &home, &found, Duration::from_millis(1234));
        for shown in [
            "Ready in 1.23 s.",
            "http://127.0.0.1:9500/ui/\n",
            "http://127.0.0.1:9500\n",
            "127.0.0.1:9300, 127.0.0.1:9310 (leader), 127.0.0.1:9320",
            "curl 'http://127.0.0.1:9500/v1/catalog/services?pretty'\n",
            "dig @127.0.0.1 -p 9600 web.service.consul SRV\n",
            "curl http://127.0.0.1:10090/api\n",
            "curl -X PUT -d '{\"Action\":\"deny\"}' \
             'http://127.0.0.1:9500/v1/connect/intentions/exact?source=web&destination=api'; echo\n",
            "(removed on exit)",
        ] {
            assert!(text.contains(shown), "{shown:?} is not in:\n{text}");
        }
        assert!(!text.contains(home.token()) && !text.contains("denies web"), "{text}");
        let denied = StartInfo { allowed: false, ..found };
        assert!(ready(&plan, &home, &denied, Duration::ZERO).contains("denies web -> api"));
        home.leave().unwrap();
    }
}
