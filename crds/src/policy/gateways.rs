//! The fields of `IngressGateway` and `TerminatingGateway`.

use super::field::Shape::{Free, List, Object};
use super::field::{
    CIPHER_SUITES, Field, Fields, MAX_CONCURRENT_REQUESTS, MAX_CONNECTIONS, MAX_PENDING_REQUESTS, NAMESPACE, PARTITION,
    PASSIVE_HEALTH_CHECK, REQUEST_HEADERS, RESPONSE_HEADERS, TLS_MAX_VERSION, TLS_MIN_VERSION, boolean, field, integer,
    object, text, texts,
};

pub(super) const INGRESS_GATEWAY: Fields = &[
    object("tls", TLS, "TLS of all listeners."),
    field(
        "listeners",
        List(&Object(&[
            integer("port", "Port to listen on."),
            text("protocol", "`tcp`, `http`, `http2` or `grpc`."),
            object("tls", TLS, "TLS of this listener."),
            field("services", List(&Object(INGRESS_SERVICE)), "The services behind the listener."),
        ])),
        "The gateway's listeners.",
    ),
    object(
        "defaults",
        &[MAX_CONNECTIONS, MAX_PENDING_REQUESTS, MAX_CONCURRENT_REQUESTS, PASSIVE_HEALTH_CHECK],
        "Defaults for all services.",
    ),
];

pub(super) const TERMINATING_GATEWAY: Fields = &[
    field(
        "services",
        List(&Object(&[
            text("name", "The service, or `*` for all."),
            NAMESPACE,
            text("caFile", "The gateway's file with the CA that verifies the service."),
            text("certFile", "The gateway's file with its client certificate."),
            text("keyFile", "The gateway's file with that certificate's key."),
            text("sni", "TLS server name of the service."),
            boolean("disableAutoHostRewrite", "Keeps the request's `Host` header."),
            field(
                "secretRef",
                Free,
                "`name` of a Secret in the datacenter's namespace. The gateway mounts it at `/consul/userconfig/NAME`.",
            ),
        ])),
        "The services behind the gateway.",
    ),
    field(
        "deployment",
        Free,
        "With `enabledDeployment: true`, the operator runs the gateway. It reads `replicas`, `resources`, \
         `annotations`, `extraVolumes` of Secrets, and the scheduling fields.",
    ),
];

const SDS: Field = object(
    "sds",
    &[text("clusterName", "Envoy's cluster of the SDS server."), text("certResource", "Name of the certificate.")],
    "Loads the certificate from a secret discovery service. The built-in gateway keeps such a listener closed.",
)
.unenforced();

const TLS: Fields = &[
    boolean("enabled", "Terminates TLS with a certificate of the mesh CA."),
    SDS,
    TLS_MIN_VERSION,
    TLS_MAX_VERSION.unenforced(),
    CIPHER_SUITES,
];

const INGRESS_SERVICE: Fields = &[
    text("name", "The service, or `*` for all."),
    texts("hosts", "Host names that select the service."),
    NAMESPACE,
    PARTITION,
    object("tls", &[SDS], "TLS of these hosts."),
    REQUEST_HEADERS,
    RESPONSE_HEADERS,
    MAX_CONNECTIONS,
    MAX_PENDING_REQUESTS,
    MAX_CONCURRENT_REQUESTS,
    PASSIVE_HEALTH_CHECK,
];
