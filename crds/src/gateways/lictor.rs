//! The fields of `GatewayParameters` and `GatewayTrafficPolicy`.

use crate::policy::Shape::{Free, List, Object, OneOf};
use crate::policy::field::{boolean, duration, field, integer, object, text, text_map, texts};
use crate::policy::{Field, Fields};

pub(super) const SERVICE_TYPES: &[&str] = &["ClusterIP", "NodePort", "LoadBalancer"];
pub(super) const TRAFFIC_POLICIES: &[&str] = &["Cluster", "Local"];
pub(super) const FAMILY_POLICIES: &[&str] = &["SingleStack", "PreferDualStack", "RequireDualStack"];
pub(super) const TLS_VERSIONS: &[&str] = &["1.2", "1.3"];

pub(super) const PARAMETERS: Fields = &[
    integer(
        "replicas",
        "Number of pods. Defaults to 2. It is left alone under a HorizontalPodAutoscaler, or if `null`.",
    ),
    boolean("daemonSet", "Runs one pod on each node, instead of `replicas`.").admin_only(),
    object(
        "resources",
        &[text_map("requests", "Resource requests."), text_map("limits", "Resource limits.")],
        "CPU and memory of each pod.",
    ),
    integer("workers", "Worker threads of each pod."),
    object(
        "service",
        &[
            field("type", OneOf(SERVICE_TYPES), "Type of the Service. Defaults to `LoadBalancer`."),
            text_map("annotations", "Annotations of the Service."),
            field("externalTrafficPolicy", OneOf(TRAFFIC_POLICIES), "`Local` preserves the client's address."),
            text("loadBalancerClass", "The implementation of the load balancer."),
            texts("loadBalancerSourceRanges", "The CIDRs from which the load balancer accepts clients."),
            field(
                "nodePorts",
                List(&Object(&[
                    integer("port", "A listener's port.").required(),
                    integer("nodePort", "Its port on every node.").required(),
                ])),
                "Fixed node ports. Kubernetes chooses those of other listeners.",
            ),
            field("ipFamilyPolicy", OneOf(FAMILY_POLICIES), "Whether the Service has addresses of both IP families."),
        ],
        "The gateway's Service.",
    ),
    boolean("proxyProtocol", "Requires a PROXY protocol header, version 1 or 2, on every connection."),
    boolean("proxyProtocolOptional", "With `proxyProtocol`, also accepts connections without the header."),
    texts("trustedProxies", "CIDRs whose `Forwarded`, `X-Forwarded-*` and `x-request-id` headers are believed."),
    field("minTLSVersion", OneOf(TLS_VERSIONS), "Lowest TLS version of the listeners. Defaults to `1.2`."),
    boolean("accessLog", "Logs requests and connections to standard output."),
    texts("upgrades", "Protocols besides WebSocket to which requests may upgrade, such as `SPDY` or `DERP`."),
    duration("idleTimeout", "How long an HTTP connection may have no request. Defaults to `75s`."),
    duration("drainDelay", "How long a terminating pod still accepts connections. Defaults to `10s`."),
    duration("drainTimeout", "How long its connections may stay open after that. Defaults to `60s`."),
    field("podTemplate", Free, "A strategic merge patch for the pods.").admin_only(),
    boolean("allowExternalName", "Allows ExternalName Services as backends. They can name any namespace's Service.")
        .admin_only(),
];

pub(super) const TRAFFIC_POLICY: Fields = &[
    field(
        "targetRefs",
        List(&Object(&[
            text("group", "`gateway.networking.k8s.io`, which is the default."),
            field("kind", OneOf(&["Gateway", "ListenerSet", "HTTPRoute", "GRPCRoute"]), "The target's kind.")
                .required(),
            text("name", "The target's name.").required(),
            text("sectionName", "Limits the policy to the listener or rule with this name."),
        ])),
        "Up to 16 targets in the policy's namespace.",
    )
    .required(),
    texts("allowedCIDRs", "Clients outside these networks get 403. Empty allows all."),
    texts("deniedCIDRs", "Clients in these networks get 403."),
    object(
        "rateLimit",
        &[
            integer("requests", "Requests in each `per`.").required(),
            duration("per", "The period. Defaults to `1s`."),
            integer("burst", "Requests that may arrive at once. Defaults to `requests`."),
            field("by", OneOf(&["Route", "ClientAddress", "Header"]), "What has its own limit. Defaults to `Route`."),
            text("header", "The header's name, for `by: Header`."),
        ],
        "A limit in each pod. Further requests get 429 with `Retry-After`.",
    ),
    text("maxRequestBody", "Larger bodies get 413. A number of bytes, with an optional suffix such as `Ki` or `Mi`."),
    object(
        "jwt",
        &[
            texts("providers", "Names of JWTProviders. One must accept the token, or the request gets 401.").required(),
            field(
                "claims",
                List(&Object(&[
                    text("provider", "Limits the claim to this provider's tokens."),
                    CLAIM_PATH,
                    CLAIM_VALUE,
                ])),
                "Required claims. A token without them gets 403.",
            ),
        ],
        "Requires a JWT.",
    ),
    object("externalAuth", EXTERNAL_AUTH, "Lets a service decide, as the `ExternalAuth` filter does."),
    object(
        "basicAuth",
        &[
            object(
                "secretRef",
                &[text("name", "Its name.").required()],
                "A Secret in the policy's namespace, with an htpasswd file in its key `auth` or `.htpasswd`.",
            )
            .required(),
            text("realm", "What a browser's prompt shows. Defaults to `Restricted`."),
        ],
        "Requires a name and a password. Other requests get 401.",
    ),
    object(
        "forwardAuth",
        &[
            AUTH_BACKEND,
            text("path", "The path and query at which the service is called, such as `/oauth2/auth`.").required(),
            text("signInURL", "Where a client is redirected after a 401, with the parameter `rd` for its return."),
            texts("allowedResponseHeaders", "Response headers that replace the client's in an allowed request."),
        ],
        "Lets a login service such as oauth2-proxy decide. Any 2xx allows the request.",
    ),
];

pub(super) const CLAIM_PATH: Field = texts("path", "The keys that lead to the claim.").required();
pub(super) const CLAIM_VALUE: Field = text("value", "The claim's value, or one of its elements.").required();

const ALLOWED_HEADERS: Field = texts("allowedHeaders", "Further request headers that the service receives.");

const AUTH_BACKEND: Field = object(
    "backendRef",
    &[
        text("group", "Empty for a Service, or `consul.hashicorp.com` for a MeshService."),
        text("kind", "`Service`, which is the default, or `MeshService`."),
        text("name", "Its name.").required(),
        text("namespace", "Its namespace. Another namespace needs a ReferenceGrant from GatewayTrafficPolicy."),
        integer("port", "The Service's port."),
    ],
    "The authorization service.",
)
.required();

const EXTERNAL_AUTH: Fields = &[
    field("protocol", OneOf(&["HTTP", "GRPC"]), "The service's protocol. `GRPC` is Envoy's `ext_authz`.").required(),
    AUTH_BACKEND,
    object("grpc", &[ALLOWED_HEADERS], "Settings for `GRPC`."),
    object(
        "http",
        &[
            text("path", "Precedes the request's path."),
            ALLOWED_HEADERS,
            texts("allowedResponseHeaders", "Response headers that are added to an allowed request. Empty adds all."),
        ],
        "Settings for `HTTP`.",
    ),
    object("forwardBody", &[integer("maxSize", "Most bytes that the service receives.")], "Sends the request's body."),
];
