//! The fields of `ServiceResolver`, `ServiceSplitter` and `ServiceRouter`.

use super::field::Shape::{Integer, List, Map, Number, Object};
use super::field::{
    FAILOVER_POLICY, Field, Fields, METHODS, NAMESPACE, PARTITION, PATH_EXACT, PATH_PREFIX, PATH_REGEX,
    PRIORITIZE_BY_LOCALITY, REQUEST_HEADERS, RESPONSE_HEADERS, SAMENESS_GROUP, boolean, duration, field, integer,
    object, text, texts,
};

pub(super) const SERVICE_RESOLVER: Fields = &[
    text("defaultSubset", "The subset for callers that name none."),
    field(
        "subsets",
        Map(&Object(&[
            text("filter", "A filter expression over instances, such as `Service.Meta.version == v2`."),
            boolean("onlyPassing", "Excludes instances with a check in the state `warning`."),
        ])),
        "Groups of instances, by name.",
    ),
    object(
        "redirect",
        &[SERVICE, SERVICE_SUBSET, NAMESPACE, PARTITION, DATACENTER, PEER, SAMENESS_GROUP],
        "Resolves another service instead.",
    ),
    field("failover", Map(&Object(FAILOVER)), "Where to go without healthy instances, by subset or `*`."),
    duration("connectTimeout", "Timeout for connecting to an instance."),
    duration("requestTimeout", "Timeout of an HTTP request."),
    object("loadBalancer", LOAD_BALANCER, "How callers choose an instance."),
    PRIORITIZE_BY_LOCALITY,
];

pub(super) const SERVICE_SPLITTER: Fields = &[field(
    "splits",
    List(&Object(&[
        field("weight", Number, "Share in percent. The weights must add up to 100."),
        SERVICE,
        SERVICE_SUBSET,
        NAMESPACE,
        PARTITION,
        REQUEST_HEADERS,
        RESPONSE_HEADERS,
    ])),
    "The targets and their shares.",
)];

pub(super) const SERVICE_ROUTER: Fields = &[field(
    "routes",
    List(&Object(&[
        object("match", &[object("http", HTTP_MATCH, "Conditions that must all match.")], "Selects requests."),
        object("destination", DESTINATION, "Where the requests go."),
    ])),
    "The first matching route wins. Other requests go to the service itself.",
)];

const SERVICE: Field = text("service", "The target service. Defaults to this one.");
const SERVICE_SUBSET: Field = text("serviceSubset", "A subset of the target service.");
const DATACENTER: Field = text("datacenter", "The target's datacenter.");
const PEER: Field = text("peer", "The target's cluster peer.");

const FAILOVER: Fields = &[
    SERVICE,
    SERVICE_SUBSET,
    NAMESPACE,
    texts("datacenters", "Datacenters to try, in order."),
    field(
        "targets",
        List(&Object(&[SERVICE, SERVICE_SUBSET, NAMESPACE, PARTITION, DATACENTER, PEER])),
        "Targets to try, in order.",
    ),
    object("policy", FAILOVER_POLICY, "Order of the targets."),
    SAMENESS_GROUP,
];

const LOAD_BALANCER: Fields = &[
    text("policy", "`round_robin`, `random`, `least_request`, `ring_hash` or `maglev`."),
    object(
        "ringHashConfig",
        &[integer("minimumRingSize", "Fewest points on the ring."), integer("maximumRingSize", "Most points.")],
        "Settings of `ring_hash`.",
    ),
    object("leastRequestConfig", &[integer("choiceCount", "Instances to compare.")], "Settings of `least_request`."),
    field(
        "hashPolicies",
        List(&Object(&[
            text("field", "`header`, `cookie` or `query_parameter`."),
            text("fieldValue", "Name of the header, cookie or parameter."),
            object(
                "cookieConfig",
                &[
                    boolean("session", "Sets a cookie without expiry."),
                    duration("ttl", "Lifetime of the cookie."),
                    text("path", "Path of the cookie."),
                ],
                "Sets the cookie if it is missing.",
            ),
            boolean("sourceIP", "Hashes the caller's address."),
            boolean("terminal", "Skips the later policies if this one yields a hash."),
        ])),
        "What `ring_hash` and `maglev` hash.",
    ),
];

const PRESENT: Field = boolean("present", "Matches any value.");
const EXACT: Field = text("exact", "Matches this value.");
const REGEX: Field = text("regex", "Matches values that this RE2 expression matches entirely.");

const HTTP_MATCH: Fields = &[
    PATH_EXACT,
    PATH_PREFIX,
    PATH_REGEX,
    boolean("caseInsensitive", "Ignores case in `pathExact` and `pathPrefix`."),
    field(
        "header",
        List(&Object(&[
            text("name", "Name of the header.").required(),
            PRESENT,
            EXACT,
            text("prefix", "Matches values that start with this string."),
            text("suffix", "Matches values that end with this string."),
            REGEX,
            boolean("invert", "Inverts the match."),
        ])),
        "Conditions on headers.",
    ),
    field(
        "queryParam",
        List(&Object(&[text("name", "Name of the parameter.").required(), PRESENT, EXACT, REGEX])),
        "Conditions on query parameters.",
    ),
    METHODS,
];

const DESTINATION: Fields = &[
    SERVICE,
    SERVICE_SUBSET,
    NAMESPACE,
    PARTITION,
    text("prefixRewrite", "Replaces the part of the path that matched."),
    duration("requestTimeout", "Timeout of a request, including its retries."),
    duration("idleTimeout", "Timeout of a silent request."),
    integer("numRetries", "Maximum retries."),
    boolean("retryOnConnectFailure", "Retries when the connection fails."),
    texts("retryOn", "Conditions to retry, such as `5xx` or `reset`."),
    field("retryOnStatusCodes", List(&Integer), "HTTP statuses to retry."),
    REQUEST_HEADERS,
    RESPONSE_HEADERS,
];
