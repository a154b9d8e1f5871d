//! Takes over what an earlier model has published, where the resources have since become invalid.

use lictor_route_table::Header;

use super::Model;
use crate::gateway::Settings;
use crate::graph::{Key, Task};
use crate::object::{Object, Spec};
use crate::store::View;
use crate::tls::KeyPair;
use crate::{Kind, ObjectKey};

impl Model {
    /// Lets a Gateway without valid settings continue with those of its stored `header`, as the workload `name`. Until
    /// they are valid again, [`Workload::parameters`](crate::Workload::parameters) is null.
    #[doc(hidden)]
    pub fn recover_settings(&mut self, gateway: &ObjectKey, name: &str, header: &Header) {
        if let Some(settings) = Settings::recovered(&View::new(&self.store), gateway, name, header) {
            self.recovered.insert(gateway.clone(), settings);
            self.graph.schedule(Task::Gateway(gateway.clone()));
        }
    }

    /// Gives the Secret `id` the certificate that `gateway` serves, if the Secret exists and has no valid one.
    #[doc(hidden)]
    pub fn recover_certificate(
        &mut self,
        gateway: &ObjectKey,
        id: &str,
        chain: String,
        key: impl FnOnce() -> Option<String>,
    ) {
        let Some(secret) = id.split_once('/').map(|(namespace, name)| ObjectKey::new(Kind::Secret, namespace, name))
        else {
            return;
        };
        let input = Key::Object(secret.clone());
        // A team with its own datacenter can store any row, but its Gateway reads only Secrets that it may use.
        if self.graph.has_read(&Task::Gateway(gateway.clone()), &input)
            && let Some(Object { spec: Spec::Material(material), .. }) = self.store.objects.get_mut(&secret)
            && material.pair.is_none()
        {
            material.pair = key().map(|key| KeyPair { chain, key });
            self.graph.invalidate(&input);
        }
    }
}
