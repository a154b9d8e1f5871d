//! A discovery chain's routes in the route model.

use lictor_proxy_config::{self as plan, Destination, HeaderChanges};

use crate::{BackendRef, Filter, PathChange, Rewrite, Route, RouteKind, Rule};

impl Route {
    /// The routes of the upstream `service`, in their order. Backends keep the names that its plan gives them.
    pub fn of_router(service: &str, routes: &[plan::Route]) -> Self {
        Self {
            id: service.into(),
            kind: RouteKind::Router,
            rules: routes.iter().map(rule).collect(),
            ..Self::default()
        }
    }
}

fn rule(route: &plan::Route) -> Rule {
    let plan::Route {
        matches,
        destination,
        hash_policies,
        rewrite,
        request_timeout,
        idle_timeout,
        retry,
        request_headers,
        response_headers,
    } = route;
    // A rule's filters precede those of its backends, but a router's header changes follow those of a split.
    let backend = |name: &String, weight, split: Option<&plan::Split>| {
        let of_split = split.into_iter().flat_map(|it| header_filters(&it.request_headers, &it.response_headers));
        let filters = of_split.chain(header_filters(request_headers, response_headers)).collect();
        BackendRef { backend: Some(name.clone()), weight, filters }
    };
    let rewrite = rewrite.as_ref().map(|rewrite| match rewrite {
        plan::Rewrite::Prefix(prefix) => PathChange::Characters(prefix.clone()),
        plan::Rewrite::StripPrefix => PathChange::Characters(String::new()),
    });
    Rule {
        matches: vec![matches.clone()],
        filters: rewrite
            .map(|path| Filter::Rewrite(Rewrite { hostname: None, path: Some(path) }))
            .into_iter()
            .collect(),
        backends: match destination {
            Destination::Backend(name) => vec![backend(name, 1, None)],
            Destination::Splits(splits) => splits.iter().map(|it| backend(&it.backend, it.weight, Some(it))).collect(),
        },
        request_timeout: *request_timeout,
        idle_timeout: *idle_timeout,
        retry: retry.clone(),
        hash_policies: hash_policies.clone(),
        ..Rule::default()
    }
}

fn header_filters(request: &HeaderChanges, response: &HeaderChanges) -> impl Iterator<Item = Filter> + use<> {
    let changes = |it: &HeaderChanges| (*it != HeaderChanges::default()).then(|| it.clone());
    changes(request).map(Filter::RequestHeaders).into_iter().chain(changes(response).map(Filter::ResponseHeaders))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_changes_of_a_split_precede_those_of_its_route() {
        let removing = |name: &str| HeaderChanges { remove: vec![name.into()], ..HeaderChanges::default() };
        let split = plan::Split {
            backend: "v2".into(),
            weight: 7,
            request_headers: removing("split"),
            response_headers: HeaderChanges::default(),
        };
        let route =
            plan::Route { request_headers: removing("route"), ..plan::Route::to(Destination::Splits(vec![split])) };
        let filters = ["split", "route"].map(|name| Filter::RequestHeaders(removing(name))).into();
        let rule = &Route::of_router("api", &[route]).rules[0];
        assert_eq!(rule.backends, [BackendRef { backend: Some("v2".into()), weight: 7, filters }]);
        assert_eq!(rule.filters, []);
    }
}
