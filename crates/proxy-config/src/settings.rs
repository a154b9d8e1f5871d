//! Lenient access to proxy and upstream settings.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_types::duration;
use lictor_types::json::Opaque;
use serde_json::Value;

/// Settings by name. `max_failures` and `MaxFailures` are the same key: registrations use the former, config entries
/// the latter.
///
/// As in Consul, an invalid value counts as unset, so that one typo does not stop all traffic.
#[derive(Default)]
pub struct Settings<'a>(BTreeMap<String, &'a Value>);

fn plain(name: &str) -> String {
    name.replace('_', "").to_ascii_lowercase()
}

impl<'a> Settings<'a> {
    /// The settings in a `Config`.
    pub fn of(config: &'a Opaque) -> Self {
        Self::named(config.iter())
    }

    /// The settings in an object. Any other value has none.
    #[doc(hidden)]
    pub fn from_json(config: &'a Value) -> Self {
        Self::named(config.as_object().into_iter().flatten())
    }

    fn named(settings: impl Iterator<Item = (&'a String, &'a Value)>) -> Self {
        Self(settings.map(|(name, value)| (plain(name), value)).collect())
    }

    fn get(&self, name: &str) -> Option<&'a Value> {
        self.0.get(&plain(name)).copied()
    }

    /// The settings under `name`, if there are any.
    pub fn within(&self, name: &str) -> Option<Self> {
        Some(Self::named(self.get(name)?.as_object()?.iter()))
    }

    /// The settings of each object in the list under `name`.
    pub fn rows(&self, name: &str) -> impl Iterator<Item = Self> + use<'a> {
        Self::each(self.get(name).and_then(Value::as_array).map_or(&[][..], Vec::as_slice))
    }

    /// The settings of each object among `rows`.
    pub fn each(rows: &'a [Value]) -> impl Iterator<Item = Self> + use<'a> {
        rows.iter().filter_map(|row| Some(Self::named(row.as_object()?.iter())))
    }

    /// A string; empty if unset.
    pub fn text(&self, name: &str) -> &'a str {
        self.get(name).and_then(Value::as_str).unwrap_or_default()
    }

    /// The strings in a list.
    pub fn texts(&self, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.get(name).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str)
    }

    /// Whether it is set to true.
    pub fn truth(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| *value == true)
    }

    /// A non-negative integer, given as a number or a string.
    pub fn number(&self, name: &str) -> Option<u32> {
        let value = self.get(name)?;
        // HCL yields integers as floats.
        let to_integer = |number: f64| {
            (number.fract() == 0.0 && (0.0..=f64::from(u32::MAX)).contains(&number)).then_some(number as u32)
        };
        value.as_f64().and_then(to_integer).or_else(|| value.as_str()?.parse().ok())
    }

    /// Any number, given as a number or a string. NaN if it is set to something else, so that the caller can report it.
    pub(crate) fn decimal(&self, name: &str) -> Option<f64> {
        let value = self.get(name)?;
        Some(value.as_f64().or_else(|| value.as_str()?.parse().ok()).unwrap_or(f64::NAN))
    }

    /// A number; 0 counts as not set.
    pub fn positive(&self, name: &str) -> Option<u32> {
        self.number(name).filter(|number| *number != 0)
    }

    /// A port; 0 counts as not set.
    pub fn port(&self, name: &str) -> Option<u16> {
        self.positive(name)?.try_into().ok()
    }

    /// A duration in milliseconds; 0 counts as not set.
    pub fn milliseconds(&self, name: &str) -> Option<Duration> {
        self.positive(name).map(|number| Duration::from_millis(number.into()))
    }

    /// A duration like `"10s"`, or a number of nanoseconds, as Go's JSON has it; 0 counts as not set.
    pub fn duration(&self, name: &str) -> Option<Duration> {
        let value = self.get(name)?;
        let parsed = value.as_str().and_then(|text| duration::parse(text).ok());
        parsed.or_else(|| value.as_u64().map(Duration::from_nanos)).filter(|duration| !duration.is_zero())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn opaque(value: &Value) -> Opaque {
        value.as_object().cloned().unwrap().into()
    }

    #[test]
    fn both_spellings_of_a_setting_are_read() {
        for name in ["connect_timeout_ms", "ConnectTimeoutMs"] {
            let config = opaque(&json!({name: 250}));
            assert_eq!(Settings::of(&config).milliseconds("connect_timeout_ms"), Some(Duration::from_millis(250)));
        }
    }

    #[test]
    fn numbers_and_durations_accept_all_forms() {
        let config = opaque(&json!({
            "whole": 7, "fraction": 7.0, "text": "7", "half": 7.5, "negative": -7, "huge": 5_000_000_000_u64,
            "go": "1m30s", "nanoseconds": 2_000_000_000, "nothing": "0s", "wrong": "soon",
        }));
        let settings = Settings::of(&config);
        for name in ["whole", "fraction", "text"] {
            assert_eq!(settings.number(name), Some(7), "{name}");
        }
        for name in ["half", "negative", "huge", "go", "missing"] {
            assert_eq!(settings.number(name), None, "{name}");
        }
        assert_eq!(settings.duration("go"), Some(Duration::from_secs(90)));
        assert_eq!(settings.duration("nanoseconds"), Some(Duration::from_secs(2)));
        assert_eq!(settings.duration("nothing"), None);
        assert_eq!(settings.duration("wrong"), None);
    }

    #[test]
    fn nested_settings_are_read() {
        let config = opaque(&json!({"Limits": {"MaxConnections": 3}}));
        assert_eq!(Settings::of(&config).within("limits").unwrap().number("max_connections"), Some(3));
        assert!(Settings::of(&config).within("passive_health_check").is_none());
    }
}
