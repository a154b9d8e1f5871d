//! The fields of consul-k8s' resources for Gateway API.

use super::lictor::{CLAIM_PATH, CLAIM_VALUE, SERVICE_TYPES};
use crate::policy::Shape::{Free, Integer, List, Object, OneOf};
use crate::policy::field::{boolean, duration, field, integer, object, text, text_map, texts};
use crate::policy::{Field, Fields, Handling};

pub(super) const CLASS_CONFIG: Fields = &[
    field("serviceType", OneOf(SERVICE_TYPES), "Type of the Service. Defaults to `ClusterIP`."),
    text_map("nodeSelector", "The pods' node selector."),
    field("tolerations", List(&Free), "The pods' tolerations."),
    object(
        "deployment",
        &[
            integer("defaultInstances", "Number of pods. Defaults to 1."),
            integer("minInstances", "Lower bound of `defaultInstances`."),
            integer("maxInstances", "Upper bound of `defaultInstances`."),
            field("resources", Free, "CPU and memory of each pod."),
        ],
        "The Deployment.",
    ),
    object(
        "copyAnnotations",
        &[texts("service", "Annotations of the Gateway that its Service gets.")],
        "Annotations to copy.",
    ),
    object(
        "metrics",
        &[
            boolean("enabled", "Whether the pods serve metrics. They always do."),
            integer("port", "Port of the metrics.").dropped(),
            text("path", "Path of the metrics.").dropped(),
        ],
        "Prometheus metrics.",
    ),
    integer("mapPrivilegedContainerPorts", "Added to ports below 1024. The pods bind those directly.").dropped(),
    text("podSecurityPolicy", "A PodSecurityPolicy for the pods.").dropped(),
    text("openshiftSCCName", "SecurityContextConstraints for the pods.").dropped(),
    field("probes", Free, "The pods' probes.").dropped(),
];

pub(super) const MESH_SERVICE: Fields = &[
    text("name", "The service's name in the catalog."),
    text("peer", "The peer that exports the service.")
        .handled(Handling::Forbidden("use a ServiceResolver that redirects to the peer")),
];

pub(super) const RETRY_FILTER: Fields = &[
    integer("numRetries", "The most retries."),
    texts("retryOn", "Conditions, as in a ServiceRouter's `retryOn`."),
    field("retryOnStatusCodes", List(&Integer), "Status codes to retry."),
    boolean("retryOnConnectFailure", "Retries when no connection could be made."),
];

pub(super) const TIMEOUT_FILTER: Fields = &[
    duration("requestTimeout", "The limit for a request, with its retries."),
    duration("idleTimeout", "The limit on silence during a request."),
];

pub(super) const AUTH_FILTER: Fields = &[
    JWT,
    field("extAuthz", Free, "External authorization.").handled(Handling::Forbidden("use the `ExternalAuth` filter")),
];

pub(super) const GATEWAY_POLICY: Fields = &[
    object(
        "targetRef",
        &[
            text("group", "The API group of Gateway, with or without a version."),
            text("kind", "`Gateway`.").required(),
            text("name", "The Gateway's name.").required(),
            text("namespace", "Must be the policy's namespace."),
            text("sectionName", "Limits the policy to the listener with this name."),
        ],
        "The Gateway.",
    )
    .required(),
    object(
        "override",
        &[JWT],
        "Applies to every rule, and replaces what a RouteAuthFilter sets for the same provider.",
    ),
    object("default", &[JWT], "Applies to every rule, unless a RouteAuthFilter names the same provider."),
];

const JWT: Field = object(
    "jwt",
    &[field(
        "providers",
        List(&Object(&[
            text("name", "The name of a JWTProvider.").required(),
            field("verifyClaims", List(&Object(&[CLAIM_PATH, CLAIM_VALUE])), "Required claims."),
        ])),
        "One must accept the token.",
    )
    .required()],
    "Requires a JWT.",
);
