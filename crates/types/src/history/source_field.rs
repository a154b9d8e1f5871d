//! How the history names the fields of an intention's source, as in `Sources[shop_web].Action`.

use crate::intention_rule::is_reserved_name;

const PREFIX: &str = "Sources[";

/// One such name.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct SourceField<'a> {
    /// The source's name, after its peer's and a slash if it has one.
    pub source: &'a str,
    /// The path within the source, with its leading dot.
    path: &'a str,
}

impl<'a> SourceField<'a> {
    /// What the names of all fields of `source` begin with.
    pub fn prefix(source: &str) -> String {
        format!("{PREFIX}{source}]")
    }

    /// `None` if `field` is not of a source.
    pub fn parse(field: &'a str) -> Option<Self> {
        let (source, path) = field.strip_prefix(PREFIX)?.split_once(']')?;

        Some(Self { source, path })
    }

    /// The name with another spelling of the source.
    pub fn with_source(&self, source: &str) -> String {
        Self::prefix(source) + self.path
    }

    /// Whether the source stands for audit mode.
    pub fn is_of_audit_mode(&self) -> bool {
        is_reserved_name(self.source)
    }

    pub fn is_action(&self) -> bool {
        self.path == ".Action"
    }

    /// Whether the field changes what the source may do.
    pub fn is_decisive(&self) -> bool {
        self.is_action() || self.path.starts_with(".Permissions") || self.path.starts_with(".Port")
    }
}
