//! The numbers, durations and enumerated strings of config entries.

use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use crate::duration;

/// A stored integer is any `i64` or `u64`, so a reader converts it to the range that it needs.
pub type Integer = i128;

/// `value`, if it is above zero and fits.
pub fn positive<T: TryFrom<Integer>>(value: Integer) -> Option<T> {
    T::try_from(value).ok().filter(|_| value > 0)
}

/// A duration, which is stored as a string such as `"1m30s"` or as nanoseconds. Zero is unset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SignedDuration(Integer);

impl SignedDuration {
    /// The duration, if it is above zero.
    pub fn positive(self) -> Option<Duration> {
        positive(self.0).map(Duration::from_nanos)
    }

    pub fn is_negative(self) -> bool {
        self.0 < 0
    }
}

impl<'de> Deserialize<'de> for SignedDuration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let nanos = match Value::deserialize(deserializer)? {
            Value::Number(number) => number.as_i128(),
            Value::String(string) if string.is_empty() => Some(0),
            Value::String(string) => {
                let (sign, magnitude) = string.strip_prefix('-').map_or((1, string.as_str()), |rest| (-1, rest));
                duration::parse(magnitude).ok().map(|magnitude| sign * magnitude.as_nanos().cast_signed())
            }
            _ => None,
        };

        nanos.map(Self).ok_or_else(|| serde::de::Error::custom("a duration is expected"))
    }
}

/// Declares enums that are stored as strings.
macro_rules! modes {
    ($($(#[$attribute:meta])* pub enum $name:ident { $($variant:ident = $stored:literal,)* })*) => {$(
        $(#[$attribute])*
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum $name {
            /// The empty string.
            #[default]
            Unset,
            $($variant,)*
            /// A value that this release does not know.
            Other(String),
        }

        impl $name {
            pub fn as_str(&self) -> &str {
                match self {
                    Self::Unset => "",
                    $(Self::$variant => $stored,)*
                    Self::Other(stored) => stored,
                }
            }

            pub fn is_set(&self) -> bool {
                *self != Self::Unset
            }
        }

        impl From<&str> for $name {
            fn from(stored: &str) -> Self {
                match stored {
                    "" => Self::Unset,
                    $($stored => Self::$variant,)*
                    other => Self::Other(other.to_owned()),
                }
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                Ok(String::deserialize(deserializer)?.as_str().into())
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }
    )*};
}

modes! {
    /// Whether a service also accepts connections without mTLS.
    pub enum MutualTlsMode {
        Strict = "strict",
        Permissive = "permissive",
    }

    /// How an application reaches its upstreams.
    pub enum ProxyMode {
        Direct = "direct",
        Transparent = "transparent",
    }

    /// The order of a failover's targets.
    pub enum FailoverMode {
        Sequential = "sequential",
        OrderByLocality = "order-by-locality",
    }

    /// Whether near instances come first.
    pub enum LocalityMode {
        None = "none",
        Failover = "failover",
    }

    /// How a resolver spreads its load.
    pub enum BalancingPolicy {
        Random = "random",
        RoundRobin = "round_robin",
        LeastRequest = "least_request",
        RingHash = "ring_hash",
        Maglev = "maglev",
    }

    /// The part of a request that is hashed.
    pub enum HashField {
        Header = "header",
        Cookie = "cookie",
        QueryParameter = "query_parameter",
    }

    /// A limit on the versions of TLS.
    pub enum TlsVersion {
        Auto = "TLS_AUTO",
        V1_0 = "TLSv1_0",
        V1_1 = "TLSv1_1",
        V1_2 = "TLSv1_2",
        V1_3 = "TLSv1_3",
    }

    /// What happens to a path with `%2F` or `%5C`.
    pub enum EscapedSlashesAction {
        ProxyDefault = "IMPLEMENTATION_SPECIFIC_DEFAULT",
        Keep = "KEEP_UNCHANGED",
        Unescape = "UNESCAPE_AND_FORWARD",
        Redirect = "UNESCAPE_AND_REDIRECT",
        Reject = "REJECT_REQUEST",
    }

    /// What happens to a header with `_` in its name.
    pub enum UnderscoresAction {
        Allow = "ALLOW",
        Drop = "DROP_HEADER",
        Reject = "REJECT_REQUEST",
    }
}

impl MutualTlsMode {
    /// This mode if it is set, and else `default`.
    pub fn or<'a>(&'a self, default: &'a Self) -> &'a Self {
        if self.is_set() { self } else { default }
    }
}
