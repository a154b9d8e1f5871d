//! The resources of a proxy, ready to be sent.

use std::collections::BTreeMap;

use envoy_types::pb::envoy::config::core::v3::config_source::ConfigSourceSpecifier;
use envoy_types::pb::envoy::config::core::v3::{AggregatedConfigSource, ApiVersion, ConfigSource};
use envoy_types::pb::google::protobuf::Any;
use prost::Message;

use crate::extensions::Direction;
use crate::{ProxySnapshot, clusters, endpoints, escape_hatch, extensions, listeners, routes, tls};

/// A resource kind, in send order: a resource may refer only to those that Envoy already has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Certificates, keys and roots.
    Secret,
    /// Upstream clusters (CDS).
    Cluster,
    /// Cluster endpoints (EDS).
    Endpoint,
    /// Listeners (LDS).
    Listener,
    /// HTTP routes (RDS).
    Route,
}

impl Kind {
    /// All kinds, in send order.
    pub const ALL: [Self; 5] = [Self::Secret, Self::Cluster, Self::Endpoint, Self::Listener, Self::Route];

    /// The xDS type URL.
    pub fn type_url(self) -> &'static str {
        match self {
            Self::Secret => "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret",
            Self::Cluster => "type.googleapis.com/envoy.config.cluster.v3.Cluster",
            Self::Endpoint => "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment",
            Self::Listener => "type.googleapis.com/envoy.config.listener.v3.Listener",
            Self::Route => "type.googleapis.com/envoy.config.route.v3.RouteConfiguration",
        }
    }
}

/// The ADS config source: referenced resources arrive on the same stream.
pub(crate) fn same_stream() -> ConfigSource {
    ConfigSource {
        resource_api_version: ApiVersion::V3.into(),
        config_source_specifier: Some(ConfigSourceSpecifier::Ads(AggregatedConfigSource {})),
        ..ConfigSource::default()
    }
}

/// Every resource by its kind and name.
pub type Resources = BTreeMap<Kind, BTreeMap<String, Any>>;

/// Generates all of Envoy's resources for `snapshot`, or none on error.
///
/// # Errors
/// Names the invalid proxy setting and the reason.
pub fn resources(snapshot: &ProxySnapshot) -> Result<Resources, String> {
    let (resources, problems) = applicable_resources(snapshot);
    problems.into_iter().next().map_or(Ok(resources), Err)
}

/// Generates Envoy's resources in spite of invalid settings, and describes each of those.
///
/// An invalid setting must not hold back a new deny or certificate. A listener that would lack a guard is left out.
pub fn applicable_resources(snapshot: &ProxySnapshot) -> (Resources, Vec<String>) {
    let secrets = tls::secrets(snapshot).into_iter().map(|it| (it.name.clone(), it.encode_to_vec())).collect();
    let clusters = clusters::clusters(snapshot).into_iter().map(|it| (it.name.clone(), it.encode_to_vec())).collect();
    let endpoints =
        endpoints::endpoints(snapshot).into_iter().map(|it| (it.cluster_name.clone(), it.encode_to_vec())).collect();
    let listeners =
        listeners::listeners(snapshot).into_iter().map(|it| (it.name.clone(), it.encode_to_vec())).collect();
    let routes = routes::routes(snapshot).into_iter().map(|it| (it.name.clone(), it.encode_to_vec())).collect();
    let of = |kind: Kind, written: Vec<(String, Vec<u8>)>| {
        let any = |value| Any { type_url: kind.type_url().into(), value };
        (kind, written.into_iter().map(|(name, value)| (name, any(value))).collect())
    };
    let mut resources = Resources::from([
        of(Kind::Secret, secrets),
        of(Kind::Cluster, clusters),
        of(Kind::Endpoint, endpoints),
        of(Kind::Listener, listeners),
        of(Kind::Route, routes),
    ]);

    let (closed, mut problems): (Vec<Direction>, Vec<String>) = extensions::unusable(snapshot).into_iter().unzip();
    for direction in &closed {
        for name in listeners::names(snapshot, *direction) {
            resources.entry(Kind::Listener).or_default().remove(&name);
        }
    }

    problems.extend(escape_hatch::replace(snapshot, &closed, &mut resources));
    (resources, problems)
}
