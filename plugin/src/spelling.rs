//! Decides which mesh names a command prints as `NAME.NAMESPACE`, for a client that knows only the catalog.

use std::collections::{BTreeMap, BTreeSet};

use lictor_client::Client;
use lictor_types::namespaced::{dotted, split};
use serde::de::IgnoredAny;

/// Selects the instances that have a namespaced name. Any other name may contain `_` too.
const NAMESPACED: &str = "\"lictor-namespace\" in ServiceMeta";

/// The namespaces in a catalog. The default has none, and prints every name as it is.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Spelling {
    namespaces: BTreeSet<String>,
    /// The registered names that have no namespace, such as a machine's `shop_alert`.
    global_names: BTreeSet<String>,
}

impl Spelling {
    /// The spelling in a catalog that has the `registered` names, of which some are `namespaced`.
    pub fn new(namespaced: &BTreeSet<String>, registered: &BTreeSet<String>) -> Self {
        let namespaces = namespaced.iter().filter_map(|name| Some(split(name)?.0.to_owned())).collect();
        Self { namespaces, global_names: registered.difference(namespaced).cloned().collect() }
    }

    /// Reads the catalog. Without access to it, every name is printed as it is stored.
    pub async fn read(agent: &Client) -> Self {
        let namespaced = service_names(agent, &[("stale", ""), ("filter", NAMESPACED)]).await.unwrap_or_default();
        if namespaced.is_empty() {
            return Self::default();
        }

        let registered = service_names(agent, &[("stale", "")]).await;
        registered.map(|registered| Self::new(&namespaced, &registered)).unwrap_or_default()
    }

    /// Adds a namespace that may have no pod yet.
    pub(crate) fn add_namespace(&mut self, namespace: &str) {
        self.namespaces.insert(namespace.to_owned());
    }

    /// `NAME.NAMESPACE` for a service of a namespace, which need not have a pod. Any other name stays as it is.
    pub fn show(&self, mesh_name: &str) -> String {
        let has_namespace = split(mesh_name).is_some_and(|(namespace, _)| self.namespaces.contains(namespace));
        let shown = dotted(mesh_name);
        // Either spelling may be the very name of a service outside Kubernetes.
        let is_taken = self.global_names.contains(mesh_name) || self.global_names.contains(&shown);

        if has_namespace && !is_taken { shown } else { mesh_name.to_owned() }
    }
}

async fn service_names(agent: &Client, query: &[(&str, &str)]) -> Option<BTreeSet<String>> {
    let (services, _) = agent.get_json::<BTreeMap<String, IgnoredAny>>("/v1/catalog/services", query).await.ok()?;
    Some(services.into_keys().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_a_namespace_are_dotted() {
        let namespaced = BTreeSet::from(["shop_api", "shop_old"].map(str::to_owned));
        let registered = ["shop_api", "shop_old", "old.shop", "shop_alert", "my_service"].map(str::to_owned);
        let spelling = Spelling::new(&namespaced, &BTreeSet::from(registered));

        let shown = ["shop_api", "shop_idle", "shop_*"].map(|name| spelling.show(name));
        assert_eq!(shown, ["api.shop", "idle.shop", "*.shop"]);
        for name in ["shop_alert", "shop_old", "my_service", "my_other", "web", "*", ""] {
            assert_eq!(spelling.show(name), name);
        }
        assert_eq!(Spelling::default().show("shop_api"), "shop_api");
    }
}
