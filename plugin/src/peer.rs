//! `peer`: creates a PeeringAcceptor in one cluster and a PeeringDialer in another, and copies the token.

use clap::Args;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DynamicObject, Patch, PatchParams};
use kube::{Api, ResourceExt};
use lictor_crds::policy::{Kind, PEERING_VERSION};
use serde_json::{Value, json};

use crate::cluster::{Cluster, Consent, false_condition};
use crate::connection::KubeFlags;
use crate::datacenter::Datacenter;
use crate::follow::{Progress, UNOBSERVED, Wait};
use crate::{Error, FILE_NAME, Note, Report, Result};

#[derive(Args)]
pub(crate) struct Flags {
    /// The context of the cluster that accepts. Its datacenter needs spec.gateways.mesh.
    acceptor: String,
    /// The context of the cluster that dials.
    dialer: String,
    /// What the dialer calls the acceptor. Defaults to its context.
    #[arg(long, value_name = "NAME")]
    acceptor_name: Option<String>,
    /// What the acceptor calls the dialer. Defaults to its context.
    #[arg(long, value_name = "NAME")]
    dialer_name: Option<String>,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    wait: Wait,
}

/// One cluster, and its resource for the other.
struct Side {
    cluster: Cluster,
    datacenter: Datacenter,
    kind: Kind,
    api: Api<DynamicObject>,
    peer: String,
    existing: Option<DynamicObject>,
    secret: String,
    key: String,
}

pub(crate) async fn run(kube: &KubeFlags, note: Note, flags: Flags) -> Result<Report> {
    let acceptor_name = peer_name(flags.acceptor_name.as_ref().unwrap_or(&flags.acceptor), "--acceptor-name")?;
    let dialer_name = peer_name(flags.dialer_name.as_ref().unwrap_or(&flags.dialer), "--dialer-name")?;
    let acceptor = Side::read(&kube.in_context(&flags.acceptor)?, note, Kind::PeeringAcceptor, dialer_name).await?;
    let dialer = Side::read(&kube.in_context(&flags.dialer)?, note, Kind::PeeringDialer, acceptor_name).await?;
    if acceptor.datacenter.spec.gateways.mesh.is_none() {
        return Err(Error::new(format!(
            "nothing was changed: set spec.gateways.mesh of {} in {}",
            acceptor.datacenter, flags.acceptor
        )));
    }
    if flags.acceptor == flags.dialer {
        return Err(Error::new("nothing was changed: a datacenter cannot peer with itself; name two contexts"));
    }
    if let Some(side) = [&acceptor, &dialer].into_iter().find(|side| side.existing.is_some()) {
        let consequence = format!(
            "{} {} exists. It gets a new token, which replaces any other peer of that name.",
            side.kind.name(),
            side.peer
        );
        side.cluster.confirm(flags.consent, &consequence)?;
    }
    let earlier = acceptor.existing.as_ref().and_then(|it| it.annotations().get(PEERING_VERSION)?.parse::<u64>().ok());
    let version = earlier.unwrap_or(0).saturating_add(1);
    acceptor.apply(version).await?;
    acceptor.wait_for(flags.wait, "Synced", &|status| status["latestPeeringVersion"] == version).await?;
    let copy = copy_token(&acceptor, &dialer).await?;
    dialer.apply(version).await?;
    dialer.wait_for(flags.wait, "Active", &|status| status["secret"]["resourceVersion"] == copy).await?;
    acceptor.wait_for(flags.wait, "Active", &|_| true).await?;
    Ok(Report::text(format!(
        "{acceptor_name} and {dialer_name} are peers. List what each may call in the other's ExportedServices, and allow it in ServiceIntentions."
    )))
}

fn peer_name<'a>(name: &'a str, flag: &str) -> Result<&'a str> {
    if lictor_peering::names::is_label(name) {
        return Ok(name);
    }
    Err(Error::new(format!("{name:?} cannot name a peer: set {flag} to lower-case letters, digits and inner hyphens")))
}

/// Returns the resource version of the copy.
async fn copy_token(from: &Side, to: &Side) -> Result<String> {
    let original =
        from.secrets().get(&from.secret).await.map_err(Error::during(format!("read Secret {}", from.secret)))?;
    let data = json!({ &to.key: original.data.unwrap_or_default().get(&from.key) });
    let copy = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": to.secret }, "data": data });
    let written = to.secrets().patch(&to.secret, &PatchParams::apply(FILE_NAME).force(), &Patch::Apply(copy)).await;
    Ok(written.map_err(Error::during(format!("write Secret {}", to.secret)))?.resource_version().unwrap_or_default())
}

impl Side {
    async fn read(kube: &KubeFlags, note: Note, kind: Kind, peer: &str) -> Result<Self> {
        let cluster = Cluster::connect(kube, note).await?;
        let datacenter = cluster.datacenter().await?;
        let api = cluster.policy_api(kind, Some(&datacenter.names.namespace));
        let existing = api.get_opt(peer).await.map_err(Error::during(format!("read {} {peer}", kind.name())))?;
        let written =
            |field: &str| existing.as_ref()?.data["spec"]["peer"]["secret"][field].as_str().map(str::to_owned);
        let secret = written("name").unwrap_or_else(|| format!("peering-token-{peer}"));
        let key = written("key").unwrap_or_else(|| "data".to_owned());
        Ok(Self { cluster, datacenter, kind, api, peer: peer.to_owned(), existing, secret, key })
    }

    fn secrets(&self) -> Api<Secret> {
        Api::namespaced(self.cluster.client.clone(), &self.datacenter.names.namespace)
    }

    async fn apply(&self, version: u64) -> Result<()> {
        let annotations =
            json!({ PEERING_VERSION: version.to_string(), "lictor.dev/datacenter": self.datacenter.to_string() });
        let resource = json!({
            "apiVersion": self.kind.api_version(),
            "kind": self.kind.name(),
            "metadata": { "name": self.peer, "annotations": annotations },
            "spec": { "peer": { "secret": { "name": self.secret, "key": self.key, "backend": "kubernetes" } } },
        });
        let applied = self.api.patch(&self.peer, &PatchParams::apply(FILE_NAME).force(), &Patch::Apply(resource)).await;
        applied.map(drop).map_err(Error::during(format!("apply {} {}", self.kind.name(), self.peer)))
    }

    /// Waits until a status for which `is_current` holds has a true `condition`.
    async fn wait_for(&self, wait: Wait, condition: &str, is_current: &dyn Fn(&Value) -> bool) -> Result<()> {
        let evaluate = |resource: &DynamicObject| match false_condition(resource, "Synced")
            .or_else(|| false_condition(resource, condition))
        {
            Some(problem) if problem.starts_with("Conflict") => Progress::Failed(problem),
            Some(problem) => Progress::Waiting(problem),
            None if is_current(&resource.data["status"]) => Progress::Done(String::new()),
            None => Progress::Waiting(UNOBSERVED.to_owned()),
        };
        wait.follow(self.cluster.note, &self.api, &self.peer, &evaluate).await.map(drop)
    }
}
