//! Cloud auto-join for Kubernetes: `retry_join = ["provider=k8s ..."]`.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

/// The pods that a `provider=k8s` entry of `retry_join` selects. The keys are Consul's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodQuery {
    /// The namespace of the pods.
    pub namespace: String,
    label_selector: String,
    field_selector: String,
    /// Whether to use the host's IP instead of the pod's.
    pub host_network: bool,
}

impl PodQuery {
    /// Parses `provider=k8s KEY=VALUE ...`. Values may be quoted.
    ///
    /// # Errors
    /// The provider or a key is unsupported. The message lists the alternatives.
    pub fn parse(entry: &str) -> Result<Self, String> {
        let mut query = Self { namespace: "default".into(), ..Self::default() };
        let mut rest = entry.trim();
        while let Some((key, after)) = rest.split_once('=') {
            let (value, after) = match after.strip_prefix('"') {
                Some(quoted) => quoted.split_once('"').ok_or("a quote is not closed")?,
                None => after.split_once(char::is_whitespace).unwrap_or((after, "")),
            };
            match key {
                "provider" if value == "k8s" => {}
                "provider" => {
                    return Err(format!(
                        "cloud auto-join is not supported for the provider {value:?}: list the servers' names or \
                         addresses, or use one DNS name that resolves to all of them"
                    ));
                }
                "namespace" => query.namespace = value.into(),
                "label_selector" => query.label_selector = value.into(),
                "field_selector" => query.field_selector = value.into(),
                "host_network" => query.host_network = value == "true",
                _ => {
                    return Err(format!(
                        "unknown key {key:?} for provider=k8s: use namespace, label_selector, field_selector or \
                         host_network"
                    ));
                }
            }
            rest = after.trim_start();
        }
        if rest.is_empty() { Ok(query) } else { Err(format!("{rest:?} is not KEY=VALUE")) }
    }

    /// The API server path that lists these pods.
    pub fn path(&self) -> String {
        let [namespace, labels, fields] = [&self.namespace, &self.label_selector, &self.field_selector]
            .map(|text| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string());
        // `resourceVersion=0` reads the API server's cache, which is cheap and fresh enough.
        format!("/api/v1/namespaces/{namespace}/pods?resourceVersion=0&labelSelector={labels}&fieldSelector={fields}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_selects_pods() {
        let entry = "provider=k8s  label_selector=\"app=consul,component=server\" namespace=own host_network=true";
        let query = PodQuery::parse(entry).unwrap();
        assert_eq!(
            query.path(),
            "/api/v1/namespaces/own/pods?resourceVersion=0&labelSelector=app%3Dconsul%2Ccomponent%3Dserver&fieldSelector="
        );
        assert_eq!(PodQuery::parse("provider=k8s").unwrap().namespace, "default");
        for (entry, message) in [
            ("provider=aws tag_key=a", "DNS name that resolves to all"),
            ("provider=k8s label=a", "unknown key \"label\""),
            ("provider=k8s namespace=\"a", "not closed"),
            ("provider=k8s namespace", "KEY=VALUE"),
        ] {
            let problem = PodQuery::parse(entry).unwrap_err();
            assert!(problem.contains(message), "{entry}: {problem}");
        }
    }
}
