//! Turns the short names of a spec into mesh names, for a datacenter with `inject.naming: Namespaced`. Pure.
//!
//! It runs before translation, which then sees a spec without `namespace` fields. All services of one namespace are the
//! name `NAMESPACE_*`, which [`super::wildcards`] expands.

use lictor_crds::policy::{Fields, Handling, Kind, NO_NAMESPACE, Shape};
use lictor_types::intention::WILDCARD;
use lictor_types::intention_rule::is_reserved_name;
use lictor_types::namespace_wildcard::NAMESPACE_META;
use lictor_types::namespaced::{dotted, join};
use serde_json::{Map, Value};

use super::resource::{Problem, SERVICE_NAMESPACE};

const NAMESPACE: &str = "namespace";

/// The resource in which names are written.
pub(super) struct Scope<'a> {
    pub kind: Kind,
    pub namespace: &'a str,
    pub name: &'a str,
    /// The value of [`SERVICE_NAMESPACE`].
    pub service_namespace: Option<&'a str>,
    pub is_admin: bool,
}

impl Scope<'_> {
    /// Rewrites `spec`. Returns what replaces `metadata.name`, and the first mistake. A name with a mistake counts as one
    /// of the resource's namespace, so that an invalid resource still has a target.
    pub(super) fn qualify(&self, spec: &mut Value) -> (String, Result<(), Problem>) {
        let mut problems = Vec::new();
        let annotation = format!("metadata.annotations[{SERVICE_NAMESPACE}]");
        let name = match self.kind {
            Kind::ServiceDefaults
            | Kind::ServiceResolver
            | Kind::ServiceSplitter
            | Kind::ServiceRouter
            | Kind::IngressGateway
            | Kind::TerminatingGateway => {
                let name = self.mesh_name(self.name, self.service_namespace.unwrap_or_default());
                self.or_own(name, self.name, &annotation, &mut problems)
            }
            _ => {
                let misplaced = format!("{annotation}: has no meaning for a {}; remove it", self.kind.name());
                problems.extend(self.service_namespace.map(|_| Problem::invalid(misplaced)));
                self.name.to_owned()
            }
        };
        match self.kind {
            Kind::Registration => self.registration(spec, &mut problems),
            Kind::AclToken => self.identities(spec, &mut problems),
            kind => self.walk(spec, Shape::Object(kind.fields()), "spec", &mut problems),
        }
        (name, problems.into_iter().next().map_or(Ok(()), Err))
    }

    /// Skips values of the wrong type, which translation reports.
    fn walk(&self, value: &mut Value, shape: Shape, path: &str, problems: &mut Vec<Problem>) {
        match (shape, value) {
            (Shape::Object(fields), Value::Object(object)) => {
                if let Some(key) = name_key(fields) {
                    self.reference(object, key, path, problems);
                }
                for field in fields {
                    if let Some(value) = object.get_mut(field.name) {
                        self.walk(value, field.shape, &format!("{path}.{}", field.name), problems);
                    }
                }
            }
            (Shape::List(item), Value::Array(items)) => {
                for (at, value) in items.iter_mut().enumerate() {
                    self.walk(value, *item, &format!("{path}[{at}]"), problems);
                }
            }
            (Shape::Map(item), Value::Object(entries)) => {
                for (key, value) in entries {
                    self.walk(value, *item, &format!("{path}[{key}]"), problems);
                }
            }
            _ => {}
        }
    }

    /// Joins the fields `namespace` and `key` of a source or target.
    fn reference(&self, object: &mut Map<String, Value>, key: &str, path: &str, problems: &mut Vec<Problem>) {
        let (Some(name), Some(namespace)) = (string(object, key), string(object, NAMESPACE)) else { return };
        object.remove(NAMESPACE);
        let is_remote = string(object, "peer").is_some_and(|peer| !peer.is_empty());
        let name = match (name.as_str(), namespace.as_str()) {
            // A peer may name its services in any manner.
            _ if is_remote && name.contains(['_', '.']) => return,
            ("", "") => return,
            // A target defaults to the resource's service.
            ("", _) if key == "service" => self.short_name(),
            ("", _) => return problems.push(Problem::invalid(format!("{path}.name: required with a namespace"))),
            (name, _) => name,
        };
        let mesh_name = self.or_own(self.mesh_name(name, &namespace), name, path, problems);
        object.insert(key.to_owned(), mesh_name.into());
    }

    /// A Registration is cluster-scoped, so its service has a namespace only if it names one.
    fn registration(&self, spec: &mut Value, problems: &mut Vec<Problem>) {
        let Some(service) = spec.get_mut("service").and_then(Value::as_object_mut) else { return };
        let short = string(service, "name").unwrap_or_default();
        let namespace = string(service, NAMESPACE).unwrap_or_default();
        if namespace.is_empty() {
            return;
        }
        self.reference(service, "name", "spec.service", problems);
        if namespace != NO_NAMESPACE
            && let Value::Object(meta) = service.entry("meta").or_insert_with(|| Map::new().into())
        {
            meta.insert(NAMESPACE_META.to_owned(), namespace.as_str().into());
        }
        let name = service.get("name").cloned().unwrap_or_default();
        let is_id_defaulted = string(service, "id").is_some_and(|id| id.is_empty());
        let Some(check) = spec.get_mut("check").and_then(Value::as_object_mut) else { return };
        if string(check, NAMESPACE) == Some(namespace) {
            check.remove(NAMESPACE);
        }
        for key in ["serviceName"].into_iter().chain(is_id_defaulted.then_some("serviceId")) {
            if let Some(value) = check.get_mut(key).filter(|value| **value == short) {
                *value = name.clone();
            }
        }
    }

    /// A list of strings has no field for the namespace, so it follows a dot.
    fn identities(&self, spec: &mut Value, problems: &mut Vec<Problem>) {
        let identities = spec.get_mut("serviceIdentities").and_then(Value::as_array_mut);
        for (at, identity) in identities.into_iter().flatten().enumerate() {
            let Some(written) = identity.as_str() else { continue };
            let (name, namespace) = written.split_once('.').unwrap_or((written, ""));
            let path = format!("spec.serviceIdentities[{at}]");
            *identity = self.or_own(self.mesh_name(name, namespace), name, &path, problems).into();
        }
    }

    /// `metadata.name` without the namespace that may follow its dot.
    fn short_name(&self) -> &str {
        match self.name.split_once('.') {
            Some((short, _)) if self.service_namespace != Some(NO_NAMESPACE) => short,
            _ => self.name,
        }
    }

    /// `name` is a short name or `NAME.NAMESPACE`. `namespace` is empty if none was written.
    fn mesh_name(&self, name: &str, namespace: &str) -> Result<String, String> {
        let (name, namespace) = separate(name, namespace)?;

        let is_label = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        match (name, namespace) {
            (WILDCARD, WILDCARD) => Ok(WILDCARD.to_owned()),
            (WILDCARD, "") if self.is_admin => Ok(WILDCARD.to_owned()),
            (_, WILDCARD) => Err("the namespace \"*\" needs the name \"*\": list each namespace instead".to_owned()),
            (WILDCARD, NO_NAMESPACE) => {
                Err("\"*\" cannot select the services without a namespace: list them, or set namespace: \"*\""
                    .to_owned())
            }
            (WILDCARD, _) if self.kind != Kind::ServiceIntentions => {
                Err("only intentions can name all services of one namespace: list the services".to_owned())
            }
            _ if name != WILDCARD && name.contains('*') => Err(format!("\"*\" must stand alone, unlike in {name:?}")),
            (_, NO_NAMESPACE) => Ok(name.to_owned()),
            _ if !namespace.bytes().all(is_label) => {
                Err(format!("{namespace:?} is neither the name of a namespace nor {NO_NAMESPACE:?}"))
            }
            _ if name.contains(['_', '.']) => Err(format!(
                "{name:?} is not a short name: write NAME or NAME.NAMESPACE, with the namespace {NO_NAMESPACE:?} for a \
                 service outside Kubernetes"
            )),
            (_, "") => Ok(join(self.namespace, name)),
            _ => Ok(join(namespace, name)),
        }
    }

    fn or_own(&self, result: Result<String, String>, name: &str, path: &str, problems: &mut Vec<Problem>) -> String {
        result.unwrap_or_else(|problem| {
            problems.push(Problem::invalid(format!("{path}: {problem}")));
            join(self.namespace, name)
        })
    }
}

/// A mesh name as Events, warnings and conditions print it.
pub(super) fn shown(mesh_name: &str, is_namespaced: bool) -> String {
    if is_namespaced { dotted(mesh_name) } else { mesh_name.to_owned() }
}

/// Moves the namespace of `NAME.NAMESPACE` out of the name. Returns the name and the namespace.
fn separate<'a>(name: &'a str, namespace: &'a str) -> Result<(&'a str, &'a str), String> {
    match name.split_once('.') {
        // The name of a service outside Kubernetes may have dots, and the source of audit mode is no service.
        _ if namespace == NO_NAMESPACE || is_reserved_name(name) => Ok((name, namespace)),
        None | Some(("", _) | (_, "")) => Ok((name, namespace)),
        Some((short, suffix)) if namespace.is_empty() || namespace == suffix => Ok((short, suffix)),
        Some((_, suffix)) => {
            Err(format!("{name:?} is in the namespace {suffix:?}, not in {namespace:?}: write only one of the two"))
        }
    }
}

/// The field that names a service, if an object with these fields can name one of another namespace.
fn name_key(fields: Fields) -> Option<&'static str> {
    fields.iter().find(|field| field.name == NAMESPACE && field.handling == Handling::Tenancy)?;
    fields.iter().map(|field| field.name).find(|name| matches!(*name, "name" | "service"))
}

/// A field's string, which is empty if the field is absent. `None` for another type.
fn string(object: &Map<String, Value>, key: &str) -> Option<String> {
    match object.get(key) {
        None | Some(Value::Null) => Some(String::new()),
        Some(value) => value.as_str().map(str::to_owned),
    }
}
