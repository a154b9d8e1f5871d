//! The definition of the proxy that `Connect.SidecarService` registers, with Consul's defaults.

use std::time::Duration;

use lictor_types::service::KIND_CONNECT_PROXY;
use lictor_types::{ApiError, ServiceId};

use crate::{CheckDefinition, ServiceDefinition};

/// Suffix that derives a sidecar's id and name from its parent's.
const SUFFIX: &str = "-sidecar-proxy";
/// Interval of the sidecar's default TCP check.
const LISTENING_INTERVAL: Duration = Duration::from_secs(10);

/// The inclusive range for automatically assigned sidecar ports; `None` if disabled.
pub type SidecarPorts = Option<(u16, u16)>;

/// Returns the id of an instance's sidecar, or `None` if it would be too long.
pub fn sidecar_id(instance: &ServiceId) -> Option<ServiceId> {
    ServiceId::try_from(format!("{instance}{SUFFIX}")).ok()
}

impl ServiceDefinition {
    /// Returns the sidecar's definition with all defaults filled in except the port.
    pub fn sidecar(&self) -> Option<Self> {
        let mut sidecar = (**self.connect.sidecar_service.as_ref()?).clone();
        sidecar.locally_registered_as_sidecar = true;
        sidecar.id = format!("{}{SUFFIX}", self.id_text());
        let or = |own: &mut String, default: &str| {
            if own.is_empty() {
                *own = default.to_owned();
            }
        };
        or(&mut sidecar.name, &format!("{}{SUFFIX}", self.name));
        or(&mut sidecar.kind, KIND_CONNECT_PROXY);
        or(&mut sidecar.address, &self.address);
        if sidecar.meta.is_empty() {
            sidecar.meta.clone_from(&self.meta);
        }
        if sidecar.tags.is_empty() {
            sidecar.tags.clone_from(&self.tags);
        }
        if sidecar.locality.is_none() {
            sidecar.locality.clone_from(&self.locality);
        }
        if sidecar.token.is_anonymous() {
            sidecar.token = self.token.clone();
        }
        let proxy = &mut sidecar.proxy;
        or(&mut proxy.destination_service_name, &self.name);
        or(&mut proxy.destination_service_id, self.id_text());
        or(&mut proxy.local_service_address, "127.0.0.1");
        if proxy.local_service_port == 0 {
            proxy.local_service_port = self.settled_port();
        }
        if proxy.local_service_socket_path.is_none() && !self.socket_path.is_empty() {
            proxy.local_service_socket_path = Some(self.socket_path.clone());
        }
        Some(sidecar)
    }

    /// Validates the sidecar, whose port may not be assigned yet.
    ///
    /// # Errors
    /// 400: the sidecar is invalid.
    pub(crate) fn validate_sidecar(&self) -> Result<(), ApiError> {
        let (Some(written), Some(mut sidecar)) = (&self.connect.sidecar_service, self.sidecar()) else { return Ok(()) };
        if !written.id.is_empty() {
            return Err(wrong("A SidecarService cannot specify an ID as this is managed by the agent"));
        }
        if written.connect.sidecar_service.is_some() {
            return Err(wrong("A SidecarService cannot have a nested SidecarService"));
        }
        if sidecar.port == 0 && sidecar.ports.is_none() {
            sidecar.port = 1;
        }
        sidecar.add_default_checks();
        sidecar.validate().map_err(|error| wrong(&error.text))
    }

    /// Adds the default checks to a sidecar that has none: a TCP check and an alias of its parent.
    pub fn add_default_checks(&mut self) {
        if self.check.is_some() || !self.checks.is_empty() {
            return;
        }
        let parent = self.proxy.destination_service_id.clone();
        let host = if self.address.is_empty() { &self.proxy.local_service_address } else { &self.address };
        let port = self.settled_port();
        let tcp = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        // A sidecar that listens only on a Unix socket gets only the alias check.
        if port != 0 {
            self.checks.push(CheckDefinition {
                name: "Connect Sidecar Listening".into(),
                tcp,
                interval: Some(LISTENING_INTERVAL),
                ..CheckDefinition::default()
            });
        }
        self.checks.push(CheckDefinition {
            name: format!("Connect Sidecar Aliasing {parent}"),
            alias_service: parent,
            ..CheckDefinition::default()
        });
    }

    /// Returns the port as the catalog stores it, which for a multi-port service is the default port.
    pub fn settled_port(&self) -> u16 {
        self.to_node_service().map_or(self.port, |service| service.port)
    }
}

/// The 400 error for an invalid `SidecarService`.
pub fn wrong(text: &str) -> ApiError {
    ApiError::bad_request(format!("Invalid SidecarService: {text}"))
}
