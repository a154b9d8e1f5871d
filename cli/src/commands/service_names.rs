//! Translates the spellings of a service that Kubernetes users know into its mesh name.
//!
//! Under namespaced naming, the service `api` of the namespace `shop` is `shop_api`, and is shown as `api.shop`.

use std::collections::BTreeMap;

use lictor_plugin::spelling::Spelling;
use lictor_types::intention_rule::is_reserved_name;
use lictor_types::namespaced::{join, split};
use serde::de::IgnoredAny;

use crate::api::Api;
use crate::output::Output;

/// The names in the catalog, and the warnings about those that a command was given.
pub(super) struct ServiceNames {
    registered: Vec<String>,
    spelling: Spelling,
    warnings: Vec<String>,
}

impl ServiceNames {
    /// Reads the catalog. Without access to it, every name is taken as it is written.
    pub(super) async fn read(api: &Api) -> Self {
        let listed = api.get::<BTreeMap<String, IgnoredAny>>("/v1/catalog/services", &[]).await;
        let registered = listed.unwrap_or_default().into_keys().collect();
        Self { registered, spelling: Spelling::default(), warnings: Vec::new() }
    }

    /// Makes [`Self::spelling`] and the warnings use `NAME.NAMESPACE`, for a command that accepts it.
    pub(super) async fn with_spelling(mut self, api: &Api) -> Self {
        if self.registered.iter().any(|name| split(name).is_some()) {
            self.spelling = Spelling::read(api.client()).await;
        }
        self
    }

    pub(super) fn spelling(&self) -> &Spelling {
        &self.spelling
    }

    /// The mesh name for `written`, for a command that only reads. It makes no request for a name without a dot.
    pub(super) async fn lookup(api: &Api, written: &str) -> String {
        if !written.contains('.') {
            return written.to_owned();
        }

        Self::read(api).await.translation(written).unwrap_or_else(|| written.to_owned())
    }

    /// The mesh name for `written`. Warns if the user seems to mean another service.
    pub(super) fn resolve(&mut self, written: &str) -> String {
        if let Some(mesh_name) = self.translation(written) {
            return mesh_name;
        }

        self.check(written);
        written.to_owned()
    }

    /// Warns if `written`, which is stored as it is, matches no service although another spelling would.
    pub(super) fn check(&mut self, written: &str) {
        let meant = self.alternatives(written);
        if !meant.is_empty() {
            let meant = Vec::from_iter(meant.iter().map(|name| self.spelling.show(name))).join(" or ");
            self.warnings.push(format!("no service is named {written}, so it matches no call; did you mean {meant}?"));
        }
    }

    /// Adds the warnings to `output`.
    pub(super) fn report(self, output: Output) -> Output {
        output.with_warnings(self.warnings)
    }

    /// `NAMESPACE_NAME` for a dotted name that no service has, if the namespace has services. This one may have no pod.
    fn translation(&self, written: &str) -> Option<String> {
        let (name, namespace) = dotted(written).filter(|_| !self.is_literal(written))?;
        self.has_namespace(namespace).then(|| join(namespace, name))
    }

    fn alternatives(&self, written: &str) -> Vec<String> {
        if self.is_literal(written) {
            return Vec::new();
        }

        let mut namespaced = self.registered.iter().filter_map(|mesh_name| Some((mesh_name, split(mesh_name)?.1)));
        match dotted(written) {
            Some((name, namespace)) => Vec::from_iter(namespaced.next().map(|_| join(namespace, name))),
            None => namespaced.filter(|(_, name)| *name == written).map(|(mesh_name, _)| mesh_name.clone()).collect(),
        }
    }

    fn is_literal(&self, written: &str) -> bool {
        is_reserved_name(written) || self.registered.iter().any(|name| name.eq_ignore_ascii_case(written))
    }

    fn has_namespace(&self, namespace: &str) -> bool {
        self.registered.iter().any(|name| split(name).is_some_and(|(prefix, _)| prefix == namespace))
    }
}

/// The name and the namespace in `NAME.NAMESPACE`, or in the DNS name of a Service.
fn dotted(written: &str) -> Option<(&str, &str)> {
    let mut labels = written.split('.');
    let parts = labels.next().zip(labels.next());
    parts.filter(|_| labels.next().is_none_or(|label| label == "svc"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dotted_name_is_translated_only_if_no_service_has_it() {
        for (written, mesh_name, warning) in [
            ("db.shop", "shop_db", ""),
            ("db.shop.svc.cluster.local", "shop_db", ""),
            ("idle.shop", "shop_idle", ""),
            ("web.blog", "web.blog", "did you mean blog_web?"),
            ("db", "db", "did you mean shop_db or audit_db?"),
            ("shop_db", "shop_db", ""),
            ("legacy.shop", "legacy.shop", ""),
            ("www.example.com", "www.example.com", ""),
            ("lictor.audit", "lictor.audit", ""),
            ("*", "*", ""),
        ] {
            let registered = ["shop_db", "audit_db", "legacy.shop", "shop_legacy"].map(str::to_owned).into();
            let mut names = ServiceNames { registered, spelling: Spelling::default(), warnings: Vec::new() };

            assert_eq!(names.resolve(written), mesh_name);
            let warnings = names.warnings.concat();
            assert!(warnings.contains(warning) && warnings.is_empty() == warning.is_empty(), "{written}: {warnings}");
        }
    }
}
