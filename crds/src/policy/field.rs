//! The description of one field of a resource, and fields that several kinds share.

/// The fields of an object.
pub type Fields = &'static [Field];

/// One field of a resource.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Field {
    /// The field's name in a manifest.
    pub name: &'static str,
    /// The field's type.
    pub shape: Shape,
    /// What the operator does with the field's value.
    pub handling: Handling,
    /// Whether a manifest must set the field.
    pub is_required: bool,
    /// Whether only admin namespaces may set the field under `trust: Owner`.
    pub is_admin_only: bool,
    /// The field's description in the CRD.
    pub description: &'static str,
    /// Whether its list of strings also takes integers.
    #[doc(hidden)]
    pub takes_integers: bool,
}

/// The type of a field.
#[derive(Clone, Copy, Debug)]
pub enum Shape {
    /// A string.
    Text,
    /// One of these strings, or the empty string.
    OneOf(&'static [&'static str]),
    /// A Go duration, such as `1m30s`.
    Duration,
    /// An integer.
    Integer,
    /// An integer or a decimal.
    Number,
    /// A boolean.
    Boolean,
    /// An object with arbitrary content.
    Free,
    /// An object with these fields.
    Object(Fields),
    /// A list.
    List(&'static Shape),
    /// An object with arbitrary keys.
    Map(&'static Shape),
}

/// What the operator does with a field's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handling {
    /// Sends it to the servers, with the first letter of its name in upper case.
    Stored,
    /// Sends the value under this name.
    Renamed(&'static str),
    /// Sends the value, or this string in its absence.
    Defaulted(&'static str),
    /// Sends it, and reports that sidecars do not act on it.
    Unenforced,
    /// Leaves the value out, and reports that it has no effect.
    Dropped,
    /// A condition of an intention that cannot be checked: reports it, and withholds the access that it would grant.
    Withheld,
    /// A Consul Enterprise namespace or partition: leaves out `default` and `*`, and rejects other values. Under
    /// `inject.naming: Namespaced`, a namespace has become part of a service's name before this applies.
    Tenancy,
    /// Rejects it as invalid, with this advice.
    Forbidden(&'static str),
    /// Rejects it as a feature of Consul Enterprise.
    Enterprise,
}

impl Field {
    pub(crate) const fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    pub(crate) const fn admin_only(self) -> Self {
        Self { is_admin_only: true, ..self }
    }

    pub(crate) const fn or_integers(self) -> Self {
        Self { takes_integers: true, ..self }
    }

    pub(crate) const fn handled(self, handling: Handling) -> Self {
        Self { handling, ..self }
    }

    pub(crate) const fn renamed(self, name: &'static str) -> Self {
        self.handled(Handling::Renamed(name))
    }

    pub(crate) const fn unenforced(self) -> Self {
        self.handled(Handling::Unenforced)
    }

    pub(crate) const fn dropped(self) -> Self {
        self.handled(Handling::Dropped)
    }

    /// The description, followed by what [`Self::handling`] means for the user.
    pub fn documentation(&self) -> String {
        let note = match self.handling {
            Handling::Stored | Handling::Renamed(_) | Handling::Withheld => String::new(),
            Handling::Defaulted(value) => format!(" Defaults to `{value}`."),
            Handling::Unenforced => " Stored, but sidecars do not act on it.".to_owned(),
            Handling::Dropped => " Not implemented.".to_owned(),
            Handling::Tenancy if self.name == NAMESPACE.name => {
                " Under any other naming, only `default` and `*` are accepted.".to_owned()
            }
            Handling::Tenancy => " Only `default` and `*` are accepted.".to_owned(),
            Handling::Forbidden(advice) => format!(" Rejected: {advice}."),
            Handling::Enterprise => " Rejected: a feature of Consul Enterprise.".to_owned(),
        };
        let values = match self.shape {
            Shape::OneOf(values) => format!(" One of `{}`.", values.join("`, `")),
            _ => String::new(),
        };
        let admin = if self.is_admin_only { " Admin namespaces only." } else { "" };
        format!("{}{values}{note}{admin}", self.description)
    }
}

pub(crate) const fn field(name: &'static str, shape: Shape, description: &'static str) -> Field {
    Field {
        name,
        shape,
        handling: Handling::Stored,
        is_required: false,
        is_admin_only: false,
        description,
        takes_integers: false,
    }
}

pub(crate) const fn text(name: &'static str, description: &'static str) -> Field {
    field(name, Shape::Text, description)
}

pub(crate) const fn texts(name: &'static str, description: &'static str) -> Field {
    field(name, Shape::List(&Shape::Text), description)
}

pub(crate) const fn text_map(name: &'static str, description: &'static str) -> Field {
    field(name, Shape::Map(&Shape::Text), description)
}

pub(crate) const fn integer(name: &'static str, description: &'static str) -> Field {
    field(name, Shape::Integer, description)
}

pub(crate) const fn boolean(name: &'static str, description: &'static str) -> Field {
    field(name, Shape::Boolean, description)
}

pub(crate) const fn duration(name: &'static str, description: &'static str) -> Field {
    field(name, Shape::Duration, description)
}

pub(crate) const fn object(name: &'static str, fields: Fields, description: &'static str) -> Field {
    field(name, Shape::Object(fields), description)
}

pub(super) const NAMESPACE: Field = text(
    "namespace",
    "Under `inject.naming: Namespaced`, the service's Kubernetes namespace, or `service.consul` for a name without one.",
)
.handled(Handling::Tenancy);
pub(super) const PARTITION: Field = text("partition", "Consul Enterprise partition.").handled(Handling::Tenancy);
pub(super) const SAMENESS_GROUP: Field = text("samenessGroup", "Sameness group.").handled(Handling::Enterprise);

pub(super) const PATH_EXACT: Field = text("pathExact", "Matches this path.");
pub(super) const PATH_PREFIX: Field = text("pathPrefix", "Matches paths that start with this string.");
pub(super) const PATH_REGEX: Field = text("pathRegex", "Matches paths that this RE2 expression matches entirely.");
pub(super) const METHODS: Field = texts("methods", "Matches any of these HTTP methods.");

const HEADER_MODIFIERS: Fields = &[
    text_map("add", "Headers to append."),
    text_map("set", "Headers to replace."),
    texts("remove", "Headers to remove."),
];
pub(super) const REQUEST_HEADERS: Field = object("requestHeaders", HEADER_MODIFIERS, "Changes to the request headers.");
pub(super) const RESPONSE_HEADERS: Field =
    object("responseHeaders", HEADER_MODIFIERS, "Changes to the response headers.");

pub(super) const MAX_CONNECTIONS: Field = integer("maxConnections", "Maximum open connections.");
pub(super) const MAX_PENDING_REQUESTS: Field = integer("maxPendingRequests", "Maximum requests awaiting a connection.");
pub(super) const MAX_CONCURRENT_REQUESTS: Field = integer("maxConcurrentRequests", "Maximum requests in flight.");

pub(super) const PASSIVE_HEALTH_CHECK: Field = object(
    "passiveHealthCheck",
    &[
        duration("interval", "Time between reviews of the ejections."),
        integer("maxFailures", "Consecutive failures that eject an instance."),
        integer("enforcingConsecutive5xx", "Probability in percent that those failures eject it."),
        integer("maxEjectionPercent", "Largest share of the instances that may be ejected."),
        duration("baseEjectionTime", "Duration of the first ejection.").handled(Handling::Defaulted("30s")),
        integer("consecutive5xx", "Consecutive 5xx responses that eject an instance.").dropped(),
        integer("consecutiveGatewayFailure", "Consecutive gateway errors that eject an instance.").dropped(),
        integer("enforcingConsecutiveGatewayFailure", "Probability in percent that those errors eject it.").dropped(),
    ],
    "Outlier detection: ejects failing instances from load balancing.",
);

pub(super) const TLS_MIN_VERSION: Field = text("tlsMinVersion", "Lowest TLS version, such as `TLSv1_2`.");
pub(super) const TLS_MAX_VERSION: Field = text("tlsMaxVersion", "Highest TLS version.");
pub(super) const CIPHER_SUITES: Field =
    texts("cipherSuites", "Cipher suites for TLS 1.2. The built-in proxy has only those with ECDHE and AEAD.");

pub(super) const FAILOVER_POLICY: Fields = &[
    text("mode", "`sequential`, or `order-by-locality`, which is not implemented."),
    texts("regions", "Regions in order of preference.").unenforced(),
];
pub(super) const PRIORITIZE_BY_LOCALITY: Field =
    object("prioritizeByLocality", &[text("mode", "`none` or `failover`.")], "Prefers nearby instances.");
