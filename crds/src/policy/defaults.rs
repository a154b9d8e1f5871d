//! The fields of `ServiceDefaults` and `ProxyDefaults`.

use super::field::Handling::Forbidden;
use super::field::Shape::{Free, List, Object, OneOf};
use super::field::{
    FAILOVER_POLICY, Field, Fields, MAX_CONCURRENT_REQUESTS, MAX_CONNECTIONS, MAX_PENDING_REQUESTS, NAMESPACE,
    PARTITION, PASSIVE_HEALTH_CHECK, PATH_EXACT, PATH_PREFIX, PATH_REGEX, PRIORITIZE_BY_LOCALITY, boolean, duration,
    field, integer, object, text, texts,
};

pub(super) const SERVICE_DEFAULTS: Fields = &[
    field(
        "protocol",
        OneOf(&["tcp", "http", "http2", "grpc"]),
        "Protocol of the service. Routing needs HTTP. Under the profile `Kubernetes` it defaults to that of the Service port.",
    ),
    MODE,
    TRANSPARENT_PROXY,
    MUTUAL_TLS_MODE,
    MESH_GATEWAY,
    EXPOSE,
    text("externalSNI", "TLS server name of a service outside the mesh."),
    object(
        "upstreamConfig",
        &[
            object("defaults", UPSTREAM, "Settings for all upstreams."),
            field("overrides", List(&Object(UPSTREAM)), "Settings for single upstreams."),
        ],
        "How this service calls other services.",
    ),
    object(
        "destination",
        &[texts("addresses", "Host names or IP addresses."), integer("port", "TCP port.")],
        "An address outside the catalog, reached through a terminating gateway.",
    )
    .admin_only(),
    integer("maxInboundConnections", "Maximum concurrent inbound connections of each instance."),
    integer("localConnectTimeoutMs", "Timeout for connecting to the application."),
    integer("localRequestTimeoutMs", "Timeout for the application's response."),
    text("balanceInboundConnections", "`exact_balance` spreads connections evenly over Envoy's threads.").unenforced(),
    integer("maxRequestHeadersKB", "Maximum size of a request's headers."),
    object("rateLimits", &[object("instanceLevel", RATE_LIMITS, "Limits of each instance.")], "Inbound rate limits."),
    object("externalAuth", EXTERNAL_AUTH, "A service that must allow each inbound request, after the intentions."),
    ENVOY_EXTENSIONS,
];

pub(super) const PROXY_DEFAULTS: Fields = &[
    field("config", Free, "Proxy configuration keys, such as `protocol`."),
    MODE,
    TRANSPARENT_PROXY,
    MUTUAL_TLS_MODE,
    MESH_GATEWAY,
    EXPOSE,
    object(
        "accessLogs",
        &[
            boolean("enabled", "Turns access logs on."),
            boolean("disableListenerLogs", "Omits connections that match no listener."),
            field("type", OneOf(&["stdout", "stderr", "file"]), "Where the log goes."),
            text("path", "The file, for type `file`."),
            text("jsonFormat", "A JSON object with Envoy's format variables."),
            text("textFormat", "A line with Envoy's format variables."),
        ],
        "Access logs of all proxies.",
    ),
    ENVOY_EXTENSIONS,
    object("failoverPolicy", FAILOVER_POLICY, "Default order of failover targets."),
    PRIORITIZE_BY_LOCALITY,
];

const MODE: Field = text("mode", "Proxy mode.").handled(Forbidden(
    "use the pod annotation consul.hashicorp.com/transparent-proxy, or inject.transparent of the ConsulDatacenter",
));

const TRANSPARENT_PROXY: Field = object(
    "transparentProxy",
    &[
        integer("outboundListenerPort", "Port for redirected traffic.")
            .handled(Forbidden("the injector sets the port")),
        boolean("dialedDirectly", "Lets Envoy callers dial single instances. Sidecars always allow that."),
    ],
    "Settings of transparent mode.",
);

const MUTUAL_TLS_MODE: Field = field(
    "mutualTLSMode",
    OneOf(&["strict", "permissive"]),
    "`permissive` also accepts plain connections, if the Mesh sets `allowEnablingPermissiveMutualTLS`.",
);

const MESH_GATEWAY: Field = object(
    "meshGateway",
    &[field("mode", OneOf(&["none", "local", "remote"]), "Which datacenter's gateway a caller dials.")],
    "Use of mesh gateways between datacenters.",
);

const EXPOSE: Field = object(
    "expose",
    &[
        boolean("checks", "Exposes the paths of the service's HTTP and gRPC checks.").unenforced(),
        field(
            "paths",
            List(&Object(&[
                integer("listenerPort", "Port on which the proxy listens."),
                text("path", "The path."),
                integer("localPathPort", "Port of the application."),
                text("protocol", "`http` or `http2`."),
            ])),
            "Paths to expose.",
        ),
    ],
    "HTTP paths that are served without mTLS.",
);

const ENVOY_EXTENSIONS: Field = field(
    "envoyExtensions",
    List(&Object(&[
        text("name", "Name of the extension."),
        boolean("required", "Denies the traffic if the extension cannot be applied."),
        field("arguments", Free, "Arguments of the extension."),
    ])),
    "Envoy's extensions. Sidecars apply `builtin/ext-authz`.",
)
.admin_only();

const EXTERNAL_AUTH: Fields = &[
    text("service", "The authorizer, a mesh service. An intention must allow this service to call it."),
    NAMESPACE,
    integer("localPort", "Instead of `service`: the port of an authorizer in the same pod."),
    field(
        "protocol",
        OneOf(&["http", "grpc"]),
        "`grpc` is Envoy's `ext_authz` protocol. The default is `http`, where 200 allows.",
    ),
    duration("timeout", "Limit for one decision. The default is 1 s."),
    text("pathPrefix", "Precedes the request's path in an HTTP call."),
    texts("requestHeaders", "Headers that an HTTP authorizer receives, beside `Host` and `Authorization`."),
    texts("responseHeaders", "Headers of its response that replace the request's."),
];

const UPSTREAM: Fields = &[
    text("name", "The upstream service. Only in `overrides`."),
    NAMESPACE,
    PARTITION,
    text("peer", "Cluster peer of the upstream.").unenforced(),
    text("envoyListenerJSON", "Replaces Envoy's listener.").unenforced().admin_only(),
    text("envoyClusterJSON", "Replaces Envoy's cluster.").unenforced().admin_only(),
    text("protocol", "Overrides the upstream's protocol."),
    integer("connectTimeoutMs", "Timeout for connecting to an instance."),
    object("limits", &[MAX_CONNECTIONS, MAX_PENDING_REQUESTS, MAX_CONCURRENT_REQUESTS], "Limits of each caller."),
    PASSIVE_HEALTH_CHECK,
    MESH_GATEWAY,
];

const REQUESTS_PER_SECOND: Field = integer("requestsPerSecond", "Average rate.");
const REQUESTS_MAX_BURST: Field = integer("requestsMaxBurst", "Largest burst.");

const RATE_LIMITS: Fields = &[
    REQUESTS_PER_SECOND,
    REQUESTS_MAX_BURST,
    field(
        "routes",
        List(&Object(&[PATH_EXACT, PATH_PREFIX, PATH_REGEX, REQUESTS_PER_SECOND, REQUESTS_MAX_BURST])),
        "Limits for single paths.",
    ),
];
