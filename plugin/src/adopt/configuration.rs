//! Gives the datacenter the configuration of Consul's agents, before it has any client.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kube::api::Patch;
use lictor_config::flat;
use lictor_crds::v1alpha1::{ConsulDatacenter, ConsulDatacenterSpec};
use lictor_operator::shared::{Agents, check_config};
use serde_json::{Map, Value, json};

use super::agent::{Agent, each};
use super::plan::Findings;
use super::settings::{self, Carried, Observed};
use super::sources::{self, ANONYMOUS, DEFAULT_TOKEN, DNS_TOKEN};
use super::switch::patch_params;
use super::tls::ServerTls;
use super::{Adoption, release, restart};
use crate::datacenter::Datacenter;
use crate::{Error, Result};

const GOSSIP_PORT: i32 = 8301;

/// The datacenter as it must be.
pub(super) struct Configuration {
    spec: ConsulDatacenterSpec,
    /// The content of each Secret, by its name.
    secrets: BTreeMap<String, BTreeMap<&'static str, String>>,
    tls: Option<ServerTls>,
    /// What is carried over, as lines of the plan.
    pub lines: Vec<String>,
}

impl Configuration {
    pub(super) async fn read(adoption: &Adoption<'_>, agents: &[Agent], findings: &mut Findings) -> Result<Self> {
        let observe = async |agent: &Agent| {
            let running = agent.config().await?;
            Ok(Observed { pod: agent.pod.clone(), sources: sources::read(agent, &running).await?, running })
        };
        let observed = each(agents, observe).await?;
        let has_https = observed.iter().any(|agent| agent.running.https.is_open());

        let (servers, node_agents): (Vec<_>, Vec<_>) =
            observed.into_iter().partition(|agent| release::is_server(&agent.pod));
        let mut configuration = Self::new(&adoption.datacenter, &servers, &node_agents, findings);

        if has_https {
            configuration.tls = ServerTls::read(adoption, findings).await?;
            configuration.add_tls(&adoption.datacenter);
        }
        Ok(configuration)
    }

    fn new(datacenter: &Datacenter, servers: &[Observed], node_agents: &[Observed], findings: &mut Findings) -> Self {
        let mut configuration =
            Self { spec: datacenter.spec.clone(), secrets: BTreeMap::new(), tls: None, lines: Vec::new() };
        let mut of_servers = settings::classify(servers, Agents::Servers, findings);
        let mut of_node_agents = settings::classify(node_agents, Agents::NodeAgents, findings);
        settings::leave_dns_to_servers(&mut of_node_agents, &of_servers, findings);

        if servers.iter().any(|server| server.running.has_acls()) {
            // The operator's token for DNS reads every service. Any of Consul's agents answered with its own.
            let tokens = [&of_servers, &of_node_agents]
                .map(|carried| carried.secret.get(DNS_TOKEN).or(carried.secret.get(DEFAULT_TOKEN)));
            let token = tokens.into_iter().flatten().next().cloned().unwrap_or_else(|| ANONYMOUS.into());
            of_servers.secret.insert(DNS_TOKEN.to_owned(), token);

            // The import has the anonymous token's own policies.
            configuration.spec.acl.anonymous_read = false;
        } else {
            of_servers.plain.insert("acl.ignore_unknown_tokens".to_owned(), true.into());

            let secret = datacenter.names.bootstrap_token();
            findings.differences.insert(format!(
                "/v1/snapshot, /v1/acl, and unnamed queries and tokens in /v1/query need the token in Secret {secret}"
            ));
        }

        if !node_agents.is_empty() {
            configuration.add_node_agents(node_agents, findings);
        }
        configuration.add_keys(
            datacenter,
            [(Agents::Servers, of_servers), (Agents::NodeAgents, of_node_agents)],
            findings,
        );
        configuration
    }

    fn add_node_agents(&mut self, observed: &[Observed], findings: &mut Findings) {
        let containers = observed.iter().filter_map(|agent| release::container(&agent.pod));
        let ports = containers.flat_map(|container| container.ports.iter().flatten());
        let mut ports = BTreeSet::from_iter(ports.filter_map(|port| port.host_port));
        let all = |holds: fn(&Observed) -> Option<bool>| observed.iter().all(|agent| holds(agent) == Some(true));

        let agents = self.spec.node_agents.get_or_insert_default();
        agents.http = Some(ports.remove(&8500) && all(|agent| Some(agent.running.http.is_open())));
        agents.https = ports.remove(&8501) && all(|agent| Some(agent.running.https.is_open()));
        agents.use_node_name =
            all(|agent| Some(*agent.pod.spec.as_ref()?.node_name.as_ref()? == agent.running.node_name));
        agents.use_node_address =
            all(|agent| Some(*agent.pod.status.as_ref()?.host_ip.as_ref()? == agent.running.address));

        if agents.http == Some(false) && !agents.https {
            findings
                .obstacles
                .insert("Consul's node agents serve neither the host port 8500 nor 8501, as Lictor's must".into());
        }
        if agents.https && self.spec.tls.issuer_ref.is_some() {
            let fix = "name a Secret with that key in spec.tls.caSecretName, instead of issuerRef";
            findings.obstacles.insert(format!("HTTPS at the node agents needs the key of the CA: {fix}"));
        }
        if !agents.use_node_name {
            findings.differences.insert("the node agents are named after Lictor's pods".into());
        }
        if agents.https && observed.iter().any(|agent| agent.running.has_auto_encrypt) {
            let difference = "the node agents' certificates are from the servers' CA, and no longer from auto-encrypt: \
                              their clients must trust that CA";
            findings.differences.insert(difference.into());
        }
        for port in ports.into_iter().filter(|port| *port != GOSSIP_PORT) {
            findings
                .differences
                .insert(format!("port {port} of the nodes is closed: node agents serve no gRPC or DNS"));
        }
    }

    fn add_keys(&mut self, datacenter: &Datacenter, groups: [(Agents, Carried); 2], findings: &mut Findings) {
        let name = format!("{}-adopted-config", datacenter.names.name);
        let mut files = BTreeMap::new();

        for (agents, Carried { plain, secret }) in &groups {
            let keys = Vec::from_iter(plain.keys().chain(secret.keys()).map(String::as_str)).join(", ");
            if !keys.is_empty() {
                self.lines.push(format!("The {} get {keys}.", settings::noun(*agents)));
            }

            // The datacenter's other keys stay, and so does its formatting if nothing is new.
            let mut extra = flat::merge(agents.extra_config(&self.spec).and_then(flat::parse)).values;
            if plain.iter().any(|(key, value)| extra.get(key) != Some(value)) {
                extra.extend(plain.clone());
                let field = match agents {
                    Agents::Servers => &mut self.spec.servers.extra_config,
                    _ => &mut self.spec.node_agents.get_or_insert_default().extra_config,
                };
                *field = Some(flat::nest(&extra).to_string());
            }

            let content = flat::nest(secret).to_string();
            let mut resource = ConsulDatacenter::new(&datacenter.names.name, self.spec.clone());
            resource.metadata.namespace = Some(datacenter.names.namespace.clone());
            if let Err(cause) = check_config(&resource, *agents, &content) {
                let noun = settings::noun(*agents);
                findings.obstacles.insert(format!("change in Consul what Lictor's {noun} would reject: {cause}"));
            }
            files.insert(agents.secret_key(), content);
        }

        let has_secrets = groups.iter().any(|(_, carried)| !carried.secret.is_empty());
        match &self.spec.config_secret_name {
            // That of an earlier attempt is rewritten.
            current if !has_secrets && current.as_ref() != Some(&name) => {}
            Some(other) if *other != name => {
                let fix = format!("remove spec.configSecretName, and add the content of {other} to {name} afterwards");
                findings.obstacles.insert(format!("the agents' tokens need a Secret: {fix}"));
            }
            _ => {
                self.spec.config_secret_name = Some(name.clone());
                self.secrets.insert(name, files);
            }
        }
    }

    fn add_tls(&mut self, datacenter: &Datacenter) {
        let Some(tls) = &self.tls else { return };
        self.lines.push("The servers get Consul's CA, and the names in its servers' certificate.".to_owned());

        let names = &mut self.spec.tls.extra_names;
        names.extend(Vec::from_iter(tls.names.iter().filter(|name| !names.contains(name)).cloned()));

        if let Some(key) = &tls.ca_key {
            let name = format!("{}-adopted-ca", datacenter.names.name);
            self.spec.tls.ca_secret_name = Some(name.clone());
            self.secrets.insert(name, [("tls.crt", tls.ca.clone()), ("tls.key", key.clone())].into());
        }
    }

    /// The merge patch for the spec of `datacenter`; `None` if it needs none.
    pub(super) fn patch(&self, datacenter: &Datacenter) -> Option<Value> {
        changes(&json!(datacenter.spec), &json!(self.spec))
    }

    /// Returns once every server runs with it.
    pub(super) async fn apply(&self, adoption: &Adoption<'_>) -> Result<()> {
        let Adoption { cluster, datacenter, .. } = adoption;
        let secrets = Api::<Secret>::namespaced(cluster.client.clone(), &datacenter.names.namespace);

        for (name, content) in &self.secrets {
            let secret =
                json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": content});
            let written = secrets.patch(name, &patch_params().force(), &Patch::Apply(secret)).await;
            written.map_err(Error::during(format!("write Secret {name}")))?;
        }
        if let Some(spec) = self.patch(datacenter) {
            cluster.patch(datacenter, json!({"spec": spec})).await?;
        }

        restart::outdated_servers(adoption, self.tls.as_ref()).await
    }
}

fn changes(old: &Value, new: &Value) -> Option<Value> {
    if old == new {
        return None;
    }
    let (Value::Object(old_fields), Value::Object(new_fields)) = (old, new) else { return Some(new.clone()) };

    let keys = old_fields.keys().chain(new_fields.keys());
    Some(Map::from_iter(keys.filter_map(|key| Some((key.clone(), changes(&old[key], &new[key])?)))).into())
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    fn observed(config: &str, has_acls: bool) -> Observed {
        let container = json!({"name": "consul", "ports": [{"containerPort": 8501, "hostPort": 8501}]});
        let pod = json!({
            "metadata": {"name": "consul-x"}, "spec": {"nodeName": "n1", "containers": [container]},
            "status": {"hostIP": "10.0.0.1", "podIP": "10.1.0.1"},
        });
        let running = json!({
            "ACLsEnabled": has_acls, "NodeName": "n1", "AdvertiseAddrLAN": "10.0.0.1", "HTTPSAddrs": ["tcp://0.0.0.0:8501"],
        });

        Observed {
            pod: from_value(pod).unwrap(),
            running: from_value(running).unwrap(),
            sources: flat::merge(flat::parse(config)),
        }
    }

    fn datacenter(spec: Value) -> Datacenter {
        from_value::<ConsulDatacenter>(json!({"metadata": {"name": "dc1", "namespace": "a"}, "spec": spec}))
            .unwrap()
            .into()
    }

    #[test]
    fn node_agents_keep_their_identity_listeners_limits_and_token() {
        let datacenter = datacenter(json!({"acl": {"anonymousRead": true}, "nodeAgents": {}}));
        let agent = observed(r#"acl_token = "hush" limits { kv_max_value_size = 2097152 }"#, true);
        let mut findings = Findings::default();
        let configuration = Configuration::new(&datacenter, &[observed("", true)], &[agent], &mut findings);

        let agents = json!({
            "http": false, "https": true, "useNodeName": true, "useNodeAddress": true,
            "extraConfig": r#"{"limits":{"kv_max_value_size":2097152}}"#,
        });
        let patch =
            json!({"acl": {"anonymousRead": false}, "configSecretName": "dc1-adopted-config", "nodeAgents": agents});
        assert_eq!(findings.obstacles, BTreeSet::new());
        assert_eq!(configuration.patch(&datacenter), Some(patch));

        let files = &configuration.secrets["dc1-adopted-config"];
        assert_eq!(files["agent.hcl"], r#"{"acl":{"tokens":{"default":"hush"}}}"#);
        assert_eq!(files["server.hcl"], r#"{"acl":{"tokens":{"dns":"hush"}}}"#);
    }

    #[test]
    fn own_keys_of_the_datacenter_stay_and_a_second_run_changes_nothing() {
        let servers = [observed("", false)];
        let first = datacenter(json!({"servers": {"extraConfig": "log_json = true"}}));
        let spec = Configuration::new(&first, &servers, &[], &mut Findings::default()).spec;

        let extra = Value::from(flat::parse(spec.servers.extra_config.as_ref().unwrap()).unwrap());
        assert_eq!(extra, json!({"acl": {"ignore_unknown_tokens": true}, "log_json": true}));

        let second = datacenter(json!(spec));
        assert_eq!(Configuration::new(&second, &servers, &[], &mut Findings::default()).patch(&second), None);
    }
}
