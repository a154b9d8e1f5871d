//! The steps `route`, `filters` and `backend`: follows a call through a scope of the route table, which is a Gateway's
//! or a Service's. The proxy's own matcher finds the rule.

use std::collections::BTreeMap;

use data_encoding::BASE64;
use http::Request;
use http::header::HOST;
use kube::ResourceExt;
use lictor_client::encode_path;
use lictor_proxy::outbound::dry_run;
use lictor_route_table::{Backend, BackendRef, BackendTarget, Filter, Header, Route, RouteKind, Row, Rule};
use lictor_types::route_table::{FOLLOWS_ROUTES_META, Scope};
use serde::Deserialize;
use serde_json::Value;

use super::request::Payload;
use super::route::Call;
use super::target::Target;
use super::{Step, Trace, filters};
use crate::checks::{Check, Outcome};
use crate::output::{counted, some_of};
use crate::sidecar::restart_commands;
use crate::{Error, Result};

const ROUTE: &str = "route";
pub(super) const FILTERS: &str = "filters";
pub(super) const BACKEND: &str = "backend";

/// The rows of a scope, without its certificates.
pub(super) struct Rows {
    pub header: Header,
    routes: Vec<Route>,
    backends: BTreeMap<String, Backend>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct KvEntry {
    key: String,
    value: Option<String>,
}

impl Rows {
    fn attached<'a>(&'a self, listener: &'a str) -> impl Iterator<Item = &'a Route> {
        self.routes.iter().filter(move |route| route.attachments.iter().any(|it| it.listener == listener))
    }

    fn no_route(&self, listener: &str, message: &str) -> Check {
        let attached = some_of(self.attached(listener).map(|route| title(&route.id)));
        let fix = "compare the routes' hostnames and matches; the status of one that is missing here says why";
        Check::failed(ROUTE, format!("{message}; the attached routes are [{attached}]"), fix)
    }
}

impl Trace<'_> {
    /// `None` if the scope has no header.
    pub(super) async fn rows(&self, scope: &Scope) -> Result<Option<Rows>> {
        const DECODE: &str = "decode the route table, which may be newer than this plugin";
        let prefix = scope.prefix();
        let entries = self.servers.find(&format!("/v1/kv/{}", encode_path(&prefix)), &[("recurse", "")]).await?;
        let entries: Vec<KvEntry> = entries.unwrap_or_default();
        let (mut header, mut routes, mut backends) = (None, Vec::new(), BTreeMap::new());
        for KvEntry { key, value } in entries {
            let value = BASE64.decode(value.unwrap_or_default().as_bytes()).map_err(Error::during(DECODE))?;
            match Row::decode(key.strip_prefix(&prefix).unwrap_or(&key), &value).map_err(Error::during(DECODE))? {
                Row::Header(row) => header = Some(row),
                Row::Route(row) => routes.push(row),
                Row::Backend(row) => drop(backends.insert(row.id.clone(), row)),
                _ => {}
            }
        }
        Ok(header.map(|header| Rows { header, routes, backends }))
    }

    /// Follows a pod's call to `port` of a Service with routes. `None` if they do not apply to it.
    pub(super) async fn follow_service_routes(
        &mut self,
        scope: &Scope,
        (target, port): (&Target, u16),
        what: &str,
    ) -> Step<Option<Vec<Call>>> {
        let Some(rows) = self.rows(scope).await? else { return Ok(None) };
        let listeners = [format!("{port}/{}", self.caller.namespace()), port.to_string()];
        let first = listeners.iter().find_map(|listener| Some((listener, rows.attached(listener).next()?)));
        let Some((listener, route)) = first else { return Ok(None) };
        let path = format!("/v1/catalog/node/{}.{}", self.caller.pod.name_any(), self.caller.namespace());
        let node: Option<Value> = self.servers.find(&path, &[]).await?;
        if node.is_some_and(|it| it["Node"].is_object() && it["Node"]["Meta"][FOLLOWS_ROUTES_META].is_null()) {
            let message = format!("{what} has routes, but the sidecar of {} is too old to follow them", self.caller);
            let restart = restart_commands([&self.caller.pod]);
            self.record(Check::warning(ROUTE, message, "restart the pod").with_command(restart))?;
            return Ok(None);
        }
        self.record(Check::ok(super::route::STEP, format!("{what} has routes")))?;
        if matches!(route.kind, RouteKind::Tls | RouteKind::Tcp) {
            return self.follow_stream(&rows, listener, &[], &target.host).map(Some);
        }
        match self.payload {
            Payload::Http(_) => {}
            Payload::Tls => {
                let message = format!("{} makes this port HTTP", title(&route.id));
                return Err(Check::failed(ROUTE, message, "dial http:// instead; the sidecars encrypt the call").into());
            }
            Payload::Unknown => {
                let request = Request::get("/").header(HOST, target.to_string()).body(());
                self.payload =
                    Payload::Http(Box::new(request.map_err(Error::during("build a request"))?.into_parts().0));
            }
        }
        self.follow_request(&rows, listener, &[]).map(Some)
    }

    /// Follows the HTTP request of the trace from `listener`, whose own filters are `first`.
    pub(super) fn follow_request(&mut self, rows: &Rows, listener: &str, first: &[Filter]) -> Step<Vec<Call>> {
        let Payload::Http(head) = &self.payload else { return Err(Error::new("give the request's URL").into()) };
        // Without the query and the headers, which may hold credentials.
        let request = format!("{} {}", head.method, head.uri.path());
        let Some((route, position)) = dry_run::find_rule(&rows.routes, listener, head) else {
            return Err(rows.no_route(listener, &format!("no rule matches {request}, so it gets 404")).into());
        };
        let (route, rule) = (&rows.routes[route], &rows.routes[route].rules[position]);
        let name = if rule.name.is_empty() { String::new() } else { format!(" ({})", rule.name) };
        self.record(Check::ok(ROUTE, format!("{request} matches rules[{position}]{name} of {}", title(&route.id))))?;
        if !self.check_filters(first, rule)? {
            return Ok(Vec::new());
        }
        self.payload.through_rule(rule);
        self.check_backends(rows, &rule.backends)
    }

    /// Follows a connection from a TLS or TCP `listener`.
    pub(super) fn follow_stream(
        &mut self,
        rows: &Rows,
        listener: &str,
        first: &[Filter],
        host: &str,
    ) -> Step<Vec<Call>> {
        let Some(route) = dry_run::find_stream(&rows.routes, listener, host).map(|position| &rows.routes[position])
        else {
            return Err(rows.no_route(listener, &format!("no route takes {host}, so the connection is closed")).into());
        };
        self.record(Check::ok(ROUTE, format!("{} takes the connection", title(&route.id))))?;
        self.check_filters(first, route.rules.first().unwrap_or(&Rule::default()))?;
        let backends: Vec<_> = route.rules.iter().flat_map(|rule| rule.backends.iter().cloned()).collect();
        self.check_backends(rows, &backends)
    }

    /// Returns whether the call goes on to a backend.
    fn check_filters(&mut self, first: &[Filter], rule: &Rule) -> Step<bool> {
        let all = || first.iter().chain(&rule.filters);
        let message = all().map(filters::describe).collect::<Vec<_>>().join("\n");
        if all().any(filters::is_invalid) {
            return Err(Check::failed(FILTERS, message, "read the status of the route and of its policies").into());
        }
        if all().any(filters::may_reject) {
            self.record(Check::new(
                FILTERS,
                Outcome::Skipped,
                format!("{message}\nthe trace assumes that these pass"),
            ))?;
        } else if !message.is_empty() {
            self.record(Check::ok(FILTERS, message))?;
        }
        Ok(!all().any(|filter| matches!(filter, Filter::Redirect(_))))
    }

    fn check_backends(&mut self, rows: &Rows, references: &[BackendRef]) -> Step<Vec<Call>> {
        let total: u64 = references.iter().map(|it| u64::from(it.weight)).sum();
        if total == 0 {
            let message = "the rule has no backend with a weight, so the call gets 500";
            return Err(Check::failed(BACKEND, message, "add a backendRef").into());
        }
        let (mut calls, mut lines, mut broken) = (Vec::new(), Vec::new(), 0);
        for reference in references.iter().filter(|it| it.weight > 0) {
            let backend = reference.backend.as_ref().and_then(|id| rows.backends.get(id));
            let backend = backend.filter(|_| !reference.filters.iter().any(filters::is_invalid));
            let result = backend.ok_or("is invalid, and gets 500").and_then(|it| self.follow_backend(it, &mut calls));
            broken += usize::from(result.is_err());
            let share = u64::from(reference.weight) * 100 / total;
            let name = reference.backend.as_deref().map_or("a reference that".to_owned(), title);
            let own: String = reference.filters.iter().map(|it| format!("; {}", filters::describe(it))).collect();
            lines.push(format!("{share}% to {name} {}{own}", result.unwrap_or_else(str::to_owned)));
        }
        let fix = "read the route's status, and check that the Service has ready pods";
        self.record(match broken {
            0 => Check::ok(BACKEND, lines.join("\n")),
            _ if broken == lines.len() => Check::failed(BACKEND, lines.join("\n"), fix),
            _ => Check::warning(BACKEND, lines.join("\n"), fix),
        })?;
        Ok(calls)
    }

    /// Adds the backend's calls by mTLS, and says where it leads or why it fails.
    fn follow_backend(&self, backend: &Backend, calls: &mut Vec<Call>) -> Result<String, &'static str> {
        let outside = if backend.tls.is_some() { "by TLS" } else { "in plain text" };
        let mut add = |call: Call| {
            if !calls.contains(&call) {
                calls.push(call);
            }
        };
        let groups = match (&backend.target, &backend.chain) {
            (BackendTarget::Endpoints(groups), _) => groups,
            (BackendTarget::Catalog, Some(service)) => {
                add(Call::to(service));
                return Ok(format!("is the mesh service {}", self.scope.short(service)));
            }
            (BackendTarget::External(address), _) => return Ok(format!("is {address}, outside the mesh, {outside}")),
            _ => return Err("is invalid, and gets 500"),
        };
        let mut parts = Vec::new();
        for group in groups.iter().filter(|group| !group.addresses.is_empty()) {
            let endpoints = counted(group.addresses.len(), "ready endpoint");
            let Some(mesh) = &group.mesh else {
                parts.push(format!("{endpoints} outside the mesh, {outside}"));
                continue;
            };
            parts.push(format!("{endpoints} of the mesh service {}", self.scope.short(&mesh.service)));
            let addresses = Some(group.addresses.clone());
            let extra_port = (group.port != mesh.main_port).then_some(group.port);
            add(Call { addresses, is_direct: backend.chain.is_none(), extra_port, ..Call::to(&mesh.service) });
        }
        match &backend.chain {
            _ if !parts.is_empty() => Ok(format!("has {}", parts.join(" and "))),
            Some(service) => {
                add(Call { addresses: Some(Vec::new()), ..Call::to(service) });
                Ok("has no ready endpoint, so only its config entries can send the call on".to_owned())
            }
            None => Err("has no ready endpoint, and gets 503"),
        }
    }
}

/// `KIND NAMESPACE/NAME` for the id of a route, and with `:PORT` for that of a backend.
pub(super) fn title(id: &str) -> String {
    match id.split('/').collect::<Vec<_>>()[..] {
        [kind, namespace, name] => format!("{kind} {namespace}/{name}"),
        [kind, namespace, name, port, ..] => format!("{kind} {namespace}/{name}:{port}"),
        _ => id.to_owned(),
    }
}
