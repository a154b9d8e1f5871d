//! The name and the value of a header, borrowed from its head.

use hyper::header::{HeaderName, HeaderValue};

/// A valid name. It keeps the case in which it arrived, which only [`Name::spelling`] shows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Name<'a>(pub(super) &'a [u8]);

/// A valid value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Value<'a>(pub(super) &'a [u8]);

impl<'a> Name<'a> {
    #[inline]
    pub(crate) fn is(self, other: impl AsRef<str>) -> bool {
        self.0.eq_ignore_ascii_case(other.as_ref().as_bytes())
    }

    #[inline]
    pub(crate) fn lowercase(self) -> impl ExactSizeIterator<Item = u8> + 'a {
        self.0.iter().map(u8::to_ascii_lowercase)
    }

    /// For writing it. Some applications read names case-sensitively.
    pub(crate) fn spelling(self) -> &'a [u8] {
        self.0
    }

    pub(crate) fn to_header_name(self) -> HeaderName {
        HeaderName::from_bytes(self.0).expect("the parser has validated the name")
    }
}

impl<'a> From<&'a HeaderName> for Name<'a> {
    fn from(name: &'a HeaderName) -> Self {
        Self(name.as_str().as_bytes())
    }
}

impl<'a> Value<'a> {
    pub(crate) fn as_bytes(self) -> &'a [u8] {
        self.0
    }

    /// `None` unless it is ASCII.
    pub(crate) fn to_str(self) -> Option<&'a str> {
        str::from_utf8(self.0).ok().filter(|text| text.is_ascii())
    }

    pub(crate) fn to_header_value(self) -> HeaderValue {
        HeaderValue::from_bytes(self.0).expect("the parser has validated the value")
    }
}

impl<'a> From<&'a HeaderValue> for Value<'a> {
    fn from(value: &'a HeaderValue) -> Self {
        Self(value.as_bytes())
    }
}

impl PartialEq<&str> for Value<'_> {
    fn eq(&self, other: &&str) -> bool {
        self.0 == other.as_bytes()
    }
}
