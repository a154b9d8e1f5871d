//! Decodes an object, and says under which keys the model indexes it.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::spec::gateway::{ClassConfigSpec, ClassSpec, GatewaySpec, ListenerSetSpec, ParametersSpec};
use crate::spec::policy::{
    AuthSpec, GatewayPolicySpec, GrantSpec, RetryFilterSpec, TimeoutFilterSpec, TlsPolicySpec, TrafficPolicySpec,
};
use crate::spec::route::RouteSpec;
use crate::spec::service::{MeshServiceSpec, ServiceSpec};
use crate::tls::Material;
use crate::{Kind, ObjectKey};

/// The fields that say whose object it is. An object whose other fields are invalid keeps them, and so gets a status.
const IDENTIFYING_FIELDS: [&str; 6] =
    ["controllerName", "gatewayClassName", "parentRef", "parentRefs", "targetRef", "targetRefs"];

/// What translation reads of an object. A change of anything else, such as the status, recomputes nothing.
#[derive(PartialEq)]
pub(crate) struct Object {
    pub(crate) meta: Meta,
    pub(crate) spec: Spec,
}

#[derive(PartialEq)]
pub(crate) struct Meta {
    pub(crate) key: ObjectKey,
    pub(crate) uid: String,
    /// The creation time in Unix seconds.
    pub(crate) created: i64,
    /// Empty unless the object is a Gateway.
    pub(crate) annotations: BTreeMap<String, String>,
    /// Why the spec does not decode, beginning with the field.
    pub(crate) error: Option<String>,
}

/// A type that a [`Spec`] may hold.
pub(crate) trait Resource {
    fn of(spec: &Spec) -> Option<&Self>;
}

macro_rules! specs {
    ($($variant:ident($type:ty)),* $(,)?) => {
        #[derive(PartialEq)]
        pub(crate) enum Spec {
            $($variant(Box<$type>)),*
        }

        $(impl Resource for $type {
            fn of(spec: &Spec) -> Option<&Self> {
                if let Spec::$variant(spec) = spec { Some(spec) } else { None }
            }
        })*
    };
}

specs! {
    Class(ClassSpec),
    Gateway(GatewaySpec),
    ListenerSet(ListenerSetSpec),
    Route(RouteSpec),
    Grant(GrantSpec),
    TlsPolicy(TlsPolicySpec),
    Parameters(ParametersSpec),
    TrafficPolicy(TrafficPolicySpec),
    ClassConfig(ClassConfigSpec),
    MeshService(MeshServiceSpec),
    RetryFilter(RetryFilterSpec),
    TimeoutFilter(TimeoutFilterSpec),
    AuthFilter(AuthSpec),
    GatewayPolicy(GatewayPolicySpec),
    Service(ServiceSpec),
    Material(Material),
}

/// The key of an object in JSON.
pub(crate) fn key_of(kind: Kind, object: &Value) -> ObjectKey {
    let field = |name: &str| object["metadata"][name].as_str().unwrap_or("");
    ObjectKey::new(kind, field("namespace"), field("name"))
}

/// The index key of the ReferenceGrants in the namespace `to` that mention the namespace `from`.
pub(crate) fn grant_key(from: &str, to: &str) -> ObjectKey {
    ObjectKey::new(Kind::ReferenceGrant, to, from)
}

/// The index key of all ReferenceGrants that mention the namespace `from`.
pub(crate) fn grants_for(from: &str) -> ObjectKey {
    grant_key(from, "")
}

impl Object {
    /// Decodes an object. `previous` is its last version.
    pub(crate) fn decode(kind: Kind, object: &Value, previous: Option<&Self>) -> Self {
        let metadata = &object["metadata"];
        let uid = metadata["uid"].as_str().unwrap_or("").to_owned();
        let (json, mut error) = (&object["spec"], None);
        let spec = match kind {
            Kind::GatewayClass => Spec::Class(decode(json, &mut error)),
            Kind::Gateway => Spec::Gateway(decode(json, &mut error)),
            Kind::ListenerSet => Spec::ListenerSet(listener_set(json, &mut error)),
            Kind::GrpcRoute | Kind::HttpRoute | Kind::TlsRoute | Kind::TcpRoute => {
                Spec::Route(decode(json, &mut error))
            }
            Kind::ReferenceGrant => Spec::Grant(decode(json, &mut error)),
            Kind::BackendTlsPolicy => Spec::TlsPolicy(decode(json, &mut error)),
            Kind::GatewayParameters => Spec::Parameters(decode(json, &mut error)),
            Kind::GatewayTrafficPolicy => Spec::TrafficPolicy(decode(json, &mut error)),
            Kind::GatewayClassConfig => Spec::ClassConfig(decode(json, &mut error)),
            Kind::MeshService => Spec::MeshService(decode(json, &mut error)),
            Kind::RouteRetryFilter => Spec::RetryFilter(decode(json, &mut error)),
            Kind::RouteTimeoutFilter => Spec::TimeoutFilter(decode(json, &mut error)),
            Kind::RouteAuthFilter => Spec::AuthFilter(decode(json, &mut error)),
            Kind::GatewayPolicy => Spec::GatewayPolicy(decode(json, &mut error)),
            Kind::Service => Spec::Service(decode(json, &mut error)),
            Kind::Secret | Kind::ConfigMap => {
                let previous = previous.filter(|it| it.meta.uid == uid).and_then(|it| Material::of(&it.spec));
                Spec::Material(Box::new(Material::read(kind, &object["data"], previous)))
            }
        };
        let created = metadata["creationTimestamp"].as_str().and_then(|time| time.parse::<jiff::Timestamp>().ok());
        let annotations = match kind {
            Kind::Gateway => Deserialize::deserialize(&metadata["annotations"]).unwrap_or_default(),
            _ => BTreeMap::new(),
        };
        let created = created.map_or(0, jiff::Timestamp::as_second);
        Self { meta: Meta { key: key_of(kind, object), uid, created, annotations, error }, spec }
    }

    /// The objects that find this one through the index: its parent or targets, or the key of a grant.
    pub(crate) fn targets(&self) -> Vec<ObjectKey> {
        let namespace = &self.meta.key.namespace;
        match &self.spec {
            Spec::ListenerSet(spec) => spec.parent_ref.key(Kind::Gateway, namespace).into_iter().collect(),
            Spec::Grant(spec) => spec
                .from
                .iter()
                .flat_map(|it| [grant_key(&it.namespace, namespace), grants_for(&it.namespace)])
                .collect(),
            Spec::TlsPolicy(spec) => {
                spec.target_refs.iter().filter_map(|it| it.local_key(Kind::Service, namespace)).collect()
            }
            Spec::TrafficPolicy(spec) => {
                spec.target_refs.iter().filter_map(|it| it.local_key(Kind::Gateway, namespace)).collect()
            }
            Spec::GatewayPolicy(spec) => spec.gateway(namespace).into_iter().collect(),
            _ => Vec::new(),
        }
    }
}

/// A ListenerSet that does not decode retains the names of its listeners, which no other listener may serve.
fn listener_set(spec: &Value, error: &mut Option<String>) -> Box<ListenerSetSpec> {
    let mut set: Box<ListenerSetSpec> = decode(spec, error);
    if error.is_some() {
        let named = |it: &Value| json!({ "name": it["name"], "hostname": it["hostname"], "port": it["port"] });
        let listeners = spec["listeners"].as_array().into_iter().flatten();
        set.listeners = listeners.filter_map(|it| serde_json::from_value(named(it)).ok()).collect();
    }
    set
}

fn decode<T: DeserializeOwned + Default>(spec: &Value, error: &mut Option<String>) -> Box<T> {
    if spec.is_null() {
        return Box::default();
    }
    serde_path_to_error::deserialize(spec).unwrap_or_else(|cause| {
        *error = Some(format!("spec.{}: {}", cause.path(), cause.inner()));
        let field = |name: &&str| Some(((*name).to_owned(), spec.get(*name)?.clone()));
        let identifying: Map<_, _> = IDENTIFYING_FIELDS.iter().filter_map(field).collect();
        // If even those are invalid, the object belongs to no Gateway.
        serde_json::from_value(identifying.into()).unwrap_or_default()
    })
}
