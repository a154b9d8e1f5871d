//! The rows of a scope: their names and encoding.

use crate::{Backend, BasicAuth, Certificate, Filter, Header, Route};

/// One entry of a scope.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Row {
    /// The listeners and settings. It is written last, so a scope is complete whenever it has this row.
    Header(Header),
    /// A certificate that the header names.
    Certificate(Certificate),
    /// A route. It changes atomically.
    Route(Route),
    /// A backend. It is written before the routes that name it, and deleted after them.
    Backend(Backend),
}

/// Why a row cannot be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RowError {
    /// The name has no known prefix.
    #[error("unknown kind of row; upgrade this proxy")]
    UnknownKind,
    /// The value does not decode.
    #[error("invalid row: {0}")]
    Invalid(#[from] serde_json::Error),
}

impl Row {
    /// The name of the [`Header`].
    pub const HEADER: &str = "header";
    /// Precedes [`Certificate::id`] in a name.
    pub const CERTIFICATE_PREFIX: &str = "certificate/";
    /// Precedes [`Route::id`] in a name.
    pub const ROUTE_PREFIX: &str = "route/";
    /// Precedes [`Backend::id`] in a name.
    pub const BACKEND_PREFIX: &str = "backend/";
    /// The largest encoded row.
    pub const BYTES_MAX: usize = 512 * 1024;

    /// The row's name within its scope.
    pub fn name(&self) -> String {
        match self {
            Self::Header(_) => Self::HEADER.into(),
            Self::Certificate(it) => format!("{}{}", Self::CERTIFICATE_PREFIX, it.id),
            Self::Route(it) => format!("{}{}", Self::ROUTE_PREFIX, it.id),
            Self::Backend(it) => format!("{}{}", Self::BACKEND_PREFIX, it.id),
        }
    }

    /// The filters with a password file, to encrypt or decrypt it. Only policies of listeners and rules have one.
    #[doc(hidden)]
    pub fn password_files(&mut self) -> Vec<&mut BasicAuth> {
        let lists: Vec<_> = match self {
            Self::Header(header) => header.listeners.iter_mut().map(|it| &mut it.filters).collect(),
            Self::Route(route) => route.rules.iter_mut().map(|it| &mut it.filters).collect(),
            Self::Certificate(_) | Self::Backend(_) => Vec::new(),
        };
        lists
            .into_iter()
            .flatten()
            .filter_map(|it| if let Filter::BasicAuth(auth) = it { Some(auth) } else { None })
            .collect()
    }

    /// The stored value.
    pub fn encode(&self) -> Vec<u8> {
        let encoded = match self {
            Self::Header(it) => serde_json::to_vec(it),
            Self::Certificate(it) => serde_json::to_vec(it),
            Self::Route(it) => serde_json::to_vec(it),
            Self::Backend(it) => serde_json::to_vec(it),
        };
        encoded.expect("every map in a row has string keys")
    }

    /// The inverse of [`Self::name`] and [`Self::encode`].
    ///
    /// # Errors
    /// The row is invalid, or of a kind that this release does not know.
    pub fn decode(name: &str, value: &[u8]) -> Result<Self, RowError> {
        Ok(match name {
            Self::HEADER => Self::Header(serde_json::from_slice(value)?),
            _ if name.starts_with(Self::CERTIFICATE_PREFIX) => Self::Certificate(serde_json::from_slice(value)?),
            _ if name.starts_with(Self::ROUTE_PREFIX) => Self::Route(serde_json::from_slice(value)?),
            _ if name.starts_with(Self::BACKEND_PREFIX) => Self::Backend(serde_json::from_slice(value)?),
            _ => return Err(RowError::UnknownKind),
        })
    }
}
