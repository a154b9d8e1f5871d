//! The views of `mesh` and `exported-services`.

use super::{EscapedSlashesAction, TlsVersion, UnderscoresAction, Verbatim};

views! {
    pub struct Mesh {
        pub transparent_proxy: MeshTransparentProxy,
        #[serde(rename = "AllowEnablingPermissiveMutualTLS")]
        pub allow_enabling_permissive_mutual_tls: bool,
        pub validate_clusters: bool,
        #[serde(rename = "TLS")]
        pub tls: Verbatim<MeshTls>,
        #[serde(rename = "HTTP")]
        pub http: Verbatim<MeshHttp>,
        pub peering: Option<MeshPeering>,
    }

    pub struct MeshTransparentProxy {
        pub mesh_destinations_only: bool,
    }

    pub struct MeshTls {
        pub incoming: Option<TlsLimits>,
        pub outgoing: Option<TlsLimits>,
    }

    /// The TLS settings of one direction.
    pub struct TlsLimits {
        #[serde(rename = "TLSMinVersion")]
        pub min_version: TlsVersion,
        #[serde(rename = "TLSMaxVersion")]
        pub max_version: TlsVersion,
        /// Empty allows all.
        pub cipher_suites: Vec<String>,
    }

    pub struct MeshHttp {
        pub sanitize_x_forwarded_client_cert: bool,
        pub incoming: Option<MeshIncomingHttp>,
    }

    pub struct MeshIncomingHttp {
        pub request_normalization: Option<RequestNormalization>,
    }

    pub struct RequestNormalization {
        pub insecure_disable_path_normalization: bool,
        pub merge_slashes: bool,
        pub path_with_escaped_slashes_action: EscapedSlashesAction,
        pub headers_with_underscores_action: UnderscoresAction,
    }

    pub struct MeshPeering {
        pub peer_through_mesh_gateways: bool,
    }

    pub struct ExportedServices {
        pub services: Vec<Verbatim<Export>>,
    }

    pub struct Export {
        /// A service, or `*`.
        pub name: String,
        pub consumers: Vec<Verbatim<Consumer>>,
    }

    pub struct Consumer {
        pub peer: String,
        pub sameness_group: String,
    }
}

impl Mesh {
    /// The strictest settings, which stand in for an entry that cannot be decoded.
    pub fn closed() -> Self {
        Self {
            transparent_proxy: MeshTransparentProxy { mesh_destinations_only: true },
            tls: Verbatim::with(|tls| *tls = MeshTls::closed()),
            http: Verbatim::with(|http| *http = MeshHttp::closed()),
            ..Self::default()
        }
    }
}

impl MeshTls {
    /// See [`Mesh::closed`].
    pub fn closed() -> Self {
        let limits = TlsLimits { min_version: TlsVersion::V1_3, ..TlsLimits::default() };

        Self { incoming: Some(limits.clone()), outgoing: Some(limits) }
    }
}

impl MeshHttp {
    /// See [`Mesh::closed`].
    pub fn closed() -> Self {
        let normalization = RequestNormalization {
            insecure_disable_path_normalization: false,
            merge_slashes: true,
            path_with_escaped_slashes_action: EscapedSlashesAction::Reject,
            headers_with_underscores_action: UnderscoresAction::Reject,
        };
        let incoming = MeshIncomingHttp { request_normalization: Some(normalization) };

        Self { sanitize_x_forwarded_client_cert: true, incoming: Some(incoming) }
    }

    pub fn normalization(&self) -> Option<&RequestNormalization> {
        self.incoming.as_ref()?.request_normalization.as_ref()
    }
}

impl Export {
    /// The peers that import it.
    pub fn peers(&self) -> impl Iterator<Item = &str> {
        self.consumers.iter().map(|consumer| consumer.peer.as_str()).filter(|peer| !peer.is_empty())
    }
}
