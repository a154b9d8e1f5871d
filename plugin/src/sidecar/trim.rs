//! Reduces a pod to what the checks of a complete datacenter read. A complete one takes about 75 kB of memory.

use k8s_openapi::api::core::v1::{Container, ContainerStatus, EnvVar, Pod, PodSpec, PodStatus};
use lictor_operator::shared::SIDECAR;

use super::{CA_VARIABLE, Sidecar};

/// The sidecar's variables that describe the pod.
const VARIABLES: [&str; 2] = [lictor_pod::CONFIG_VARIABLE, lictor_redirect::CONFIG_VARIABLE];

impl Sidecar {
    /// Of the application's containers, retains only the ports.
    pub(super) fn trimmed(self) -> Self {
        let Pod { mut metadata, spec, status } = self.pod;
        metadata.managed_fields = None;
        if let Some(annotations) = &mut metadata.annotations {
            annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
        }

        let container = Container {
            image: self.container.image.clone(),
            env: Some(variables(&self.container, &[VARIABLES[0], VARIABLES[1], CA_VARIABLE])),
            security_context: self.container.security_context.clone(),
            ports: None,
            ..trim_container(&self.container)
        };
        let pod = Pod { metadata, spec: spec.map(trim_spec), status: status.map(trim_status) };

        // A clone has no spare capacity, which is a multiple of these large types.
        Self { pod: pod.clone(), container: container.clone(), datacenter: self.datacenter }
    }
}

fn trim_spec(spec: PodSpec) -> PodSpec {
    let is_read = |container: &&Container| container.name == SIDECAR || container.ports.is_some();
    let trim_all = |containers: &[Container]| containers.iter().filter(is_read).map(trim_container).collect();

    PodSpec {
        containers: trim_all(&spec.containers),
        init_containers: spec.init_containers.as_deref().map(trim_all),
        host_ipc: spec.host_ipc,
        host_network: spec.host_network,
        node_name: spec.node_name,
        restart_policy: spec.restart_policy,
        service_account_name: spec.service_account_name,
        ..PodSpec::default()
    }
}

fn trim_container(container: &Container) -> Container {
    let mut trimmed =
        Container { name: container.name.clone(), ports: container.ports.clone(), ..Container::default() };
    if container.name == SIDECAR {
        trimmed.args.clone_from(&container.args);
        trimmed.env = Some(variables(container, &VARIABLES));
    }

    trimmed
}

fn variables(container: &Container, names: &[&str]) -> Vec<EnvVar> {
    container.env.iter().flatten().filter(|variable| names.contains(&variable.name.as_str())).cloned().collect()
}

fn trim_status(status: PodStatus) -> PodStatus {
    let sidecar = status.init_container_statuses.into_iter().flatten().find(|state| state.name == SIDECAR);
    let sidecar = sidecar.map(|ContainerStatus { name, started, ready, .. }| {
        vec![ContainerStatus { name, started, ready, ..ContainerStatus::default() }]
    });

    PodStatus {
        init_container_statuses: sidecar,
        pod_ip: status.pod_ip,
        pod_ips: status.pod_ips,
        ..PodStatus::default()
    }
}
