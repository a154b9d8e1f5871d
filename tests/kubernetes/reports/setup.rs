//! Generates the policy resources and the calls of a seed.

use std::fmt;

use lictor_runtime::{Rng, SeededRng};
use serde_json::{Value, json};

use super::mesh::{ALLOWER, BACKENDS, CALLERS, DENIER, IDLE, MAIN_NAMES, MAIN_PORT, Mesh, OTHER_PORTS, PROVIDER};
use crate::{harness::tail, manifests};

/// No service or provider has these names.
const MISSPELT: [&str; 2] = ["apl", "webb"];
/// Their tables need three times a namespace's budget.
const HASHING_RESOLVERS: usize = 12;
/// With a path of this length, one authorizer exceeds a namespace's budget.
const OVERSIZED_PATH: usize = 150_000;
const CALLS: usize = 3;

#[derive(Clone)]
pub(super) struct Setup {
    /// In the order of their creation. The resources of one group are only removed together.
    groups: Vec<Vec<Value>>,
    pub(super) calls: Vec<Call>,
}

#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) caller: &'static str,
    pub(super) service: &'static str,
    /// Whether it dials the Service's name and not an upstream.
    pub(super) by_name: bool,
    /// Another port than the main one.
    pub(super) port: Option<u16>,
    pub(super) method: &'static str,
    pub(super) path: &'static str,
    pub(super) jwt: Jwt,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Jwt {
    Absent,
    Forged,
    Valid,
}

struct Generator {
    rng: SeededRng,
    mesh: &'static Mesh,
    is_http: bool,
}

impl Setup {
    pub(super) fn generate(seed: u64, mesh: &'static Mesh) -> Self {
        let rng = SeededRng::new(seed);
        let generator = Generator { is_http: rng.below(5) > 0, rng, mesh };
        let mut groups = Vec::new();
        if generator.percent(20) {
            groups.push(generator.hashing_resolvers());
        }

        let mut defaults = [BACKENDS[0], BACKENDS[1], IDLE, ALLOWER].map(|service| generator.defaults(service));
        let intentions = [BACKENDS[0], BACKENDS[1], ALLOWER, DENIER, "*"].map(|service| generator.intentions(service));
        let routes = [generator.failover(), generator.routes()];
        // With its resolver, `idle` would be an authorizer whose permissions the conditions do not examine.
        for resource in defaults.iter_mut().flatten().filter(|_| routes[0].is_some()) {
            if let Some(authorizer) = resource.pointer_mut("/spec/externalAuth/service").filter(|name| **name == IDLE) {
                *authorizer = ALLOWER.into();
            }
        }

        groups.extend(defaults.into_iter().chain(intentions).chain(routes).flatten().map(|resource| vec![resource]));

        let mut setup = Self { groups, calls: (0..CALLS).map(|_| generator.call()).collect() };
        generator.add_ports(&mut setup);
        setup
    }

    pub(super) fn resources(&self) -> impl Iterator<Item = &Value> {
        self.groups.iter().flatten()
    }

    /// The number of groups and calls.
    pub(super) fn parts(&self) -> usize {
        self.groups.len() + self.calls.len()
    }

    /// Removing a part keeps the numbers of the earlier ones.
    pub(super) fn without(&self, part: usize) -> Self {
        let mut smaller = self.clone();
        match part.checked_sub(self.groups.len()) {
            Some(call) => drop(smaller.calls.remove(call)),
            None => drop(smaller.groups.remove(part)),
        }
        smaller
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for resource in self.resources() {
            writeln!(
                out,
                "  {} {} {}",
                resource["kind"],
                resource["metadata"],
                tail(&resource["spec"].to_string(), 600)
            )?;
        }
        for call in &self.calls {
            writeln!(out, "  {call:?}")?;
        }
        Ok(())
    }
}

impl Generator {
    fn percent(&self, chance: u64) -> bool {
        self.rng.below(100) < chance
    }

    fn pick<T: Clone>(&self, choices: &[T]) -> T {
        choices[self.rng.below(choices.len() as u64) as usize].clone()
    }

    fn perhaps_misspelt(&self, name: &'static str) -> &'static str {
        if self.percent(8) { self.pick(&MISSPELT) } else { name }
    }

    /// Whether to use a field that needs HTTP. A few TCP services get one by mistake.
    fn uses_http(&self, chance: u64) -> bool {
        self.percent(if self.is_http { chance } else { chance / 4 })
    }

    fn resource(&self, kind: &str, name: &str, spec: Value) -> Value {
        manifests::config(kind, self.mesh.namespace, name, spec)
    }

    fn hashing_resolvers(&self) -> Vec<Value> {
        let spec = json!({"loadBalancer": {"policy": "maglev"}});
        (0..HASHING_RESOLVERS)
            .map(|number| self.resource("ServiceResolver", &format!("cache-{number}"), spec.clone()))
            .collect()
    }

    fn defaults(&self, service: &str) -> Option<Value> {
        let mut spec = json!({"protocol": if self.is_http { "http" } else { "tcp" }});
        if service != IDLE && self.percent(if service == ALLOWER { 20 } else { 40 }) {
            let authorizer = self.pick(&[ALLOWER, ALLOWER, DENIER, DENIER, MISSPELT[0], IDLE]);
            let padding = if self.percent(10) { OVERSIZED_PATH } else { 0 };
            spec["externalAuth"] =
                json!({"service": authorizer, "pathPrefix": format!("/check{}", "k".repeat(padding))});
        }
        if BACKENDS.contains(&service) && self.percent(15) {
            spec["rateLimits"] = json!({"instanceLevel": {"requestsPerSecond": self.pick(&[1, 1000])}});
        }

        let is_default = spec == json!({"protocol": "tcp"});
        (!is_default).then(|| self.resource("ServiceDefaults", service, spec))
    }

    fn intentions(&self, service: &'static str) -> Option<Value> {
        let is_backend = BACKENDS.contains(&service);
        if !self.percent(if service == "*" { 30 } else { 80 }) {
            return None;
        }

        let callers = if is_backend || service == "*" { CALLERS } else { BACKENDS };
        let mut names = Vec::from_iter(callers.into_iter().filter(|_| self.percent(70)));
        if self.percent(10) {
            names.push(MISSPELT[1]);
        }
        if names.is_empty() || self.percent(30) {
            names.push("*");
        }

        let sources = names.into_iter().map(|name| self.source(name, is_backend));
        let destination = if is_backend { self.perhaps_misspelt(service) } else { service };
        let mut spec = json!({"destination": {"name": destination}, "sources": Value::from_iter(sources)});
        if is_backend && self.uses_http(20) {
            spec["jwt"] = json!({"providers": [{"name": self.pick(&[PROVIDER, PROVIDER, PROVIDER, MISSPELT[0]])}]});
        }

        let mut resource = self.resource("ServiceIntentions", &service.replace('*', "all"), spec);
        if self.percent(20) {
            resource["metadata"]["annotations"] = json!({"lictor.dev/intentions": "audit"});
        }
        Some(resource)
    }

    fn source(&self, name: &str, may_have_permissions: bool) -> Value {
        if !may_have_permissions || !self.uses_http(30) {
            return json!({"name": name, "action": self.pick(&["allow", "allow", "allow", "deny"])});
        }

        let conditions = [json!({"pathPrefix": "/admin"}), json!({"pathPrefix": "/"}), json!({"methods": ["GET"]})];
        let permission = |_| json!({"action": self.pick(&["allow", "allow", "deny"]), "http": self.pick(&conditions)});
        json!({"name": name, "permissions": Value::from_iter((0..=self.rng.below(2)).map(permission))})
    }

    fn failover(&self) -> Option<Value> {
        let target = self.perhaps_misspelt(self.pick(&BACKENDS));
        let spec =
            self.pick(&[json!({"failover": {"*": {"service": target}}}), json!({"redirect": {"service": target}})]);
        self.percent(60).then(|| self.resource("ServiceResolver", IDLE, spec))
    }

    /// Sends some or all calls of the first backend to the second.
    fn routes(&self) -> Option<Value> {
        let [service, target] = [BACKENDS[0], self.perhaps_misspelt(BACKENDS[1])];
        let route = json!({"match": {"http": {"pathPrefix": "/admin"}}, "destination": {"service": target}});
        let (kind, spec) = self.pick(&[
            ("ServiceRouter", json!({"routes": [route]})),
            ("ServiceSplitter", json!({"splits": [{"weight": 0}, {"weight": 100, "service": target}]})),
        ]);
        self.uses_http(35).then(|| self.resource(kind, service, spec))
    }

    /// Gives ports to some sources, and adds calls at other ports than the main one.
    fn add_ports(&self, setup: &mut Setup) {
        // The Service's port 80 is none of the pod's.
        let mut selectors = vec![json!(MAIN_PORT), json!(80), json!(MISSPELT[0])];
        selectors.extend(MAIN_NAMES.map(Value::from));
        selectors.extend(OTHER_PORTS.iter().flat_map(|(name, port, _)| [json!(name), json!(port)]));

        let resources = setup.groups.iter_mut().flatten();
        for source in resources.filter_map(|resource| resource.pointer_mut("/spec/sources")?.as_array_mut()).flatten() {
            if self.percent(if source["action"] == "deny" { 3 } else { 35 }) {
                source["ports"] = Value::from_iter((0..=self.rng.below(4)).map(|_| self.pick(&selectors)));
            }
        }

        if self.mesh.has_profile {
            for (_, port, _) in OTHER_PORTS {
                setup.calls.push(Call { service: self.pick(&BACKENDS), port: Some(port), ..self.call() });
            }
        }
    }

    fn call(&self) -> Call {
        Call {
            caller: self.pick(&CALLERS),
            service: self.pick(&[BACKENDS[0], BACKENDS[0], BACKENDS[0], BACKENDS[1], BACKENDS[1], IDLE]),
            by_name: self.mesh.has_profile || self.percent(15),
            port: None,
            method: self.pick(&["GET", "GET", "PUT"]),
            path: self.pick(&["/items", "/admin/users"]),
            jwt: self.pick(&[Jwt::Absent, Jwt::Forged, Jwt::Valid, Jwt::Valid]),
        }
    }
}
