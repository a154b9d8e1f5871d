//! The fields of `Mesh`, `ExportedServices` and `JWTProvider`.

use super::field::Shape::{List, Object};
use super::field::{
    CIPHER_SUITES, Fields, NAMESPACE, PARTITION, SAMENESS_GROUP, TLS_MAX_VERSION, TLS_MIN_VERSION, boolean, duration,
    field, integer, object, text, texts,
};

pub(super) const MESH: Fields = &[
    object(
        "transparentProxy",
        &[boolean("meshDestinationsOnly", "Closes connections to destinations outside the mesh.")],
        "Settings of transparent mode.",
    ),
    boolean(
        "allowEnablingPermissiveMutualTLS",
        "Allows setting `mutualTLSMode: permissive`. An explicit `false` also forbids the annotation `lictor.dev/mtls`.",
    ),
    boolean("validateClusters", "In Consul, makes Envoy reject routes to unknown clusters. It has no effect here."),
    object(
        "tls",
        &[object("incoming", TLS, "For inbound connections."), object("outgoing", TLS, "For outbound connections.")],
        "TLS between proxies. Sidecars always use TLS 1.3.",
    ),
    object(
        "http",
        &[
            boolean("sanitizeXForwardedClientCert", "Omits the header `x-forwarded-client-cert`."),
            object(
                "incoming",
                &[object("requestNormalization", NORMALIZATION, "Applied before intentions are checked.")],
                "For inbound requests.",
            ),
        ],
        "HTTP settings of all proxies.",
    ),
    object(
        "peering",
        &[boolean(
            "peerThroughMeshGateways",
            "Peers reach the servers through the mesh gateway. The default with `gateways.mesh`.",
        )],
        "Cluster peering.",
    ),
];

pub(super) const EXPORTED_SERVICES: Fields = &[field(
    "services",
    List(&Object(&[
        text("name", "The service, or `*` for all."),
        NAMESPACE,
        field("consumers", List(&Object(&[text("peer", "A cluster peer."), PARTITION, SAMENESS_GROUP])), "Importers."),
    ])),
    "The exported services.",
)];

pub(super) const PEERING: Fields =
    &[object("peer", &[object("secret", PEERING_SECRET, "The Secret with the token.").required()], "The peer.")
        .required()];

const PEERING_SECRET: Fields = &[
    text("name", "Its name, in this resource's namespace.").required(),
    text("key", "The key of the token.").required(),
    field("backend", super::Shape::OneOf(&["kubernetes"]), "Where it is stored."),
];

pub(super) const JWT_PROVIDER: Fields = &[
    object(
        "jsonWebKeySet",
        &[
            object(
                "local",
                &[text("jwks", "The key set, in base64."), text("filename", "A file with the key set.")],
                "A fixed key set.",
            ),
            object("remote", REMOTE_KEYS, "A key set to download."),
        ],
        "The keys that sign the JWTs.",
    ),
    text("issuer", "Required value of the claim `iss`."),
    texts("audiences", "Accepted values of the claim `aud`."),
    field(
        "locations",
        List(&Object(&[
            object(
                "header",
                &[
                    text("name", "Name of the header."),
                    text("valuePrefix", "Text before the JWT."),
                    boolean("forward", "Passes the header to the application."),
                ],
                "In a header.",
            ),
            object("queryParam", &[text("name", "Name of the parameter.")], "In a query parameter."),
            object("cookie", &[text("name", "Name of the cookie.")], "In a cookie."),
        ])),
        "Where a request carries its JWT.",
    ),
    object(
        "forwarding",
        &[text("headerName", "Name of the header."), boolean("padForwardPayloadHeader", "Pads its base64 value.")],
        "Passes the verified payload to the application.",
    ),
    integer("clockSkewSeconds", "Tolerance for `exp` and `nbf`."),
    object("cacheConfig", &[integer("size", "Maximum entries.")], "Cache of verified JWTs.").unenforced(),
];

const TLS: Fields = &[TLS_MIN_VERSION, TLS_MAX_VERSION.unenforced(), CIPHER_SUITES];

const NORMALIZATION: Fields = &[
    boolean("insecureDisablePathNormalization", "Leaves dot segments and escapes in the path."),
    boolean("mergeSlashes", "Merges consecutive slashes."),
    text("pathWithEscapedSlashesAction", "What to do with `%2F` and `%5C`, such as `REJECT_REQUEST`."),
    text("headersWithUnderscoresAction", "`ALLOW`, `REJECT_REQUEST` or `DROP_HEADER`."),
];

const REMOTE_KEYS: Fields = &[
    text("uri", "URL of the key set."),
    integer("requestTimeoutMs", "Timeout of the download."),
    duration("cacheDuration", "How long the keys are cached."),
    boolean("fetchAsynchronously", "Downloads at the first request.").unenforced(),
    boolean("useSNI", "Sends the host name in the TLS handshake.").dropped(),
    object(
        "retryPolicy",
        &[
            integer("numRetries", "Maximum retries."),
            object(
                "retryPolicyBackOff",
                &[duration("baseInterval", "First pause."), duration("maxInterval", "Longest pause.")],
                "Pauses between retries.",
            ),
        ],
        "Retries of the download.",
    )
    .unenforced(),
    object(
        "jwksCluster",
        &[
            text("discoveryType", "Envoy's discovery type, such as `STRICT_DNS`.").unenforced(),
            object("tlsCertificates", TRUST, "How to verify the server."),
            duration("connectTimeout", "Timeout for connecting.").unenforced(),
        ],
        "The connection to the key server.",
    ),
];

const TRUST: Fields = &[
    object(
        "caCertificateProviderInstance",
        &[text("instanceName", "Name of the provider."), text("certificateName", "Name of the certificate.")],
        "A certificate provider of Envoy. The built-in proxy accepts no JWT of such a provider.",
    )
    .unenforced(),
    object(
        "trustedCA",
        &[
            text("filename", "From a file."),
            text("environmentVariable", "From an environment variable."),
            text("inlineString", "As PEM."),
            text("inlineBytes", "As base64."),
        ],
        "The CA certificate.",
    ),
];
