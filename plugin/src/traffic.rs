//! `stat` and `edges`: the recent traffic that the servers keep. `kubectl lictor` and `lictor` share them.

mod format;
pub(crate) mod names;
pub(crate) mod plain;

use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};
use std::time::Duration;

use clap::{Args, ValueEnum};
use lictor_client::{Client, ClientError};
use lictor_types::duration;
use lictor_types::traffic::{AvoidedRow, Row, Table, Workload};

use crate::cluster::Cluster;
use crate::naming::Scope;
use crate::output::OutputFlags;
use crate::{Error, Note, Report, Result, servers, viewer};
pub(crate) use format::{age, avoidance, name};

pub(crate) const PATH: &str = "/v1/internal/traffic";
/// The interval of `--watch`.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Moves the cursor home and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[2J";

/// The flags of `stat`.
#[derive(Args)]
pub struct StatFlags {
    /// What a row is.
    #[arg(value_enum, value_name = "KIND", default_value = "services")]
    kind: Kind,
    /// Show only this one. For pods, the name of a service selects its pods.
    name: Option<String>,
    /// How far to look back: up to 24h, and for pods up to 15m.
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = duration::parse)]
    window: Duration,
    #[command(flatten)]
    common: CommonFlags,
}

/// The flags of `edges`.
#[derive(Args)]
pub struct EdgesFlags {
    /// Show only the calls from or to this service.
    service: Option<String>,
    /// How far to look back, up to 24h.
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = duration::parse)]
    window: Duration,
    #[command(flatten)]
    common: CommonFlags,
}

#[derive(Args)]
struct CommonFlags {
    /// Count only the calls that this service makes.
    #[arg(long, value_name = "SERVICE")]
    from: Option<String>,
    /// Count only the calls to this service. Without a source too, the rows are its callers.
    #[arg(long, value_name = "SERVICE")]
    to: Option<String>,
    /// Print again every 2 seconds, until interrupted.
    #[arg(short, long)]
    watch: bool,
    #[command(flatten)]
    output: OutputFlags,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Kind {
    #[value(aliases = ["service", "svc"])]
    Services,
    #[value(aliases = ["namespace", "ns"])]
    Namespaces,
    /// On machines, nodes.
    #[value(aliases = ["pod", "po", "nodes", "node"])]
    Pods,
    /// The declared ports of each service.
    #[value(aliases = ["port"])]
    Ports,
}

/// One of the two commands.
#[non_exhaustive]
pub enum Command {
    /// Metrics by service, namespace, pod or port.
    Stat(StatFlags),
    /// Who called whom.
    Edges(EdgesFlags),
}

/// A command with its names resolved.
struct View<'a> {
    command: &'a Command,
    /// The flag `-n`.
    namespace: Option<&'a str>,
    /// The mesh name of each service that the flags name.
    mesh_names: BTreeMap<&'a str, String>,
    /// `None` outside Kubernetes.
    cluster: Option<&'a Cluster>,
}

impl Command {
    /// Runs the command against an agent.
    ///
    /// # Errors
    /// The agent is unreachable, or the servers keep no traffic.
    pub async fn run_at(&self, agent: &Client, note: Note) -> Result<Report, Error> {
        self.run_in(agent, None, note).await
    }

    /// Like [`Self::run_at`], for the services of one Kubernetes namespace.
    #[doc(hidden)]
    pub async fn run_in(&self, agent: &Client, namespace: Option<&str>, note: Note) -> Result<Report, Error> {
        let mesh_names = self.resolve(agent, namespace.map(Scope::namespaced)).await?;
        View { command: self, namespace, mesh_names, cluster: None }.run(agent, note).await
    }

    pub(crate) async fn run(&self, cluster: &Cluster) -> Result<Report> {
        let (datacenter, servers) = viewer::connect(cluster, None).await?;
        let namespace = servers.selected_namespace(cluster);
        let mesh_names = self.resolve(&servers.client, Some(Scope::new(&datacenter, cluster.namespace()))).await?;
        View { command: self, namespace, mesh_names, cluster: Some(cluster) }.run(&servers.client, cluster.note).await
    }

    async fn resolve(&self, client: &Client, scope: Option<Scope<'_>>) -> Result<BTreeMap<&str, String>> {
        let CommonFlags { from, to, .. } = self.common();
        let positional = match self {
            // It can be a pod or a namespace instead.
            Self::Stat(flags) => (&flags.name, matches!(flags.kind, Kind::Services | Kind::Ports)),
            Self::Edges(flags) => (&flags.service, true),
        };
        let mut mesh_names = BTreeMap::new();
        for (written, is_service) in [(from, true), (to, true), positional] {
            let Some(written) = written.as_deref() else { continue };
            let mesh_name = names::resolve(client, scope, written).await?;
            if mesh_name.is_none() && is_service {
                return Err(Error::new(format!(
                    "no service {written:?} is registered or had calls in the last day, or the token cannot read it: write \
                     NAME or NAME.NAMESPACE, as edges prints it"
                )));
            }
            mesh_names.extend(mesh_name.map(|name| (written, name)));
        }
        Ok(mesh_names)
    }

    fn common(&self) -> &CommonFlags {
        match self {
            Self::Stat(flags) => &flags.common,
            Self::Edges(flags) => &flags.common,
        }
    }
}

/// Reads the servers' recent traffic.
pub(crate) async fn fetch(client: &Client, query: &[(&str, &str)]) -> Result<Table> {
    match client.get_json(PATH, query).await {
        Ok((table, _)) => Ok(table),
        Err(ClientError::Status { status: 404, body }) if !body.contains("recent traffic") => {
            Err(Error::new("this agent does not serve recent traffic: upgrade it to release 0.3.0 or later"))
        }
        Err(ClientError::Status { status: 400 | 404, body }) => Err(Error::new(body)),
        Err(error) => Err(servers::failed("read the recent traffic")(error)),
    }
}

impl View<'_> {
    async fn run(&self, client: &Client, note: Note) -> Result<Report> {
        let (mut report, mut notes) = self.render(client).await?;
        if !self.command.common().watch {
            notes.iter().for_each(|line| note(line));
            return Ok(report);
        }
        let is_terminal = std::io::stdout().is_terminal();
        loop {
            // A closed pipe ends the watch, as with `head`.
            if writeln!(std::io::stdout(), "{}{}", if is_terminal { CLEAR } else { "" }, report.text).is_err() {
                return Ok(Report::default());
            }
            notes.iter().for_each(|line| note(line));
            tokio::time::sleep(REFRESH_INTERVAL).await;
            (report, notes) = self
                .render(client)
                .await
                .unwrap_or_else(|error| (Report::default(), vec![format!("{error}; retrying")]));
        }
    }

    /// The output, and the lines for stderr.
    async fn render(&self, client: &Client) -> Result<(Report, Vec<String>)> {
        let query = self.query();
        let query: Vec<_> = query.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let mut table = fetch(client, &query).await?;
        table.rows.retain(|row| subject(row).is_none_or(|end| self.shows(end)));
        table.avoided.retain(|row| self.shows_avoided(row));

        let mut notes: Vec<_> = table.gaps.iter().map(|gap| format!("Warning: incomplete: {}", gap.message)).collect();
        notes.extend(table.avoided.iter().map(|row| format!("Warning: {}", avoidance(row, self.namespace))));
        if table.rows.is_empty() {
            notes.push(format!(
                "No calls in the last {}. Proxies report every 5s, and a token shows only the services that it can read.",
                age(self.window())
            ));
        }
        let mut named = table.clone();
        if let Some(cluster) = self.cluster {
            Box::pin(names::name_addresses(cluster, &mut named)).await;
        }
        let report = self.command.common().output.render(&table, || match self.command {
            _ if table.rows.is_empty() => String::new(),
            Command::Stat(flags) => format::stat(&named, flags.kind),
            Command::Edges(_) => format::edges(&named, self.namespace),
        })?;
        Ok((report, notes))
    }

    fn query(&self) -> Vec<(&'static str, String)> {
        let CommonFlags { from, to, .. } = self.command.common();
        let (by, service) = match self.command {
            Command::Edges(flags) => ("edge", flags.service.as_ref()),
            Command::Stat(flags) => match (flags.kind, to.is_some() && from.is_none()) {
                (Kind::Services, false) | (Kind::Ports, _) => ("service", flags.name.as_ref()),
                (Kind::Services, true) => ("source-service", flags.name.as_ref()),
                (Kind::Namespaces, false) => ("namespace", None),
                (Kind::Namespaces, true) => ("source-namespace", None),
                (Kind::Pods, false) => ("node", None),
                (Kind::Pods, true) => ("source-node", None),
            },
        };
        let mut query = vec![("by", by.to_owned()), ("window", format!("{}s", self.window().as_secs()))];
        for (parameter, name) in [("from", from.as_ref()), ("to", to.as_ref()), ("service", service)] {
            query.extend(name.map(|name| (parameter, self.mesh_name(name))));
        }
        if !matches!(self.command, Command::Stat(flags) if flags.kind != Kind::Ports) {
            query.push(("ports", "true".to_owned()));
        }
        if matches!(self.command, Command::Edges(_)) {
            query.push(("hosts", "true".to_owned()));
        }
        query.extend(self.selected_namespace().map(|namespace| ("namespace", namespace.to_owned())));
        query
    }

    /// The servers select edges by either end, and a row of `stat` is one end.
    fn shows(&self, end: &Workload) -> bool {
        let Command::Stat(flags) = self.command else { return true };
        let is_named = |name: &String| match flags.kind {
            Kind::Namespaces => end.namespace == *name,
            Kind::Pods if format::pod(end) == name => true,
            Kind::Services | Kind::Pods | Kind::Ports => end.service.eq_ignore_ascii_case(&self.mesh_name(name)),
        };
        flags.name.as_ref().is_none_or(is_named) && self.selected_namespace().is_none_or(|it| it == end.namespace)
    }

    fn shows_avoided(&self, row: &AvoidedRow) -> bool {
        let mut instance = row.destination.clone();
        instance.node.clone_from(&row.instance.node);

        self.shows(&instance) || row.sources.iter().any(|source| self.shows(source))
    }

    /// With the name of a service, `-n` is only the namespace of short names.
    fn selected_namespace(&self) -> Option<&str> {
        let CommonFlags { from, to, .. } = self.command.common();
        let name = match self.command {
            Command::Stat(flags) => flags.name.as_ref().filter(|_| flags.kind != Kind::Pods),
            Command::Edges(flags) => flags.service.as_ref(),
        };
        self.namespace.filter(|_| from.is_none() && to.is_none() && name.is_none())
    }

    fn mesh_name(&self, written: &str) -> String {
        self.mesh_names.get(written).map_or(written, String::as_str).to_owned()
    }

    fn window(&self) -> Duration {
        match self.command {
            Command::Stat(flags) => flags.window,
            Command::Edges(flags) => flags.window,
        }
    }
}

/// The end of the calls that a row of `stat` stands for.
fn subject(row: &Row) -> Option<&Workload> {
    row.destination.as_ref().or(row.source.as_ref())
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::{Value, json};

    use super::*;
    use crate::arguments::{Arguments, Verb};
    use crate::testing::{self, FakeApi, assert_has};

    fn command(line: &str) -> (Command, Option<String>) {
        let Arguments { verb, kube } = Arguments::parse_from(["kubectl-lictor"].into_iter().chain(line.split(' ')));
        match verb {
            Verb::Stat(flags) => (Command::Stat(flags), kube.namespace),
            Verb::Edges(flags) => (Command::Edges(flags), kube.namespace),
            _ => panic!("another verb"),
        }
    }

    async fn run(line: &str, rows: Option<Value>) -> String {
        let api = FakeApi::default();
        testing::hold_datacenter(&api, json!({"profile": "Kubernetes"}));
        let mut pod = json!(testing::pod("cron", &[], None));
        pod["status"]["podIP"] = "10.0.0.7".into();
        api.hold("/api/v1/namespaces/demo/pods/cron", pod);
        let (command, namespace) = command(line);
        let mut cluster = testing::cluster(&api);
        let body = rows.map(|rows| (PATH.to_owned(), json!({"End": 9000, "Rows": rows}).to_string().into_bytes()));
        cluster.fakes.insert(String::new(), body.into_iter().collect());
        cluster.chosen_namespace = namespace;
        command.run(&cluster).await.map_or_else(|error| error.to_string(), |report| report.text)
    }

    fn end(namespace: &str, name: &str) -> Value {
        json!({"Namespace": namespace, "Service": format!("{namespace}_{name}")})
    }

    #[test]
    fn flags_select_the_rows_and_short_names_resolve() {
        let datacenter = testing::datacenter(json!({"profile": "Kubernetes"}), json!({}));
        for (line, expected) in [
            ("stat", "by=service window=60s"),
            ("stat ns -n shop --window 1h", "by=namespace window=3600s namespace=shop"),
            ("stat pods --to api -n shop", "by=source-node window=60s to=shop_api"),
            ("stat --from web.blog --to api", "by=service window=60s from=blog_web to=shop_api"),
            ("edges db.service.consul -n shop", "by=edge window=900s service=db ports=true hosts=true"),
            ("stat ports api -n shop", "by=service window=60s service=shop_api ports=true"),
        ] {
            let (command, namespace) = command(line);
            let mesh_names = line.split(' ').map(|it| (it, Scope::new(&datacenter, "shop").parse(it))).collect();
            let query = View { command: &command, namespace: namespace.as_deref(), mesh_names, cluster: None }.query();
            assert_eq!(
                query.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" "),
                expected
            );
        }
    }

    #[tokio::test]
    async fn stat_shows_the_services_of_the_namespace() {
        let rows = json!([
            {"Destination": end("blog", "api"), "Calls": 1},
            {"Destination": end("shop", "api"), "Calls": 60_000, "Requests": 60_000, "Connections": 2, "SuccessRate": 0.99999,
             "RequestsPerSecond": 1000.0, "P50Millis": 0.42, "P95Millis": 12.6, "P99Millis": 2500.0, "MTLSShare": 1.0},
            {"Destination": end("shop", "db"), "Calls": 4, "Connections": 4, "SuccessRate": 1.0, "MTLSShare": 0.5},
        ]);
        assert_eq!(
            run("stat -n shop", Some(rows)).await,
            "NAMESPACE   SERVICE   REQUESTS   RPS      SUCCESS   P50     P95    P99    CONNECTIONS   MTLS\n\
             shop        api       60000      1000.0   99.9%     0.4ms   13ms   2.5s   2             100%\n\
             shop        db        -          -        100%      -       -      -      4             50.0%"
        );
    }

    #[tokio::test]
    async fn edges_show_security_and_decisions() {
        let (api, plain) = (end("shop", "api"), json!({"Service": ""}));
        let rows = json!([
            {"Source": end("blog", "web"), "Destination": api, "Reporter": "Destination", "Calls": 9, "Denied": 2,
             "Audited": 3, "MTLSShare": 1.0, "LastSeen": 6000, "Port": {"Number": 9102, "Main": false}},
            {"Source": plain, "Destination": api, "Reporter": "Destination", "Calls": 1, "LastSeen": 9000},
            {"Source": api, "Destination": {"Service": "a\u{1b}[2J"}, "Calls": 5, "MTLSShare": 1.0, "LastSeen": 9000},
        ]);
        assert_eq!(
            run("edges -n shop", Some(rows)).await,
            "SOURCE      DESTINATION   PORT   SECURITY     ALLOWED   AUDITED   DENIED   FAILED   LAST SEEN\n\
             web.blog    api           9102   mTLS         4         3         2        0        3s\n\
             (unknown)   api           -      plain text   1         0         0        0        0s\n\
             api         a\\u{1b}[2J    -      mTLS         5         -         -        0        0s"
        );
    }

    #[tokio::test]
    async fn gateway_is_marked_as_a_caller() {
        let source = json!({"Namespace": "shop", "Service": "shop_edge", "Gateway": true});
        let edge = json!([{"Source": source, "Destination": end("shop", "api")}]);
        assert_has(&run("edges -n shop", Some(edge)).await, "\nedge (gateway)   api   ");
        assert_has(&run("stat --to api -n shop", Some(json!([{"Source": source}]))).await, " edge (gateway) ");
    }

    #[tokio::test]
    async fn caller_without_a_sidecar_is_shown_by_its_workload_or_address() {
        let edge = json!([{"Source": {}, "Destination": end("shop", "api"), "Addresses": ["10.0.0.7", "192.0.2.1"]}]);
        assert_has(&run("edges -n shop", Some(edge)).await, "\n(192.0.2.1, deployment/cron.demo)   api   ");
    }

    #[tokio::test]
    async fn unknown_service_is_an_error() {
        assert_has(&run("stat --to ordres.shop", Some(json!([]))).await, "no service \"ordres.shop\"");
    }

    #[tokio::test]
    async fn old_servers_are_named_as_the_cause() {
        assert_has(&run("stat", None).await, "upgrade it to release 0.3.0");
    }
}
