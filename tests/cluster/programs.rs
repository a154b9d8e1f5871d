//! Check and watch scripts inherit the agent's environment without its secrets, and cannot gain privileges.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use lictor_tests::eventually;
use lictor_tests::process::next_address;
use serde_json::Value;

/// Timeout for an agent to run a script.
const LIMIT: Duration = Duration::from_secs(30);

/// Prints the environment, the `NoNewPrivs` flag and the open file descriptors.
const LOOK: &str = "env; grep NoNewPrivs /proc/self/status; for it in /proc/$$/fd/*; do readlink $it; done; echo END";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_inherit_environment_without_secrets() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (seen, config) = (directory.path().join("seen"), directory.path().join("agent.hcl"));
    let text = format!(
        "enable_local_script_checks = true\ncheck_output_max_size = 65536\n\
         checks = [{{ id = \"look\" name = \"look\" interval = \"1s\" args = [\"sh\", \"-c\", \"{LOOK}\"] }}]\n\
         watches = [{{ type = \"nodes\" args = [\"sh\", \"-c\", \"({LOOK}) > {0}.new; mv {0}.new {0}\"] }}]\n",
        seen.display()
    );
    std::fs::write(&config, text).expect("a file");
    let more = ["-bootstrap-expect=1".to_owned(), format!("-config-file={}", config.display())];
    let mut agent = crate::server(directory.path(), "s1", &next_address(), &more);
    for (name, value) in [
        ("PGPASSWORD", "kept-one"),
        ("CONSUL_HTTP_ADDR", "kept-two"),
        ("CONSUL_HTTP_TOKEN", "secret-one"),
        ("CONSUL_LOCAL_CONFIG", "{\"node_meta\": {\"owner\": \"secret-two\"}}"),
        ("NOTIFY_SOCKET", "secret-three"),
    ] {
        agent.variable(name, value);
    }
    agent.start();
    let of_check = eventually("the check has run", LIMIT, || async {
        let checks = agent.client().get_json::<Value>("/v1/agent/checks", &[]).await.map_err(|it| it.to_string())?;
        let output = checks.0["look"]["Output"].as_str().unwrap_or_default().to_owned();
        if output.contains("END") { Ok(output) } else { Err(format!("it printed {output:?}")) }
    })
    .await;
    let of_watch = eventually("the watch has run", LIMIT, || async {
        std::fs::read_to_string(&seen).map_err(|error| error.to_string())
    })
    .await;
    for (output, whose) in [(of_check, "check"), (of_watch, "watch")] {
        assert!(
            output.contains("PGPASSWORD=kept-one") && output.contains("CONSUL_HTTP_ADDR=kept-two"),
            "{whose}: {output}"
        );
        assert!(!output.contains("secret-"), "{whose}: {output}");
        assert!(output.contains("NoNewPrivs:\t1"), "{whose}: {output}");
        assert!(!output.contains("socket:") && !output.contains("/s1/"), "{whose}: {output}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn os_service_check_queries_systemctl() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    // Test machines have no systemd, so fake a `systemctl` that knows one unit.
    let manager = "#!/bin/sh\n[ \"$1 $4\" = 'show web.service' ] && echo LoadState=loaded && echo ActiveState=active\n";
    let script = directory.path().join("systemctl");
    std::fs::write(&script, manager).expect("a file");
    std::fs::set_permissions(&script, Permissions::from_mode(0o755)).expect("a script");
    let check =
        |id| format!(r#"-hcl=check {{ id = "{id}" name = "{id}" interval = "1s" os_service = "{id}.service" }}"#);
    let more = ["-bootstrap-expect=1".to_owned(), check("web"), check("db")];
    let mut agent = crate::server(directory.path(), "s1", &next_address(), &more);
    agent.variable("PATH", &directory.path().display().to_string());
    agent.start();
    for (id, status) in [("web", "passing"), ("db", "critical")] {
        eventually("the check has run", LIMIT, || async {
            let checks =
                agent.client().get_json::<Value>("/v1/agent/checks", &[]).await.map_err(|it| it.to_string())?;
            let check = &checks.0[id];
            if check["Status"] == status && check["Output"] != "" { Ok(()) } else { Err(check.to_string()) }
        })
        .await;
    }
}
