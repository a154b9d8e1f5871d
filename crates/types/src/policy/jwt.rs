//! The view of `jwt-provider`.

use super::{Integer, SignedDuration, Verbatim};

views! {
    pub struct JwtProvider {
        #[serde(rename = "JSONWebKeySet")]
        pub key_set: Verbatim<KeySetSource>,
        pub issuer: String,
        pub audiences: Vec<String>,
        pub locations: Vec<JwtLocation>,
        pub forwarding: Option<JwtForwarding>,
        pub clock_skew_seconds: Option<Integer>,
        pub cache_config: JwtCacheConfig,
    }

    pub struct KeySetSource {
        pub local: LocalKeySet,
        pub remote: RemoteKeySet,
    }

    pub struct LocalKeySet {
        /// In base64.
        #[serde(rename = "JWKS")]
        pub jwks: String,
        pub filename: String,
    }

    pub struct RemoteKeySet {
        #[serde(rename = "URI")]
        pub uri: String,
        pub request_timeout_ms: Integer,
        pub cache_duration: SignedDuration,
        pub fetch_asynchronously: bool,
        pub retry_policy: KeySetRetries,
        #[serde(rename = "JWKSCluster")]
        pub cluster: KeySetCluster,
    }

    pub struct KeySetRetries {
        pub num_retries: Integer,
        pub retry_policy_back_off: KeySetBackoff,
    }

    pub struct KeySetBackoff {
        pub base_interval: SignedDuration,
        pub max_interval: SignedDuration,
    }

    pub struct KeySetCluster {
        pub discovery_type: String,
        #[serde(rename = "TLSCertificates")]
        pub trust: KeySetTrust,
        pub connect_timeout: SignedDuration,
    }

    pub struct KeySetTrust {
        pub ca_certificate_provider_instance: Option<CertificateProvider>,
        #[serde(rename = "TrustedCA")]
        pub trusted_ca: TrustedCa,
    }

    pub struct CertificateProvider {
        pub instance_name: String,
        pub certificate_name: String,
    }

    pub struct TrustedCa {
        pub filename: String,
        pub environment_variable: String,
        pub inline_string: String,
        /// In base64.
        pub inline_bytes: String,
    }

    /// Where a request has its token. Exactly one field is set.
    pub struct JwtLocation {
        pub header: Option<JwtHeader>,
        pub query_param: Option<JwtParameter>,
        pub cookie: Option<JwtParameter>,
    }

    pub struct JwtHeader {
        pub name: String,
        pub value_prefix: String,
        pub forward: bool,
    }

    pub struct JwtParameter {
        pub name: String,
    }

    pub struct JwtForwarding {
        pub header_name: String,
        pub pad_forward_payload_header: bool,
    }

    pub struct JwtCacheConfig {
        pub size: Integer,
    }
}
