//! Typed access to the merged, type-checked keys, for [`crate::build`].

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use lictor_types::Credential;
use serde_json::{Map, Value};

use crate::{Cidr, ConfigProblem};

#[cfg(test)]
thread_local! {
    /// Every key that was read on this thread.
    pub(crate) static KEYS_READ: std::cell::RefCell<std::collections::BTreeSet<String>> = const {
        std::cell::RefCell::new(std::collections::BTreeSet::new())
    };
}

/// The merged keys, with sinks for errors and warnings.
pub(crate) struct Keys<'a> {
    pub(crate) root: &'a Map<String, Value>,
    pub(crate) warnings: &'a mut Vec<String>,
    pub(crate) problems: &'a mut Vec<ConfigProblem>,
}

impl Keys<'_> {
    pub(crate) fn get(&self, path: &str) -> Option<&Value> {
        #[cfg(test)]
        KEYS_READ.with_borrow_mut(|read| read.insert(path.to_owned()));
        let mut names = path.split('.');
        let first = self.root.get(names.next()?)?;
        names.try_fold(first, |value, name| value.get(name))
    }

    pub(crate) fn text(&self, path: &str) -> Option<String> {
        self.get(path)?.as_str().filter(|text| !text.is_empty()).map(str::to_owned)
    }

    pub(crate) fn path(&self, path: &str) -> Option<PathBuf> {
        self.text(path).map(PathBuf::from)
    }

    pub(crate) fn flag(&self, path: &str) -> Option<bool> {
        self.get(path)?.as_bool()
    }

    pub(crate) fn count(&self, path: &str) -> Option<u32> {
        self.get(path)?.as_u64().map(|number| u32::try_from(number).unwrap_or(u32::MAX))
    }

    /// A limit for which 0 means none. As in Consul, so does a negative number.
    pub(crate) fn limit(&self, path: &str) -> Option<u32> {
        self.get(path).map(|_| self.count(path).unwrap_or(0))
    }

    /// A count for which Consul accepts a negative number that has no useful meaning. That selects the default.
    pub(crate) fn count_unless_negative(&mut self, path: &str) -> Option<u32> {
        if let Some(number @ ..0) = self.get(path)?.as_i64() {
            self.warnings.push(format!("{path} = {number} is negative; using the default"));
        }
        self.count(path)
    }

    pub(crate) fn duration(&self, path: &str) -> Option<Duration> {
        lictor_types::duration::parse(self.get(path)?.as_str()?).ok()
    }

    pub(crate) fn number(&self, path: &str) -> Option<f64> {
        self.get(path)?.as_f64()
    }

    pub(crate) fn texts(&self, path: &str) -> Vec<String> {
        let texts = self.get(path).and_then(Value::as_array);
        texts.into_iter().flatten().filter_map(|text| text.as_str().map(str::to_owned)).collect()
    }

    /// Parses a list of CIDR blocks.
    pub(crate) fn blocks(&mut self, path: &str) -> Vec<Cidr> {
        let mut blocks = Vec::new();
        for text in self.texts(path) {
            match text.parse() {
                Ok(block) => blocks.push(block),
                Err(problem) => self.invalid(format!("{path}: {problem}")),
            }
        }
        blocks
    }

    pub(crate) fn text_map(&self, path: &str) -> BTreeMap<String, String> {
        let texts = self.get(path).and_then(Value::as_object);
        texts.into_iter().flatten().filter_map(|(key, text)| Some((key.clone(), text.as_str()?.to_owned()))).collect()
    }

    pub(crate) fn credential(&self, path: &str) -> Option<Credential> {
        self.text(path).map(Credential::new)
    }

    /// `allow` or `deny`.
    pub(crate) fn policy(&mut self, path: &str) -> Option<bool> {
        match self.text(path)?.as_str() {
            "allow" => Some(true),
            "deny" => Some(false),
            other => {
                self.invalid(format!("{path} {other:?} must be \"allow\" or \"deny\""));
                None
            }
        }
    }

    pub(crate) fn invalid(&mut self, text: String) {
        self.problems.push(ConfigProblem::Invalid(text));
    }
}
