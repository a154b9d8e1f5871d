//! Compares the observed calls with the intentions. Pure.
//!
//! Invariants
//! - Only the report of a destination's own proxy, which has verified the caller, adds a source. A caller's proxy can
//!   claim any destination.
//! - No source is removed or changed, and no deny is overridden.
//! - A new source gets ports only if the destination has named the port of each of its calls.

use std::collections::{BTreeMap, BTreeSet};

use kube::ResourceExt;
use kube::api::DynamicObject;
use lictor_peering::mesh::target_peer;
use lictor_types::intention::WILDCARD;
use lictor_types::traffic::{HIDDEN_PEER, OTHER_PEERS, Reporter, Row, Workload};
use serde_json::Value;

use super::Intention;
use super::manifest::{self, Allow};
use crate::cluster::false_condition;
use crate::datacenter::Datacenter;
use crate::naming::Scope;
use crate::output::some_of;
use crate::traffic::name;

/// The meta of an entry that a resource may manage, and that with the resource's `namespace/name`.
const SOURCE_DATACENTER: &str = "consul.hashicorp.com/source-datacenter";
const OWNER: &str = "lictor.dev/owner";

pub(super) struct Inputs<'a> {
    pub datacenter: &'a Datacenter,
    /// The namespace of the destinations; `None` for all.
    pub namespace: Option<&'a str>,
    pub include_denied: bool,
    /// By edge and port.
    pub rows: &'a [Row],
    pub intentions: &'a [Intention],
    pub resources: &'a [DynamicObject],
}

#[derive(Default)]
pub(super) struct Suggestion {
    pub manifests: Vec<Value>,
    /// `SOURCE => DESTINATION`, of each source that the manifests add.
    pub added: Vec<String>,
    /// The same, of each intention that allows calls and decided none.
    pub unused: Vec<String>,
    pub warnings: Vec<String>,
}

pub(super) fn suggest(inputs: &Inputs<'_>) -> Suggestion {
    let mut suggestion = Suggestion::default();
    let mut callers = BTreeMap::<&Workload, BTreeMap<&Workload, Vec<&Row>>>::new();
    let mut used = BTreeSet::new();
    let index: BTreeMap<_, _> = inputs
        .intentions
        .iter()
        .map(|it| ((it.source_name.to_ascii_lowercase(), it.destination_name.to_ascii_lowercase()), it))
        .collect();
    for row in inputs.rows {
        let (Some(source), Some(destination)) = (&row.source, &row.destination) else { continue };
        if !is_service(destination) || inputs.namespace.is_some_and(|namespace| namespace != destination.namespace) {
            continue;
        }
        let patterns = [&*destination.service, WILDCARD].map(|to| [(&*source.service, to), (WILDCARD, to)]);
        let matching = patterns.iter().flatten().filter_map(|(from, to)| index.get(&((*from).into(), (*to).into())));
        let intention = matching.copied().max_by_key(|it| it.precedence).filter(|_| row.mtls_share > 0.0);
        used.extend(intention.map(as_written));
        let uncovered = callers.entry(destination).or_default();
        match inputs.needs_source(row, source, intention) {
            Ok(true) => uncovered.entry(source).or_default().push(row),
            Ok(false) => {}
            Err(problem) => {
                let port = row.port.filter(|port| !port.is_main).map(|port| port.number);
                let calls = inputs.pair(source, destination, port.as_slice());
                suggestion.warnings.push(format!("{calls}: {problem}"));
            }
        }
    }

    let at_other_ports = inputs.rows.iter().filter(|row| row.port.is_some_and(|port| !port.is_main));
    let with_other_ports = BTreeSet::from_iter(at_other_ports.filter_map(|row| row.destination.as_ref()));
    for (destination, sources) in callers {
        let ports = |rows: Vec<&Row>| {
            let known: Option<Vec<u16>> = rows.iter().map(|row| row.port.map(|port| port.number)).collect();
            known.filter(|_| with_other_ports.contains(destination)).unwrap_or_default()
        };
        let sources = sources.into_iter().map(|(source, rows)| (source, ports(rows))).collect();
        inputs.add_manifest(destination, sources, &mut suggestion);
    }

    let allowing = inputs.intentions.iter().filter(|it| it.action.as_deref() != Some("deny") && inputs.is_selected(it));
    let unused: BTreeSet<_> = allowing.map(as_written).filter(|pair| !used.contains(pair)).collect();
    let scope = Scope::new(inputs.datacenter, inputs.namespace.unwrap_or_default());
    suggestion.unused =
        unused.iter().map(|(from, to)| format!("{} => {}", scope.short(from), scope.short(to))).collect();
    suggestion
}

impl Inputs<'_> {
    /// Whether the calls of `row` need a new source, or why none can be suggested.
    fn needs_source(&self, row: &Row, source: &Workload, intention: Option<&Intention>) -> Result<bool, &'static str> {
        let metrics = &row.metrics;
        let is_denied_throughout = metrics.denied > 0 && metrics.denied >= metrics.calls;
        match intention.map(|it| it.action.as_deref()) {
            // Such a caller has no identity to allow. `traffic::plain` names it.
            _ if row.mtls_share == 0.0 => Ok(false),
            Some(Some("allow")) => Ok(false),
            _ if target_peer(&source.service).is_some() => {
                Err("a caller is at a peer; add its source, with `peer`, by hand")
            }
            _ if source.service == HIDDEN_PEER => Err("the token cannot read some callers, so they are not covered"),
            _ if !is_service(source) => Err("the proxy had too many callers to name them all, so some are not covered"),
            Some(Some(_)) => Err("an intention denies these calls, and stays as it is"),
            Some(None) if metrics.denied > 0 && intention.is_some_and(|intention| !intention.ports.is_empty()) => {
                Err("its source has ports, which do not allow every call, and stays as it is")
            }
            Some(None) if metrics.audited > 0 || metrics.denied > 0 => {
                Err("its L7 permissions do not allow every request: find the others with 'kubectl lictor tap'")
            }
            Some(None) => Ok(false),
            None if row.reporter != Reporter::Destination => Err(
                "only the caller reported these calls, so they are not covered: the destination has no current sidecar",
            ),
            None if is_denied_throughout && !self.include_denied => {
                Err("the default policy denied every call; --include-denied allows them")
            }
            None => Ok(true),
        }
    }

    /// Each of the `callers` has the ports to allow, or none for all.
    fn add_manifest(
        &self,
        destination: &Workload,
        mut callers: Vec<(&Workload, Vec<u16>)>,
        suggestion: &mut Suggestion,
    ) {
        let Self { datacenter, .. } = *self;
        let resource = manifest::find(self.resources, datacenter, &destination.service);
        // The servers lack a source that was just written, or whose resource is not synced.
        callers.retain(|(caller, _)| {
            resource.is_none_or(|resource| !manifest::has_source(datacenter, resource, &caller.service))
        });
        let sources = Vec::from_iter(callers.iter().map(|(caller, ports)| Allow { source: &caller.service, ports }));
        let is_unmanaged = |it: &Intention| {
            it.destination_name.eq_ignore_ascii_case(&destination.service) && it.meta(SOURCE_DATACENTER).is_none()
        };
        let manifest = match resource {
            Some(resource) => {
                let problem = false_condition(resource, "Synced");
                let name = resource.name_any();
                suggestion.warnings.extend(problem.map(|why| format!("ServiceIntentions {name} is not synced: {why}")));
                manifest::amend(datacenter, resource, &sources)
            }
            None if sources.is_empty() => return,
            // A new resource would not take over an entry that was written through the API.
            None if self.intentions.iter().any(is_unmanaged) => {
                return suggestion.warnings.extend(callers.iter().zip(sources).map(|((source, ports), allow)| {
                    let create = format!("run -- intention create {} {}", allow.arguments(), destination.service);
                    let pair = self.pair(source, destination, ports);
                    format!("{pair}: no resource manages these intentions, so run: {}", datacenter.command(&create))
                }));
            }
            None => self.create(destination, &sources, &suggestion.manifests),
        };
        suggestion.manifests.push(manifest);
        suggestion.added.extend(callers.iter().map(|(source, ports)| self.pair(source, destination, ports)));
    }

    /// A new resource, under a name that replaces no other.
    fn create(&self, destination: &Workload, sources: &[Allow<'_>], others: &[Value]) -> Value {
        let own = Some(&destination.namespace).filter(|it| !it.is_empty());
        let namespace = own.unwrap_or(&self.datacenter.names.namespace);
        let mut created = manifest::create(self.datacenter, namespace, &destination.service, sources);
        let is_taken = |metadata: &Value| {
            let is_it =
                |it: &DynamicObject| it.namespace().as_ref() == Some(namespace) && metadata["name"] == it.name_any();
            self.resources.iter().any(is_it) || others.iter().any(|it| it["metadata"] == *metadata)
        };
        let base = created["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        let mut number = 1;
        while is_taken(&created["metadata"]) {
            number += 1;
            created["metadata"]["name"] = format!("{base}-{number}").into();
        }
        created
    }

    /// Whether all calls that `intention` can decide are among the rows.
    fn is_selected(&self, intention: &Intention) -> bool {
        let Some(namespace) = self.namespace else { return true };
        let scope = Scope::new(self.datacenter, namespace);
        let owner = || Some(intention.meta(OWNER)?.split_once('/')?.0).filter(|_| !scope.is_namespaced);
        intention.destination_name != WILDCARD
            && scope.namespace_of(&intention.destination_name).or_else(owner) == Some(namespace)
    }

    fn pair(&self, source: &Workload, destination: &Workload, ports: &[u16]) -> String {
        let pair = format!("{} => {}", name(source, self.namespace), name(destination, self.namespace));

        if ports.is_empty() { pair } else { format!("{pair} at {}", some_of(ports)) }
    }
}

fn is_service(end: &Workload) -> bool {
    !["", WILDCARD, HIDDEN_PEER, OTHER_PEERS].contains(&end.service.as_str())
}

/// The source and destination in the resource. The operator ends the description of an expanded wildcard with them.
fn as_written(intention: &Intention) -> (&str, &str) {
    let origin = || intention.description.strip_suffix(']')?.rsplit_once('[')?.1.split_once(" => ");
    let is_wildcard = |(from, to): &(&str, &str)| from.ends_with("_*") || to.ends_with("_*");
    origin().filter(is_wildcard).unwrap_or((&intention.source_name, &intention.destination_name))
}

#[cfg(test)]
mod tests {
    use lictor_types::namespaced::split;
    use serde_json::json;

    use super::*;
    use crate::testing::{assert_has, datacenter};

    /// Ten mTLS calls, which the destination reported. A global name is in `shop`.
    fn calls(source: &str, destination: &str, changes: Value) -> Value {
        let end = |name: &str| json!({"Service": name, "Namespace": split(name).map_or("shop", |it| it.0)});
        let mut row = json!({"Source": end(source), "Destination": end(destination), "Reporter": "Destination",
            "Calls": 10, "MTLSShare": 1.0});
        row.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        row
    }

    fn intention(source: &str, destination: &str, action: &str) -> Value {
        let precedence = 9 - u32::from(source == "*") - 3 * u32::from(destination == "*");
        json!({"SourceName": source, "DestinationName": destination, "Action": action, "Precedence": precedence,
            "Meta": {SOURCE_DATACENTER: "dc1", OWNER: "shop/api"}})
    }

    fn resource(name: &str, destination: &str, sources: Value) -> Value {
        json!({"metadata": {"namespace": "shop", "name": name}, "spec": {"destination": {"name": destination}, "sources": sources}})
    }

    fn run(profile: &str, include_denied: bool, [rows, intentions, resources]: [Value; 3]) -> Suggestion {
        suggest(&Inputs {
            datacenter: &datacenter(json!({"profile": profile}), json!({})),
            namespace: Some("shop"),
            include_denied,
            rows: &serde_json::from_value::<Vec<_>>(rows).unwrap(),
            intentions: &serde_json::from_value::<Vec<_>>(intentions).unwrap(),
            resources: &serde_json::from_value::<Vec<_>>(resources).unwrap(),
        })
    }

    #[test]
    fn observed_callers_join_the_existing_sources() {
        let rows = json!([
            calls("shop_web", "shop_api", json!({"Audited": 10})),
            calls("blog_web", "shop_api", json!({})),
            calls("shop_api", "shop_db", json!({})),
            calls("shop_api", "blog_api", json!({})),
        ]);
        let intentions =
            json!([intention("shop_old", "shop_api", "allow"), intention("lictor.audit", "shop_db", "deny")]);
        let old = json!([{"name": "old", "action": "allow"}]);
        let resources = json!([resource("db", "api", old)]);
        let suggestion = run("Kubernetes", false, [rows, intentions, resources]);
        let specs: Vec<_> = suggestion.manifests.iter().map(|it| (&it["metadata"]["name"], &it["spec"])).collect();
        let api = json!({"destination": {"name": "api"}, "sources": [
            {"name": "old", "action": "allow"}, {"name": "web", "namespace": "blog", "action": "allow"},
            {"name": "web", "action": "allow"}]});
        let db = json!({"destination": {"name": "db"}, "sources": [{"name": "api", "action": "allow"}]});
        assert_eq!(specs, [(&json!("db"), &api), (&json!("db-2"), &db)]);
        assert_eq!((suggestion.unused, suggestion.warnings.len()), (vec!["old => api".to_owned()], 0));
    }

    #[test]
    fn sources_get_their_ports_if_the_destination_has_several_and_names_each() {
        let at = |number: u16| json!({"Port": {"Number": number, "Main": number == 80}});
        let rows = json!([
            calls("shop_web", "shop_api", at(80)),
            calls("shop_web", "shop_api", at(9000)),
            calls("shop_old", "shop_api", at(80)),
            calls("shop_old", "shop_api", json!({})),
            calls("shop_prometheus", "shop_api", at(9102)),
            calls("shop_api", "shop_db", at(80)),
        ]);

        let suggestion = run("Kubernetes", false, [rows, json!([]), json!([])]);

        assert_eq!(
            suggestion.added,
            ["old => api", "prometheus => api at 9102", "web => api at 80, 9000", "api => db"]
        );
        let web = json!({"name": "web", "action": "allow", "ports": [80, 9000]});
        assert_eq!(suggestion.manifests[0]["spec"]["sources"][2], web);
    }

    #[test]
    fn global_names_have_no_namespace_in_the_spec() {
        let rows = json!([calls("web", "api", json!({}))]);
        let suggestion = run("ConsulK8s", false, [rows, json!([intention("old", "api", "allow")]), json!([])]);
        assert_eq!(suggestion.manifests[0]["metadata"], json!({"namespace": "shop", "name": "api"}));
        assert_eq!(suggestion.manifests[0]["spec"]["sources"], json!([{"name": "web", "action": "allow"}]));
        assert_eq!(suggestion.unused, ["old => api"]);
    }

    #[test]
    fn calls_that_cannot_be_covered_are_warnings() {
        let none = || json!([]);
        let mut by_api = intention("shop_old", "shop_api", "allow");
        by_api["Meta"] = Value::Null;
        let mut with_permissions = intention("shop_web", "shop_api", "");
        with_permissions["Action"] = Value::Null;
        for (source, changes, intentions, expected) in [
            ("shop_web", json!({"Reporter": "Source"}), none(), "only the caller reported"),
            (HIDDEN_PEER, json!({}), none(), "the token cannot read"),
            ("web.west.peer", json!({}), none(), "at a peer"),
            (OTHER_PEERS, json!({}), none(), "too many callers"),
            ("shop_web", json!({"Denied": 10}), none(), "--include-denied"),
            ("shop_web", json!({}), json!([intention("*", "*", "deny")]), "an intention denies"),
            ("shop_web", json!({"Audited": 1}), json!([with_permissions]), "L7 permissions"),
            ("shop_web", json!({}), json!([by_api]), "intention create -allow shop_web shop_api"),
        ] {
            let suggestion =
                run("Kubernetes", false, [json!([calls(source, "shop_api", changes)]), intentions, none()]);
            assert_has(&suggestion.warnings.join("\n"), expected);
            assert_eq!(suggestion.manifests.len(), 0, "{expected}");
        }
    }

    #[test]
    fn plain_text_caller_gets_no_intention() {
        let rows = json!([calls("", "shop_api", json!({"MTLSShare": 0.0}))]);

        let suggestion = run("Kubernetes", false, [rows, json!([]), json!([])]);

        assert_eq!((suggestion.manifests.len(), suggestion.added.len()), (0, 0));
    }

    #[test]
    fn denied_callers_are_included_on_request_unless_the_deny_is_explicit() {
        let rows = ["shop_web", "shop_bad"].map(|source| calls(source, "shop_api", json!({"Denied": 10})));
        let inputs = [json!(rows), json!([intention("shop_bad", "shop_api", "deny")]), json!([])];
        assert_eq!(run("Kubernetes", true, inputs).added, ["web => api"]);
    }

    #[test]
    fn wildcard_is_used_if_any_of_its_expansions_is() {
        let expanded = |source: &str, origin: &str| {
            let mut expanded = intention(source, "shop_api", "allow");
            expanded["Description"] = format!("[{origin} => shop_*]").into();
            expanded
        };
        let intentions =
            [expanded("shop_web", "shop_*"), expanded("shop_db", "shop_*"), expanded("blog_web", "blog_*")];
        let rows = json!([calls("shop_web", "shop_api", json!({}))]);
        let suggestion = run("Kubernetes", false, [rows, json!(intentions), json!([])]);
        assert_eq!((suggestion.manifests.len(), suggestion.unused), (0, vec!["*.blog => *".to_owned()]));
    }
}
