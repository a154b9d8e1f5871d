//! mTLS: the proxy's identity, its trust roots and peer verification.
//!
//! Certificates and roots are referenced by name and delivered over SDS. After a renewal, new connections use the new
//! ones and open connections continue.
//!
//! Session resumption is disabled, as between the built-in sidecars, because it would skip certificate verification.
//! Inbound listeners offer ALPN for HTTP services only. Outbound needs no ALPN setting, since Envoy adds that of its
//! HTTP version. The built-in sidecars accept any ALPN or none.

use envoy_types::pb::envoy::config::core::v3::data_source::Specifier;
use envoy_types::pb::envoy::config::core::v3::{DataSource, TransportSocket, transport_socket};
use envoy_types::pb::envoy::extensions::transport_sockets::tls::v3::common_tls_context::{
    CombinedCertificateValidationContext, ValidationContextType,
};
use envoy_types::pb::envoy::extensions::transport_sockets::tls::v3::downstream_tls_context::SessionTicketKeysType;
use envoy_types::pb::envoy::extensions::transport_sockets::tls::v3::subject_alt_name_matcher::SanType;
use envoy_types::pb::envoy::extensions::transport_sockets::tls::v3::tls_parameters::TlsProtocol;
use envoy_types::pb::envoy::extensions::transport_sockets::tls::v3::{
    CertificateValidationContext, CommonTlsContext, DownstreamTlsContext, SdsSecretConfig, Secret,
    SubjectAltNameMatcher, TlsCertificate, TlsParameters, UpstreamTlsContext, secret,
};
use envoy_types::pb::envoy::r#type::matcher::v3::StringMatcher;
use envoy_types::pb::envoy::r#type::matcher::v3::string_matcher::MatchPattern;
use envoy_types::util::pack_any;
use lictor_types::config_entry::CIPHER_SUITES;
use lictor_types::discovery_chain::ChainTarget;
use lictor_types::gateway::GatewayService;
use lictor_types::policy::{MeshTls, TlsLimits, TlsVersion, View};
use prost::{Message, Name};

use crate::resources::same_stream;
use crate::{ProxySnapshot, matchers, names, protobuf, rbac};

/// The proxy's certificate, those of the services that it is a gateway to, and the roots.
pub(crate) fn secrets(snapshot: &ProxySnapshot) -> Vec<Secret> {
    let text =
        |pem: &str| Some(DataSource { specifier: Some(Specifier::InlineString(pem.into())), ..DataSource::default() });
    let leaf = |snapshot: &ProxySnapshot| {
        let certificate = TlsCertificate {
            certificate_chain: text(&snapshot.leaf.chain_pem),
            private_key: text(&snapshot.leaf.key_pem),
            ..TlsCertificate::default()
        };
        Secret { name: names::leaf(snapshot), r#type: Some(secret::Type::TlsCertificate(certificate)) }
    };
    let roots = CertificateValidationContext {
        trusted_ca: text(&snapshot.roots_pem),
        ..CertificateValidationContext::default()
    };
    let roots = Secret { name: names::ROOTS.into(), r#type: Some(secret::Type::ValidationContext(roots)) };
    let linked = snapshot.linked.iter().map(|linked| leaf(&linked.sidecar));
    [leaf(snapshot), roots].into_iter().chain(linked).collect()
}

/// Inbound mTLS. Callers must present the certificate of an allowed service, since the mesh CA also signs agent
/// certificates.
pub(crate) fn for_callers(snapshot: &ProxySnapshot) -> TransportSocket {
    let offered: &[&str] = match snapshot.protocol().as_str() {
        "http2" | "grpc" => &["h2", "http/1.1"],
        "http" => &["http/1.1"],
        // The application's protocol is opaque, so offer no ALPN.
        _ => &[],
    };
    let callers = matchers::regex(&rbac::callers(snapshot));
    socket(DownstreamTlsContext {
        common_tls_context: Some(CommonTlsContext {
            alpn_protocols: offered.iter().map(|&protocol| protocol.into()).collect(),
            ..expecting(snapshot, mesh_tls(snapshot).incoming, MatchPattern::SafeRegex(callers))
        }),
        require_client_certificate: Some(protobuf::truth(true)),
        disable_stateful_session_resumption: true,
        session_ticket_keys_type: Some(SessionTicketKeysType::DisableStatelessSessionResumption(true)),
        ..DownstreamTlsContext::default()
    })
}

/// Outbound mTLS. The target's instances must present the certificate of exactly that service.
pub(crate) fn toward(snapshot: &ProxySnapshot, target: &ChainTarget) -> TransportSocket {
    let ChainTarget { datacenter, service, .. } = target;
    let id = format!("spiffe://{}/ns/default/dc/{datacenter}/svc/{service}", snapshot.trust_domain);
    socket(UpstreamTlsContext {
        common_tls_context: Some(expecting(snapshot, mesh_tls(snapshot).outgoing, MatchPattern::Exact(id))),
        sni: target.sni.clone(),
        max_session_keys: Some(protobuf::number(0)),
        ..UpstreamTlsContext::default()
    })
}

/// TLS to an external service, or `None` if the gateway's entry names no CA file. The files are on the gateway's host.
pub(crate) fn outside(link: &GatewayService) -> Option<TransportSocket> {
    let GatewayService { ca_file, cert_file, key_file, sni, .. } = link;
    let file = |path: &str| {
        let specifier = (!path.is_empty()).then(|| Specifier::Filename(path.into()));
        specifier.map(|it| DataSource { specifier: Some(it), ..DataSource::default() })
    };
    let own =
        TlsCertificate { certificate_chain: file(cert_file), private_key: file(key_file), ..TlsCertificate::default() };
    let expected = CertificateValidationContext {
        trusted_ca: Some(file(ca_file)?),
        // Otherwise any certificate from that CA is accepted, which is also Consul's behavior when no SNI is set.
        match_typed_subject_alt_names: Some(named(SanType::Dns, MatchPattern::Exact(sni.clone())))
            .into_iter()
            .filter(|_| !sni.is_empty())
            .collect(),
        ..CertificateValidationContext::default()
    };
    Some(socket(UpstreamTlsContext {
        common_tls_context: Some(CommonTlsContext {
            tls_certificates: Some(own).into_iter().filter(|_| !cert_file.is_empty()).collect(),
            validation_context_type: Some(ValidationContextType::ValidationContext(expected)),
            ..CommonTlsContext::default()
        }),
        sni: sni.clone(),
        ..UpstreamTlsContext::default()
    }))
}

/// A case-insensitive SAN matcher, like service and host names. A regular expression sets that itself: Envoy rejects
/// `ignore_case` with one.
fn named(san_type: SanType, name: MatchPattern) -> SubjectAltNameMatcher {
    let ignore_case = !matches!(name, MatchPattern::SafeRegex(_));
    SubjectAltNameMatcher {
        san_type: san_type.into(),
        matcher: Some(StringMatcher { ignore_case, ..matchers::text(name) }),
        ..SubjectAltNameMatcher::default()
    }
}

fn mesh_tls(snapshot: &ProxySnapshot) -> MeshTls {
    MeshTls::from_opaque(&snapshot.mesh_tls).unwrap_or_else(|_| MeshTls::closed())
}

/// The TLS parameters for one direction of the `mesh` entry.
fn versions(limits: &TlsLimits) -> TlsParameters {
    let configured = |version: &TlsVersion| {
        TlsProtocol::from_str_name(version.as_str()).filter(|version| *version != TlsProtocol::TlsAuto)
    };
    // Envoy's default outbound maximum is TLS 1.2, but the built-in sidecars require 1.3.
    let most = configured(&limits.max_version).unwrap_or(TlsProtocol::TlSv13);
    let least = configured(&limits.min_version).unwrap_or_else(|| TlsProtocol::TlSv12.min(most));
    let suites = limits.cipher_suites.iter().filter_map(|suite| CIPHER_SUITES.iter().find(|(name, _)| name == suite));

    TlsParameters {
        tls_minimum_protocol_version: least.into(),
        tls_maximum_protocol_version: most.into(),
        cipher_suites: suites.map(|(_, name)| (*name).to_owned()).collect(),
        ..TlsParameters::default()
    }
}

/// A TLS context that presents the leaf and requires a mesh certificate matching `id`.
fn expecting(snapshot: &ProxySnapshot, limits: Option<TlsLimits>, id: MatchPattern) -> CommonTlsContext {
    let secret = |name: String| SdsSecretConfig { name, sds_config: Some(same_stream()) };
    let expected = CertificateValidationContext {
        match_typed_subject_alt_names: vec![named(SanType::Uri, id)],
        ..CertificateValidationContext::default()
    };
    CommonTlsContext {
        tls_params: Some(versions(&limits.unwrap_or_default())),
        tls_certificate_sds_secret_configs: vec![secret(names::leaf(snapshot))],
        validation_context_type: Some(ValidationContextType::CombinedValidationContext(
            CombinedCertificateValidationContext {
                default_validation_context: Some(expected),
                validation_context_sds_secret_config: Some(secret(names::ROOTS.into())),
                ..CombinedCertificateValidationContext::default()
            },
        )),
        ..CommonTlsContext::default()
    }
}

fn socket<T: Name + Message>(context: T) -> TransportSocket {
    TransportSocket {
        name: "envoy.transport_sockets.tls".into(),
        config_type: Some(transport_socket::ConfigType::TypedConfig(pack_any(context))),
    }
}

#[cfg(test)]
mod tests {
    use regex::Regex;
    use serde_json::json;

    use super::*;
    use crate::testing::{TRUST_DOMAIN, settings, snapshot, target, terminating};

    fn opened<T: Name + Message + Default>(socket: TransportSocket) -> T {
        let Some(transport_socket::ConfigType::TypedConfig(context)) = socket.config_type else { panic!("no context") };
        assert_eq!(context.type_url, T::type_url());
        T::decode(&*context.value).unwrap()
    }

    /// Returns the required SPIFFE ID, and checks that the leaf and roots come from SDS.
    fn expected(context: &CommonTlsContext) -> MatchPattern {
        assert_eq!(context.tls_certificate_sds_secret_configs[0].name, names::leaf(&snapshot()));
        let Some(ValidationContextType::CombinedValidationContext(both)) = &context.validation_context_type else {
            panic!("not both an id and roots")
        };
        assert_eq!(both.validation_context_sds_secret_config.as_ref().unwrap().name, names::ROOTS);
        let ids = &both.default_validation_context.as_ref().unwrap().match_typed_subject_alt_names;
        assert_eq!((ids.len(), ids[0].san_type()), (1, SanType::Uri));
        let StringMatcher { ignore_case, match_pattern } = ids[0].matcher.clone().unwrap();
        let pattern = match_pattern.unwrap();
        // Service names are case-insensitive. Envoy rejects `ignore_case` with a regular expression.
        assert_eq!(ignore_case, !matches!(pattern, MatchPattern::SafeRegex(_)));
        pattern
    }

    #[test]
    fn outbound_verifies_exact_service_id() {
        let context: UpstreamTlsContext = opened(toward(&snapshot(), &target("api", "dc2")));
        let common = context.common_tls_context.unwrap();
        let id = format!("spiffe://{TRUST_DOMAIN}/ns/default/dc/dc2/svc/api");
        assert_eq!(expected(&common), MatchPattern::Exact(id));
        assert_eq!(context.sni, format!("api.default.dc2.internal.{TRUST_DOMAIN}"));
        // The built-in sidecars require TLS 1.3.
        assert_eq!(common.tls_params.unwrap().tls_maximum_protocol_version(), TlsProtocol::TlSv13);
    }

    #[test]
    fn mesh_entry_sets_tls_parameters_per_direction() {
        let outgoing = json!({"TLSMaxVersion": "TLSv1_1", "CipherSuites": ["TLS_RSA_WITH_AES_128_CBC_SHA"]});
        let incoming = json!({"TLSMinVersion": "TLSv1_3", "TLSMaxVersion": "TLS_AUTO"});
        let mesh_tls = settings(&json!({"Incoming": incoming, "Outgoing": outgoing}));
        let snapshot = ProxySnapshot { mesh_tls, ..snapshot() };
        let inward: DownstreamTlsContext = opened(for_callers(&snapshot));
        let outward: UpstreamTlsContext = opened(toward(&snapshot, &target("api", "dc1")));
        for (configured, least, most, suites) in [
            (inward.common_tls_context, TlsProtocol::TlSv13, TlsProtocol::TlSv13, &[][..]),
            (outward.common_tls_context, TlsProtocol::TlSv11, TlsProtocol::TlSv11, &["AES128-SHA"]),
        ] {
            let configured = configured.unwrap().tls_params.unwrap();
            let versions = (configured.tls_minimum_protocol_version(), configured.tls_maximum_protocol_version());
            assert_eq!(
                (versions, &configured.cipher_suites[..]),
                ((least, most), &suites.iter().map(|it| (*it).to_owned()).collect::<Vec<_>>()[..])
            );
        }
    }

    #[test]
    fn external_service_is_verified_by_ca_file_and_sni() {
        let mut snapshot = terminating(&[("shop", "http", "shop.example.com")]);
        let link = &mut snapshot.linked[0].link;
        assert_eq!(outside(link), None);
        link.ca_file = "/etc/ca.pem".into();
        link.sni = "shop.example.com".into();
        let context = |link: &GatewayService| -> UpstreamTlsContext { opened(outside(link).unwrap()) };
        let tls = context(link);
        let common = tls.common_tls_context.unwrap();
        assert_eq!((tls.sni.as_str(), common.tls_certificates.len()), ("shop.example.com", 0));
        let Some(ValidationContextType::ValidationContext(expected)) = common.validation_context_type else {
            panic!("no peer identity is expected")
        };
        assert_eq!(expected.trusted_ca.unwrap().specifier, Some(Specifier::Filename("/etc/ca.pem".into())));
        let name = named(SanType::Dns, MatchPattern::Exact("shop.example.com".into()));
        assert_eq!(expected.match_typed_subject_alt_names, [name]);
        (link.cert_file, link.key_file) = ("/etc/cert.pem".into(), "/etc/key.pem".into());
        assert_eq!(context(link).common_tls_context.unwrap().tls_certificates.len(), 1);
    }

    #[test]
    fn terminating_gateway_gets_leaf_per_linked_service() {
        let secrets = secrets(&terminating(&[("mail", "tcp", "10.9.0.1"), ("shop", "http", "10.9.0.2")]));
        let names: Vec<&str> = secrets.iter().map(|secret| secret.name.as_str()).collect();
        assert_eq!(names, ["leaf~exit", names::ROOTS, "leaf~mail", "leaf~shop"]);
    }

    #[test]
    fn inbound_requires_service_certificate() {
        let context: DownstreamTlsContext = opened(for_callers(&ProxySnapshot { default_allow: true, ..snapshot() }));
        assert_eq!(context.require_client_certificate, Some(protobuf::truth(true)));
        let MatchPattern::SafeRegex(id) = expected(&context.common_tls_context.unwrap()) else { panic!("no pattern") };
        // Envoy matches the whole text.
        let id = Regex::new(&format!("^(?:{})$", id.regex)).unwrap();
        for (path, is_service) in [
            ("/ns/default/dc/dc1/svc/web", true),
            ("/ap/default/ns/default/dc/dc1/svc/web", true),
            ("/agent/client/dc/dc1/id/node-1", false),
            ("/agent/server/dc/dc1", false),
            ("/ns/default/dc/dc1/svc/web/more", false),
            ("", false),
        ] {
            assert_eq!(id.is_match(&format!("spiffe://{TRUST_DOMAIN}{path}")), is_service, "{path}");
        }
    }

    #[test]
    fn alpn_follows_service_protocol() {
        for (protocol, offered) in
            [("tcp", &[][..]), ("http", &["http/1.1"]), ("http2", &["h2", "http/1.1"]), ("GRPC", &["h2", "http/1.1"])]
        {
            let mut snapshot = snapshot();
            snapshot.proxy.proxy.config = settings(&json!({"protocol": protocol}));
            let context: DownstreamTlsContext = opened(for_callers(&snapshot));
            assert_eq!(context.common_tls_context.unwrap().alpn_protocols, offered, "{protocol}");
        }
    }

    #[test]
    fn renewal_changes_only_secret() {
        let (before, mut renewed) = (snapshot(), snapshot());
        renewed.leaf.chain_pem = "another leaf".into();
        assert_ne!(secrets(&before), secrets(&renewed));
        assert_eq!(for_callers(&before), for_callers(&renewed));
        assert_eq!(toward(&before, &target("api", "dc1")), toward(&renewed, &target("api", "dc1")));
    }
}
