//! HTTP routes for upstreams.

use std::collections::{BTreeMap, BTreeSet};

use envoy_types::pb::envoy::config::core::v3::header_value_option::HeaderAppendAction;
use envoy_types::pb::envoy::config::core::v3::{HeaderValue, HeaderValueOption};
use envoy_types::pb::envoy::config::route::v3::query_parameter_matcher::QueryParameterMatchSpecifier;
use envoy_types::pb::envoy::config::route::v3::route::Action;
use envoy_types::pb::envoy::config::route::v3::route_action::hash_policy::{
    ConnectionProperties, Cookie, Header, PolicySpecifier, QueryParameter,
};
use envoy_types::pb::envoy::config::route::v3::route_action::{ClusterSpecifier, HashPolicy};
use envoy_types::pb::envoy::config::route::v3::route_match::PathSpecifier;
use envoy_types::pb::envoy::config::route::v3::weighted_cluster::ClusterWeight;
use envoy_types::pb::envoy::config::route::v3::{
    QueryParameterMatcher, RetryPolicy, Route, RouteAction, RouteConfiguration, RouteMatch, VirtualHost,
    WeightedCluster,
};
use envoy_types::pb::envoy::r#type::matcher::v3::RegexMatchAndSubstitute;
use envoy_types::pb::envoy::r#type::matcher::v3::string_matcher::MatchPattern;
use lictor_proxy_config::{self as plan, Destination, HashInput, HeaderChanges, Match, Rewrite};
use lictor_types::discovery_chain::{ChainStep, CompiledChain};
use lictor_types::gateway::KIND_INGRESS_GATEWAY;
use lictor_types::policy::IngressService;

use crate::{ProxySnapshot, UpstreamSnapshot, listeners, matchers, names, protobuf};

/// The routes of every HTTP-based upstream.
pub(crate) fn routes(snapshot: &ProxySnapshot) -> Vec<RouteConfiguration> {
    let upstreams = snapshot.upstreams.iter().filter(|it| listeners::is_http(&it.chain.protocol));
    if snapshot.proxy.kind == KIND_INGRESS_GATEWAY {
        return of_ports(upstreams);
    }
    upstreams.map(|UpstreamSnapshot { upstream, chain, .. }| only_host(&names::upstream(upstream), of(chain))).collect()
}

/// The routes of each ingress gateway port, with one virtual host per service.
fn of_ports<'a>(upstreams: impl Iterator<Item = &'a UpstreamSnapshot>) -> Vec<RouteConfiguration> {
    let mut ports = BTreeMap::<u16, Vec<VirtualHost>>::new();
    for UpstreamSnapshot { upstream, chain, .. } in upstreams {
        let name = names::upstream(upstream);
        // The default hosts would be others than the entry's.
        let Ok(service) = IngressService::from_upstream_config(upstream.config.as_map()) else { continue };
        let hosts = service.hosts;
        let request_headers = HeaderChanges::from_view(service.request_headers.as_ref());
        let response_headers = HeaderChanges::from_view(service.response_headers.as_ref());

        ports.entry(upstream.local_bind_port).or_default().push(VirtualHost {
            domains: if hosts.is_empty() { vec![format!("{name}.ingress.*")] } else { without_ports(&hosts) },
            name,
            routes: of(chain),
            request_headers_to_add: added(&request_headers),
            request_headers_to_remove: request_headers.remove,
            response_headers_to_add: added(&response_headers),
            response_headers_to_remove: response_headers.remove,
            ..VirtualHost::default()
        });
    }
    let routes = |(port, virtual_hosts): (u16, _)| RouteConfiguration {
        name: port.to_string(),
        virtual_hosts,
        // Clients include the port in `Host` unless it is the default.
        ignore_port_in_host_matching: true,
        ..RouteConfiguration::default()
    };
    ports.into_iter().map(routes).collect()
}

/// Strips ports and deduplicates: an entry may list a host both with and without its port.
fn without_ports(hosts: &[String]) -> Vec<String> {
    let names = hosts.iter().map(|host| host.split_once(':').map_or(host.as_str(), |(name, _)| name));
    names.collect::<BTreeSet<_>>().into_iter().map(str::to_owned).collect()
}

/// A route configuration with one wildcard virtual host.
pub(crate) fn only_host(name: &str, routes: Vec<Route>) -> RouteConfiguration {
    let host = VirtualHost { name: name.into(), domains: vec!["*".into()], routes, ..VirtualHost::default() };
    RouteConfiguration { name: name.into(), virtual_hosts: vec![host], ..RouteConfiguration::default() }
}

/// The catch-all route.
pub(crate) fn rest(action: RouteAction) -> Route {
    Route { r#match: Some(matched(&Match::default())), action: Some(Action::Route(action)), ..Route::default() }
}

/// All goes to `cluster`.
pub(crate) fn to(cluster: String) -> RouteAction {
    RouteAction { cluster_specifier: Some(ClusterSpecifier::Cluster(cluster)), ..RouteAction::default() }
}

/// The cluster of a resolver node; `None` for other nodes.
pub(crate) fn cluster(chain: &CompiledChain, node: &str) -> Option<String> {
    let ChainStep::Resolver(resolver) = &chain.nodes.get(node)?.step else { return None };
    Some(names::cluster(chain, chain.targets.get(&resolver.target)?))
}

fn of(chain: &CompiledChain) -> Vec<Route> {
    plan::routes(chain).into_iter().map(|it| route(chain, it)).collect()
}

fn route(chain: &CompiledChain, route: plan::Route) -> Route {
    let cluster = |backend: &str| names::cluster(chain, &chain.targets[backend]);
    let weighted = |split: plan::Split| ClusterWeight {
        name: cluster(&split.backend),
        weight: Some(protobuf::number(split.weight)),
        request_headers_to_add: added(&split.request_headers),
        request_headers_to_remove: split.request_headers.remove,
        response_headers_to_add: added(&split.response_headers),
        response_headers_to_remove: split.response_headers.remove,
        ..ClusterWeight::default()
    };
    let clusters = match route.destination {
        Destination::Backend(backend) => ClusterSpecifier::Cluster(cluster(&backend)),
        Destination::Splits(splits) => ClusterSpecifier::WeightedClusters(WeightedCluster {
            clusters: splits.into_iter().map(weighted).collect(),
            ..WeightedCluster::default()
        }),
    };
    let mut action = RouteAction {
        cluster_specifier: Some(clusters),
        hash_policy: route.hash_policies.into_iter().map(hash).collect(),
        timeout: route.request_timeout.map(protobuf::duration),
        idle_timeout: route.idle_timeout.map(protobuf::duration),
        retry_policy: route.retry.map(retries),
        ..RouteAction::default()
    };
    match route.rewrite {
        Some(Rewrite::StripPrefix) => {
            let flags = if route.matches.case_insensitive { "i" } else { "" };
            let pattern = format!("^(?{flags}:{})/?(.*)$", matchers::literal(&route.matches.path_prefix));
            let pattern = Some(matchers::regex(&pattern));
            action.regex_rewrite = Some(RegexMatchAndSubstitute { pattern, substitution: r"/\1".into() });
        }
        Some(Rewrite::Prefix(prefix)) => action.prefix_rewrite = prefix,
        None => {}
    }
    Route {
        r#match: Some(matched(&route.matches)),
        action: Some(Action::Route(action)),
        request_headers_to_add: added(&route.request_headers),
        request_headers_to_remove: route.request_headers.remove,
        response_headers_to_add: added(&route.response_headers),
        response_headers_to_remove: route.response_headers.remove,
        ..Route::default()
    }
}

fn matched(rule: &Match) -> RouteMatch {
    let path = match (rule.path_exact.as_str(), rule.path_prefix.as_str(), rule.path_regex.as_str()) {
        ("", "", "") => PathSpecifier::Prefix("/".into()),
        ("", "", regex) => PathSpecifier::SafeRegex(matchers::regex(regex)),
        ("", prefix, _) => PathSpecifier::Prefix(prefix.into()),
        (path, ..) => PathSpecifier::Path(path.into()),
    };
    let parameter = |rule: &plan::Parameter| QueryParameterMatcher {
        name: rule.name.clone(),
        query_parameter_match_specifier: Some(match (rule.exact.as_str(), rule.regex.as_str()) {
            ("", "") => QueryParameterMatchSpecifier::PresentMatch(true),
            ("", regex) => {
                let regex = MatchPattern::SafeRegex(matchers::regex(regex));
                QueryParameterMatchSpecifier::StringMatch(matchers::text(regex))
            }
            (exact, _) => QueryParameterMatchSpecifier::StringMatch(matchers::text(MatchPattern::Exact(exact.into()))),
        }),
    };
    RouteMatch {
        path_specifier: Some(path),
        case_sensitive: rule.case_insensitive.then(|| protobuf::truth(false)),
        headers: rule.header.iter().map(matchers::header).chain(matchers::methods(&rule.methods)).collect(),
        query_parameters: rule.query_param.iter().map(parameter).collect(),
        ..RouteMatch::default()
    }
}

fn retries(retry: plan::Retry) -> RetryPolicy {
    RetryPolicy {
        retry_on: retry.conditions.join(","),
        num_retries: retry.count.map(protobuf::number),
        retriable_status_codes: retry.status_codes,
        ..RetryPolicy::default()
    }
}

fn added(headers: &HeaderChanges) -> Vec<HeaderValueOption> {
    let option = |(name, value): (&String, &String), action: HeaderAppendAction| HeaderValueOption {
        header: Some(HeaderValue { key: name.clone(), value: value.clone(), ..HeaderValue::default() }),
        append_action: action.into(),
        ..HeaderValueOption::default()
    };
    let more = headers.add.iter().map(|it| option(it, HeaderAppendAction::AppendIfExistsOrAdd));
    more.chain(headers.set.iter().map(|it| option(it, HeaderAppendAction::OverwriteIfExistsOrAdd))).collect()
}

fn hash(policy: plan::HashPolicy) -> HashPolicy {
    let specifier = match policy.input {
        HashInput::SourceIp => PolicySpecifier::ConnectionProperties(ConnectionProperties { source_ip: true }),
        HashInput::Header(header_name) => PolicySpecifier::Header(Header { header_name, regex_rewrite: None }),
        HashInput::QueryParameter(name) => PolicySpecifier::QueryParameter(QueryParameter { name }),
        HashInput::Cookie { name, ttl, path } => {
            PolicySpecifier::Cookie(Cookie { name, ttl: ttl.map(protobuf::duration), path, attributes: Vec::new() })
        }
    };
    HashPolicy { terminal: policy.is_terminal, policy_specifier: Some(specifier) }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use lictor_types::discovery_chain::{ChainNode, ChainRoute, ChainSplit};
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::{ingress, resolver, settings, target, upstream, with_upstream};

    /// A chain of `api` that begins with `step`; `api` and `db` can follow.
    fn chain(step: ChainStep) -> CompiledChain {
        let mut chain = upstream("api", "http").chain;
        let db = target("db", "dc1");
        let (key, node) = resolver(&db.id, &[]);
        chain.nodes.insert(key, node);
        chain.targets.insert(db.id.clone(), db);
        chain.nodes.insert("start".into(), ChainNode { name: "api".into(), step, load_balancer: None });
        chain.start = "start".into();
        chain
    }

    fn node(service: &str) -> String {
        format!("resolver:{service}.default.default.dc1")
    }

    /// The Envoy route and action that one route of a service router becomes.
    fn routed(definition: &Value) -> (Route, RouteAction) {
        let route = ChainRoute { definition: settings(definition), next_node: node("db") };
        let route = of(&chain(ChainStep::Router(vec![route]))).remove(0);
        let Some(Action::Route(action)) = route.action.clone() else { panic!("it leads nowhere: {route:?}") };
        (route, action)
    }

    fn cluster_of(service: &str) -> Option<ClusterSpecifier> {
        Some(ClusterSpecifier::Cluster(target(service, "dc1").name))
    }

    fn headers(headers: &[HeaderValueOption]) -> Vec<(&str, &str, HeaderAppendAction)> {
        let shown = |it: &HeaderValueOption| it.append_action.try_into().unwrap();
        headers
            .iter()
            .map(|it| (it.header.as_ref().unwrap(), shown(it)))
            .map(|(it, how)| (&*it.key, &*it.value, how))
            .collect()
    }

    #[test]
    fn default_chain_routes_everything_to_service() {
        let routes = routes(&with_upstream("api", "http"));
        let [RouteConfiguration { name, virtual_hosts, .. }] = &routes[..] else { panic!("{routes:?}") };
        assert_eq!(name, "api");
        assert_eq!(virtual_hosts[0].domains, ["*"]);
        assert_eq!(virtual_hosts[0].routes, [rest(to(target("api", "dc1").name))]);
        assert_eq!(super::routes(&with_upstream("api", "tcp")), []);
    }

    #[test]
    fn ingress_port_routes_by_host() {
        let mut snapshot = ingress(&[("api", "http", 8080), ("web", "http", 8080), ("db", "tcp", 5432)]);
        let hosts = ["api.example.com:8080", "api.example.com"];
        let service_settings = json!({"Hosts": hosts, "RequestHeaders": {"Set": {"x-from": "edge"}}});
        snapshot.upstreams[0].upstream.config = settings(&service_settings);
        let routes = routes(&snapshot);
        let [RouteConfiguration { name, virtual_hosts, ignore_port_in_host_matching: true, .. }] = &routes[..] else {
            panic!("{routes:?}")
        };
        assert_eq!(name, "8080");
        let actual = virtual_hosts.iter().map(|it| (it.name.as_str(), it.domains.concat(), it.routes.clone()));
        let expected = [("api", "api.example.com"), ("web", "web.ingress.*")];
        let expected = expected.map(|(name, host)| (name, host.to_owned(), vec![rest(to(target(name, "dc1").name))]));
        assert_eq!(actual.collect::<Vec<_>>(), expected);
        let set = ("x-from", "edge", HeaderAppendAction::OverwriteIfExistsOrAdd);
        assert_eq!(headers(&virtual_hosts[0].request_headers_to_add), [set]);
    }

    #[test]
    fn route_matches_all_conditions() {
        let (route, action) = routed(&json!({"Match": {"HTTP": {
            "PathRegex": "/v[12]", "CaseInsensitive": true, "Methods": ["GET", "PUT"],
            "Header": [{"Name": "x-debug", "Exact": "1", "Invert": true}, {"Name": "x-user", "Present": true}],
            "QueryParam": [{"Name": "a", "Exact": "1"}, {"Name": "b", "Regex": "1|2"}, {"Name": "c", "Present": true}],
        }}}));
        assert_eq!(action.cluster_specifier, cluster_of("db"));
        let RouteMatch { path_specifier, case_sensitive, headers, query_parameters, .. } = route.r#match.unwrap();
        assert_eq!(path_specifier, Some(PathSpecifier::SafeRegex(matchers::regex("/v[12]"))));
        assert_eq!(case_sensitive, Some(protobuf::truth(false)));
        let headers: Vec<_> = headers.iter().map(|it| (it.name.as_str(), it.invert_match)).collect();
        assert_eq!(headers, [("x-debug", true), ("x-user", false), (":method", false)]);
        let text = |pattern| Some(QueryParameterMatchSpecifier::StringMatch(matchers::text(pattern)));
        let expected = [
            text(MatchPattern::Exact("1".into())),
            text(MatchPattern::SafeRegex(matchers::regex("1|2"))),
            Some(QueryParameterMatchSpecifier::PresentMatch(true)),
        ];
        assert_eq!(
            query_parameters.into_iter().map(|it| it.query_parameter_match_specifier).collect::<Vec<_>>(),
            expected
        );
    }

    #[test]
    fn path_match_is_exact_prefix_or_any() {
        for (http, expected) in [
            (json!({"PathExact": "/a"}), PathSpecifier::Path("/a".into())),
            (json!({"PathPrefix": "/a"}), PathSpecifier::Prefix("/a".into())),
            (json!({}), PathSpecifier::Prefix("/".into())),
        ] {
            let (route, _) = routed(&json!({"Match": {"HTTP": http}}));
            assert_eq!(route.r#match.unwrap().path_specifier, Some(expected));
        }
    }

    #[test]
    fn destination_sets_rewrite_timeouts_retries_and_headers() {
        let (route, action) = routed(&json!({"Destination": {
            "PrefixRewrite": "/new", "RequestTimeout": "33s", "IdleTimeout": "-1s",
            "NumRetries": 3, "RetryOnConnectFailure": true, "RetryOn": ["reset"], "RetryOnStatusCodes": [503],
            "RequestHeaders": {"Add": {"a": "1"}, "Set": {"b": "2"}, "Remove": ["c"]},
            "ResponseHeaders": {"Remove": ["d"]},
        }}));
        assert_eq!(action.prefix_rewrite, "/new");
        assert_eq!(action.timeout, Some(protobuf::duration(Duration::from_secs(33))));
        assert_eq!(action.idle_timeout, Some(protobuf::duration(Duration::ZERO)), "no limit was meant");
        let retries = action.retry_policy.unwrap();
        assert_eq!(retries.retry_on, "reset,connect-failure,retriable-status-codes");
        assert_eq!((retries.num_retries, retries.retriable_status_codes), (Some(protobuf::number(3)), vec![503]));
        let (append, overwrite) = (HeaderAppendAction::AppendIfExistsOrAdd, HeaderAppendAction::OverwriteIfExistsOrAdd);
        assert_eq!(headers(&route.request_headers_to_add), [("a", "1", append), ("b", "2", overwrite)]);
        assert_eq!(
            (route.request_headers_to_remove, route.response_headers_to_remove),
            (vec!["c".into()], vec!["d".into()])
        );
    }

    #[test]
    fn empty_route_uses_envoy_defaults() {
        let (_, action) = routed(&json!({}));
        assert_eq!(action, to(target("db", "dc1").name));
    }

    #[test]
    fn stripped_prefix_leaves_one_slash() {
        let definition = json!({"Match": {"HTTP": {"PathPrefix": "/v1.0"}}, "Destination": {"PrefixRewrite": "/"}});
        let rewrite = routed(&definition).1.regex_rewrite.unwrap();
        let pattern = regex::Regex::new(&rewrite.pattern.unwrap().regex).unwrap();
        let substitution = rewrite.substitution.replace(r"\1", "$1");
        for (path, expected) in [("/v1.0/users", "/users"), ("/v1.0", "/"), ("/v1.0/", "/"), ("/v1.0a", "/a")] {
            assert_eq!(pattern.replace(path, &substitution), expected);
        }
    }

    #[test]
    fn prefix_rewrite_follows_case_sensitivity() {
        for case_insensitive in [false, true] {
            let http = json!({"PathPrefix": "/api", "CaseInsensitive": case_insensitive});
            let definition = json!({"Match": {"HTTP": http}, "Destination": {"PrefixRewrite": "/"}});
            let rewrite = routed(&definition).1.regex_rewrite.unwrap();
            let pattern = regex::Regex::new(&rewrite.pattern.unwrap().regex).unwrap();
            assert_eq!(pattern.is_match("/API/users"), case_insensitive);
        }
    }

    #[test]
    fn splitter_becomes_weighted_clusters() {
        let split = |hundredths, service: &str, definition| ChainSplit {
            definition: settings(&definition),
            hundredths,
            next_node: node(service),
        };
        let marked = json!({"Weight": 0.5, "RequestHeaders": {"Set": {"x-split": "db"}}});
        let splits = vec![split(9_950, "api", json!({"Weight": 99.5})), split(50, "db", marked)];
        let route = of(&chain(ChainStep::Splitter(splits))).remove(0);
        let Some(Action::Route(RouteAction {
            cluster_specifier: Some(ClusterSpecifier::WeightedClusters(shares)),
            ..
        })) = route.action
        else {
            panic!("nothing is shared")
        };
        let weights: Vec<_> = shares.clusters.iter().map(|it| (it.name.clone(), it.weight.unwrap().value)).collect();
        assert_eq!(weights, [(target("api", "dc1").name, 9_950), (target("db", "dc1").name, 50)]);
        let expected = [("x-split", "db", HeaderAppendAction::OverwriteIfExistsOrAdd)];
        assert_eq!(headers(&shares.clusters[1].request_headers_to_add), expected);
    }

    #[test]
    fn resolver_sets_timeout_and_hash_policies() {
        let mut chain = upstream("api", "http").chain;
        for node in chain.nodes.values_mut() {
            node.load_balancer = Some(settings(&json!({"Policy": "maglev", "HashPolicies": [
                {"Field": "header", "FieldValue": "x-user", "Terminal": true},
                {"Field": "cookie", "FieldValue": "user", "CookieConfig": {"Session": true, "Path": "/"}},
                {"Field": "cookie", "FieldValue": "user"},
                {"Field": "query_parameter", "FieldValue": "user"},
                {"SourceIP": true},
            ]})));
            let ChainStep::Resolver(resolver) = &mut node.step else { continue };
            resolver.request_timeout_nanos = 2_000_000_000;
        }
        let Some(Action::Route(action)) = of(&chain).remove(0).action else { panic!("it leads nowhere") };
        assert_eq!(action.timeout, Some(protobuf::duration(Duration::from_secs(2))));
        let cookie = |ttl: bool, path: &str| {
            let ttl = ttl.then(|| protobuf::duration(Duration::ZERO));
            PolicySpecifier::Cookie(Cookie { name: "user".into(), ttl, path: path.into(), attributes: Vec::new() })
        };
        let expected = [
            (PolicySpecifier::Header(Header { header_name: "x-user".into(), regex_rewrite: None }), true),
            (cookie(true, "/"), false),
            (cookie(false, ""), false),
            (PolicySpecifier::QueryParameter(QueryParameter { name: "user".into() }), false),
            (PolicySpecifier::ConnectionProperties(ConnectionProperties { source_ip: true }), false),
        ];
        let actual: Vec<_> =
            action.hash_policy.into_iter().map(|it| (it.policy_specifier.unwrap(), it.terminal)).collect();
        assert_eq!(actual, expected);
    }

    #[test]
    fn peered_target_is_not_rerouted() {
        let mut chain = upstream("api", "http").chain;
        for target in chain.targets.values_mut() {
            (target.name, target.peer) = (String::new(), "east".into());
        }
        assert_eq!(of(&chain), [rest(to("api.default.default.dc1".into()))]);
    }
}
