//! The fields of `ServiceIntentions`.

use super::field::Shape::{List, Object, OneOf};
use super::field::{
    Field, Fields, Handling, METHODS, NAMESPACE, PARTITION, PATH_EXACT, PATH_PREFIX, PATH_REGEX, boolean, field,
    object, text, texts,
};

pub(super) const SERVICE_INTENTIONS: Fields = &[
    object(
        "destination",
        &[
            text("name", "The service, or `*` for all, which `Namespaced` naming limits to one namespace. Immutable.")
                .required(),
            NAMESPACE,
        ],
        "The service that is called.",
    )
    .required(),
    field(
        "sources",
        List(&Object(SOURCE)),
        "The callers. An exact name takes precedence over `*`. Required unless the annotation `lictor.dev/intentions` is set.",
    ),
    object("jwt", JWT, "Requires a JWT of every allowed request. It needs one destination with an HTTP protocol.")
        .renamed("JWT"),
];

const ACTIONS: &[&str] = &["allow", "deny"];

const SOURCE: Fields = &[
    text("name", "The calling service, or `*` for all, which `Namespaced` naming limits to one namespace.").required(),
    NAMESPACE,
    PARTITION,
    text("peer", "Cluster peer of the caller. The source is left out unless the datacenter has `gateways.mesh`."),
    text("samenessGroup", "Sameness group of the caller. Not implemented, so the source is left out.")
        .handled(Handling::Withheld),
    field("action", OneOf(ACTIONS), "Decides on every connection. Excludes `permissions`."),
    field("permissions", List(&Object(PERMISSION)), "Decides on each HTTP request. The first match wins."),
    texts(
        "ports",
        "Confines the allow or the permissions to these ports, and denies all others. Each is the number of a pod's port, \
         or the name of a container's or a Service's port.",
    )
    .or_integers(),
    text("description", "A note for people."),
];

const PERMISSION: Fields = &[
    field("action", OneOf(ACTIONS), "Decides on the matching requests.").required(),
    object("http", &[PATH_EXACT, PATH_PREFIX, PATH_REGEX, HEADER, METHODS], "Conditions that must all match.")
        .renamed("HTTP"),
    object("jwt", JWT, "Requires a JWT of the matching requests.").renamed("JWT"),
];

const HEADER: Field = field(
    "header",
    List(&Object(&[
        text("name", "Name of the header.").required(),
        boolean("present", "Matches any value."),
        text("exact", "Matches this value."),
        text("prefix", "Matches values that start with this string."),
        text("suffix", "Matches values that end with this string."),
        text("contains", "Matches values that contain this string."),
        text("regex", "Matches values that this RE2 expression matches entirely."),
        boolean("invert", "Inverts the match."),
        boolean("ignoreCase", "Compares the value case-insensitively."),
    ])),
    "Conditions on headers.",
);

const JWT: Fields = &[field(
    "providers",
    List(&Object(&[
        text("name", "Name of a JWTProvider."),
        field(
            "verifyClaims",
            List(&Object(&[texts("path", "Path of the claim."), text("value", "Its required value.")])),
            "Claims that the JWT must have.",
        ),
    ])),
    "Accepted issuers.",
)];
