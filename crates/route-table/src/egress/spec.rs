//! The spec of an `EgressPolicy`, and its validation.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::Value;

use super::{ANY, Mode, Policy, Rule, Selector};

/// The most items of each list, as in the CRD.
pub const LIST_MAX: usize = 100;

/// A valid spec. What its services mean depends on its namespace.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Spec {
    /// Each with its namespace, if one is written.
    services: Vec<(String, Option<String>)>,
    mode: Mode,
    allow: Vec<Rule>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct WrittenSpec {
    services: Option<Vec<String>>,
    mode: Option<Mode>,
    allow: Option<Vec<WrittenRule>>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct WrittenRule {
    domain_names: Option<Vec<String>>,
    networks: Option<Vec<String>>,
    ports: Option<Vec<i64>>,
}

impl Spec {
    /// # Errors
    /// The path of the first invalid field, and its right form.
    pub fn parse(spec: &Value) -> Result<Self, String> {
        let written = WrittenSpec::deserialize(spec).map_err(|error| format!("spec: {error}"))?;

        let services = parse_list("spec.services", written.services, |service| parse_service(&service))?;
        let rules = items("spec.allow", written.allow)?.into_iter().map(|(path, rule)| parse_rule(&path, rule));
        Ok(Self { services, mode: written.mode.unwrap_or_default(), allow: rules.collect::<Result<_, _>>()? })
    }

    /// The policy of a resource in `namespace`. In an admin namespace, `*` alone selects every namespace.
    pub fn policy(&self, namespace: &str, name: &str, is_admin: bool) -> Policy {
        let selector = |(name, written): &(String, Option<String>)| match written {
            Some(written) => Selector::new(written, name),
            None if is_admin && name == ANY => Selector::new(ANY, ANY),
            None => Selector::new(namespace, name),
        };

        let mut services = Vec::from_iter(self.services.iter().map(selector));
        if services.is_empty() {
            services.push(Selector::new(namespace, ANY));
        }
        Policy { id: format!("{namespace}/{name}"), services, mode: self.mode, allow: self.allow.clone() }
    }
}

/// The items of the list at `path`, each with its own path.
fn items<W>(path: &str, list: Option<Vec<W>>) -> Result<Vec<(String, W)>, String> {
    let list = list.unwrap_or_default();
    if list.len() > LIST_MAX {
        return Err(format!("{path}: has {} items, and the limit is {LIST_MAX}: split it", list.len()));
    }

    Ok(list.into_iter().enumerate().map(|(index, item)| (format!("{path}[{index}]"), item)).collect())
}

fn parse_list<W, T>(
    path: &str,
    list: Option<Vec<W>>,
    parse: impl Fn(W) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    let parse_item = |(path, item)| parse(item).map_err(|error| format!("{path}: {error}"));

    items(path, list)?.into_iter().map(parse_item).collect()
}

fn parse_service(written: &str) -> Result<(String, Option<String>), String> {
    let is_label = |label: &str| {
        (1..=253).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };

    let service = written.to_ascii_lowercase();
    let (name, namespace) =
        service.split_once('.').map_or((&*service, None), |(name, namespace)| (name, Some(namespace)));
    if (name == ANY || is_label(name)) && namespace.is_none_or(is_label) {
        return Ok((name.to_owned(), namespace.map(str::to_owned)));
    }
    Err(format!("{written:?} is not a service: write orders, orders.shop, *.shop or *"))
}

fn parse_rule(path: &str, written: WrittenRule) -> Result<Rule, String> {
    let parse_port = |port: i64| {
        u16::try_from(port).ok().filter(|port| *port != 0).ok_or_else(|| format!("must be from 1 to 65535, not {port}"))
    };

    let names = parse_list(&format!("{path}.domainNames"), written.domain_names, |name| name.parse())?;
    let networks = parse_list(&format!("{path}.networks"), written.networks, |network| network.parse())?;
    let ports = parse_list(&format!("{path}.ports"), written.ports, parse_port)?;
    if names.is_empty() && networks.is_empty() {
        return Err(format!("{path}: has no destination: add domainNames or networks"));
    }

    Ok(Rule::new(names, networks, BTreeSet::from_iter(ports)))
}
