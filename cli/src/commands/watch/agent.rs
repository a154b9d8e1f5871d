//! Runs the `watches` of an agent's configuration against its HTTP API in process, so no listener is required.
//!
//! Invariants
//! - Each watch runs one handler at a time. Changes in the meantime are coalesced into one further run.
//! - Scripts run as [`Programs`] configures. One that exceeds [`HANDLER_TIMEOUT`] is killed with its descendants.
//! - A reload that does not change the watches does not restart them.

use std::time::Duration;

use lictor_agent_core::local::ask_url;
use lictor_client::{Client, ClientSettings};
use lictor_config::{CheckDefinition, Config, HttpHandler, Programs, WatchDefinition};
use lictor_runtime::{Resolver, Tasks, Within};
use tokio::sync::oneshot;

use super::follow::{Follower, Shown};
use super::handler;
use super::view::View;
use crate::api::Api;
use crate::output::Failure;

/// Timeout of a script handler.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(600);

/// The running watches.
#[derive(Default)]
pub(crate) struct Watches {
    definitions: Vec<WatchDefinition>,
    programs: Programs,
    tasks: Option<Tasks>,
}

impl Watches {
    /// Replaces the running watches with those in `config`.
    pub(crate) fn set(&mut self, config: &Config, agent: &Within) {
        let (definitions, programs) = (&config.watches, config.check_settings.programs);
        if self.definitions == *definitions && self.programs == programs {
            return;
        }
        self.stop();
        self.definitions.clone_from(definitions);
        self.programs = programs;
        let tasks = Tasks::new();
        for definition in definitions {
            match follower(definition, agent) {
                Ok(follower) => tasks.spawn(follow(definition.clone(), follower, programs)),
                Err(failure) => tracing::error!(kind = definition.kind, error = %failure, "failed to start watch"),
            }
        }
        self.tasks = Some(tasks);
    }

    fn stop(&mut self) {
        if let Some(tasks) = self.tasks.take() {
            tasks.cancel();
        }
    }
}

impl Drop for Watches {
    fn drop(&mut self) {
        self.stop();
    }
}

fn follower(definition: &WatchDefinition, agent: &Within) -> Result<Follower, Failure> {
    let given = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let settings = ClientSettings {
        address: "this agent".into(),
        token: given(&definition.token),
        datacenter: given(&definition.datacenter),
        ..ClientSettings::default()
    };
    let api = Api::of(Client::within(agent.clone(), settings));
    Ok(Follower::new(api, View::of_definition(definition)?, |message| tracing::error!("{message}")))
}

async fn follow(definition: WatchDefinition, mut follower: Follower, programs: Programs) {
    let resolver = Resolver::from_system();
    loop {
        let shown = follower.next().await;
        let (handled, name) = match &definition.http_handler_config {
            Some(handler) => (call_http_handler(handler, &shown, &resolver).await, handler.path.clone()),
            None => {
                let (program, shell) = program(&definition);
                let name = program.join(" ");
                (run(program, shell, shown, programs).await, name)
            }
        };
        if let Err(reason) = handled {
            tracing::error!(kind = definition.kind, handler = name, reason, "Failed to run watch handler");
        }
    }
}

fn program(definition: &WatchDefinition) -> (Vec<String>, bool) {
    if definition.handler.is_empty() {
        (definition.args.clone(), false)
    } else {
        (vec![definition.handler.clone()], true)
    }
}

/// Runs the script on a dedicated thread, so that it cannot block request handling.
async fn run(program: Vec<String>, shell: bool, shown: Shown, programs: Programs) -> Result<(), String> {
    let (sender, ended) = oneshot::channel();
    let thread = std::thread::Builder::new().name("watch-handler".into()).spawn(move || {
        let result = handler::run_quietly(&program, shell, shown, HANDLER_TIMEOUT, programs);
        // The receiver is gone if the watch has stopped.
        let _ = sender.send(result);
    });
    thread.map_err(|error| format!("failed to spawn handler thread: {error}"))?;
    let output = ended
        .await
        .map_err(|_| "handler thread exited unexpectedly".to_owned())?
        .map_err(|failure| failure.to_string())?;
    tracing::debug!(output, "watch handler output");
    Ok(())
}

async fn call_http_handler(handler: &HttpHandler, shown: &Shown, resolver: &Resolver) -> Result<(), String> {
    let mut header = handler.header.clone();
    header.insert("X-Consul-Index".into(), vec![shown.index.to_string()]);
    header.entry("Content-Type".into()).or_insert_with(|| vec!["application/json".into()]);
    let method = if handler.method.is_empty() { "POST" } else { &handler.method };
    let request = CheckDefinition {
        http: handler.path.clone(),
        method: method.to_owned(),
        header,
        body: shown.json.clone(),
        tls_skip_verify: handler.tls_skip_verify,
        ..CheckDefinition::default()
    };
    ask_url(&request, resolver, handler.limit()).await
}

#[cfg(test)]
mod tests {
    use lictor_config::{Flags, Host};
    use tokio::io::AsyncReadExt;
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn watches_run_without_http_listener() {
        let fragment = "bind_addr = \"127.0.0.1\"\ndata_dir = \"/data\"\nnode_name = \"n1\"\nports { http = -1 }\n\
                        watches { type = \"services\" args = [\"true\"] token = \"t\" }";
        let flags = Flags { fragments: vec![fragment.into()], ..Flags::default() };
        let config = Config::load(&flags, &Host::default()).unwrap();
        let (sender, mut requests) = mpsc::channel(1);
        let tasks = Tasks::new();
        let agent = Within::new(move || {
            let (near, mut far) = tokio::io::duplex(4096);
            let sender = sender.clone();
            tasks.spawn(async move {
                let mut head = [0; 4096];
                let count = far.read(&mut head).await.unwrap();
                sender.send(String::from_utf8_lossy(&head[..count]).into_owned()).await.unwrap();
                std::future::pending::<()>().await;
            });
            Box::new(near)
        });
        let mut watches = Watches::default();
        watches.set(&config, &agent);
        let head = requests.recv().await.unwrap();
        assert!(head.starts_with("GET /v1/catalog/services?wait=50s HTTP/1.1\r\n"), "{head}");
        assert!(head.contains("x-consul-token: t\r\n"), "{head}");
    }
}
