//! The conditions of a route and its changes to headers, as plans have them.

use std::collections::BTreeMap;

use lictor_types::intention::HeaderPermission;
use lictor_types::policy::{HeaderMatch, HeaderModifiers, HttpMatch, QueryMatch, Verbatim};
use serde::{Deserialize, Serialize};

/// Request conditions. All must match. Empty strings and lists are no condition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Match {
    /// The complete path, without the query.
    pub path_exact: String,
    /// The first characters of the path.
    pub path_prefix: String,
    /// A regular expression for the complete path.
    pub path_regex: String,
    /// Whether `path_exact` and `path_prefix` ignore case.
    pub case_insensitive: bool,
    /// Conditions on headers.
    pub header: Vec<HeaderPermission>,
    /// Conditions on query parameters.
    pub query_param: Vec<Parameter>,
    /// The accepted methods.
    pub methods: Vec<String>,
}

/// A condition on the first, undecoded value of a query parameter. Without `exact` and `regex` it must be present.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Parameter {
    /// The parameter's name.
    pub name: String,
    /// The parameter's value.
    pub exact: String,
    /// A regular expression for the parameter's complete value.
    pub regex: String,
}

/// Header modifications, applied in the order remove, add, set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HeaderChanges {
    /// Appended to existing values.
    pub add: BTreeMap<String, String>,
    /// Replace existing values.
    pub set: BTreeMap<String, String>,
    /// The names to remove.
    pub remove: Vec<String>,
}

impl Match {
    /// The conditions of a `service-router`'s route.
    #[doc(hidden)]
    pub fn from_view(view: &HttpMatch) -> Self {
        let header = |HeaderMatch { name, present, exact, prefix, suffix, regex, invert, .. }| HeaderPermission {
            name,
            present,
            exact,
            prefix,
            suffix,
            regex,
            invert,
            ..HeaderPermission::default()
        };
        let parameter = |QueryMatch { name, exact, regex, .. }| Parameter { name, exact, regex };
        let view = view.clone();

        Self {
            path_exact: view.path_exact,
            path_prefix: view.path_prefix,
            path_regex: view.path_regex,
            case_insensitive: view.case_insensitive,
            header: view.header.into_iter().map(header).collect(),
            query_param: view.query_param.into_iter().map(parameter).collect(),
            methods: view.methods,
        }
    }
}

impl HeaderChanges {
    /// The changes that a config entry makes, if it has any.
    #[doc(hidden)]
    pub fn from_view(view: Option<&Verbatim<HeaderModifiers>>) -> Self {
        let Some(view) = view else { return Self::default() };

        Self { add: view.add.clone(), set: view.set.clone(), remove: view.remove.clone() }
    }
}
