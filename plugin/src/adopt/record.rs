//! The progress of an adoption and what undoes it. It is a Secret, because registrations have tokens.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufReader, Read};
use std::time::Duration;

use flate2::Compression;
use flate2::read::{GzDecoder, GzEncoder};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::PostParams;
use kube::{Api, ResourceExt};
use lictor_runtime::{Rng, SystemRng};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::catalog_sync::CatalogSync;
use super::registrations::Registrations;
use super::release::{Release, config_directory, leads_only_to_node_agents};
use super::sessions::Suspects;
use super::{Adoption, controllers};
use crate::cluster::Cluster;
use crate::datacenter::Datacenter;
use crate::{Error, Result};

const KEY: &str = "adoption.json";
/// A Secret holds 1 MiB. This leaves room for the record's other fields.
const REGISTRATIONS_BYTES_MAX: usize = 900 << 10;
/// A larger record is compressed. Release 0.5.0 reads only one that is not.
const PLAIN_BYTES_MAX: usize = 512 << 10;
const DECOMPRESSED_BYTES_MAX: u64 = 256 << 20;

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Stage {
    /// Consul serves.
    #[default]
    Idle,
    /// Consul may be fenced, and no client has reached Lictor.
    Copying,
    /// Clients may have written to Lictor.
    Switching,
    Done,
    /// Lictor may hibernate, and Consul may serve.
    Undoing,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Record {
    pub stage: Stage,
    release: String,
    /// Counts the writes. Kubernetes would give an unchanged Secret no new resource version.
    writes: u64,
    /// How long the locks of the side that was stopped may still be believed.
    pub lock_wait: Duration,
    pub services: BTreeMap<String, OriginalService>,
    /// Those that get the fence.
    pub config_maps: BTreeSet<String>,
    pub registrations: Vec<Registrations>,
    /// Whether the datacenter's configuration and the rehearsal are still due. Release 0.5.0 wrote none of the following.
    #[serde(default)]
    pub needs_preparation: bool,
    /// Whether no agent has been restarted for the fence yet.
    #[serde(default)]
    pub is_before_fence: bool,
    #[serde(default)]
    pub suspects: Suspects,
    /// Whether an undo has yet to see Lictor stop, so that it may lack a session.
    #[serde(default)]
    pub is_stopping_lictor: bool,
    /// The Deployments that are stopped, by name.
    #[serde(default)]
    pub controllers: BTreeMap<String, controllers::Original>,
    #[serde(default)]
    pub catalog_sync: CatalogSync,
    /// A random number of the run that has written last.
    #[serde(default)]
    writer: u64,
    /// When this run has completed the fence.
    #[serde(skip)]
    pub fenced_at: Option<Instant>,
    /// Of the Secret. A second command that runs meanwhile fails at its next write.
    #[serde(skip)]
    resource_version: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct OriginalService {
    pub selector: BTreeMap<String, String>,
    pub publish_not_ready_addresses: Option<bool>,
    /// Whether it leads to the API of the node agents, and to no server.
    pub is_of_node_agents: bool,
}

fn name(datacenter: &Datacenter) -> String {
    format!("{}-adoption", datacenter.names.name)
}

impl Record {
    pub(super) async fn load(cluster: &Cluster, datacenter: &Datacenter, release: &Release) -> Result<Self> {
        let name = name(datacenter);
        let writer = SystemRng.below(u64::MAX);
        let secret = Api::<Secret>::namespaced(cluster.client.clone(), &release.namespace).get_opt(&name).await;
        let Some(secret) = secret.map_err(Error::during(format!("read Secret {name}")))? else {
            return Ok(Self { release: release.name.clone(), writer, ..Self::default() });
        };

        let record = of_secret(&secret)?;
        if record.release != release.name {
            return Err(Error::new(format!("Secret {name} records the adoption of the release {}", record.release)));
        }

        Ok(Self { resource_version: secret.resource_version(), writer, ..record })
    }

    /// Records the objects as they are before any change.
    pub(super) async fn begin(&mut self, adoption: &Adoption<'_>, lock_wait: Duration) -> Result<()> {
        let Adoption { cluster, release, .. } = adoption;

        let pods = release.pods(cluster).await?;

        self.services.clear();
        for service in release.services(cluster).await? {
            let name = service.name_any();
            let is_of_node_agents = leads_only_to_node_agents(&service, &pods);
            let spec = service.spec.unwrap_or_default();
            let original = OriginalService {
                selector: spec.selector.unwrap_or_default(),
                publish_not_ready_addresses: spec.publish_not_ready_addresses,
                is_of_node_agents,
            };
            self.services.insert(name, original);
        }

        let deployments = controllers::deployments(adoption).await?;
        self.controllers = controllers::originals(&deployments);
        self.catalog_sync = CatalogSync::find(&deployments);

        self.needs_preparation = true;
        self.is_before_fence = true;
        self.config_maps = pods.iter().filter_map(config_directory).map(|directory| directory.config_map).collect();
        self.registrations.clear();
        self.lock_wait = lock_wait;
        self.suspects = Suspects::default();
        self.save(adoption, Stage::Copying).await
    }

    /// Fails if another run has written since this one last did, and makes every other run fail at its next write.
    pub(super) async fn claim(&mut self, adoption: &Adoption<'_>) -> Result<()> {
        self.save(adoption, self.stage).await
    }

    pub(super) async fn save(&mut self, adoption: &Adoption<'_>, stage: Stage) -> Result<()> {
        self.stage = stage;
        self.writes += 1;

        let name = name(&adoption.datacenter);
        let content = encode(self)?;
        let mut secret = Secret { data: Some([(KEY.to_owned(), ByteString(content))].into()), ..Secret::default() };
        secret.metadata.name = Some(name.clone());
        secret.metadata.resource_version.clone_from(&self.resource_version);

        let secrets = Api::<Secret>::namespaced(adoption.cluster.client.clone(), &adoption.release.namespace);
        let write = async |secret: &Secret| {
            let written = match secret.metadata.resource_version {
                Some(_) => secrets.replace(&name, &PostParams::default(), secret).await,
                None => secrets.create(&PostParams::default(), secret).await,
            };
            written.map_err(Error::during(format!("write Secret {name}")))
        };
        let mut saved = write(&secret).await;

        // A write of this run can land although Ctrl-C or a timeout has ended its call.
        if saved.as_ref().is_err_and(Error::is_conflict)
            && let Ok(stored) = secrets.get(&name).await
            && of_secret(&stored).is_ok_and(|stored| stored.writer == self.writer)
        {
            secret.metadata.resource_version = stored.resource_version();
            saved = write(&secret).await;
        }

        match saved {
            Ok(saved) => self.resource_version = saved.resource_version(),
            Err(error) if error.is_conflict() => return Err(error.with_fix("another run of adopt has taken over")),
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

/// Fails if a record with these could not be saved.
pub(super) fn require_room(registrations: &[Registrations]) -> Result<()> {
    let bytes = encode(&registrations)?.len();
    if bytes <= REGISTRATIONS_BYTES_MAX {
        return Ok(());
    }

    Err(Error::new(format!(
        "the agents' registrations take {bytes} bytes, and {REGISTRATIONS_BYTES_MAX} fit into a Secret: deregister some, \
         and register them again after the adoption"
    )))
}

fn of_secret(secret: &Secret) -> Result<Record> {
    let content = secret.data.as_ref().and_then(|data| data.get(KEY)).map_or(&[][..], |content| &content.0);
    // The parser's error could quote a token.
    decode(content).map_err(|_| Error::new(format!("Secret {} is not of this command", secret.name_any())))
}

fn encode(content: &impl Serialize) -> Result<Vec<u8>> {
    const ENCODE: &str = "encode the progress";
    let plain = serde_json::to_vec(content).map_err(Error::during(ENCODE))?;
    if plain.len() <= PLAIN_BYTES_MAX {
        return Ok(plain);
    }

    let mut compressed = Vec::new();
    GzEncoder::new(&plain[..], Compression::default()).read_to_end(&mut compressed).map_err(Error::during(ENCODE))?;
    Ok(compressed)
}

fn decode(content: &[u8]) -> serde_json::Result<Record> {
    if content.starts_with(b"{") {
        return serde_json::from_slice(content);
    }
    serde_json::from_reader(BufReader::new(GzDecoder::new(content).take(DECOMPRESSED_BYTES_MAX)))
}

#[cfg(test)]
mod tests {
    use lictor_runtime::SeededRng;
    use serde_json::{Value, from_value, json};

    use super::*;

    fn registrations(count: usize, token: impl Fn() -> String) -> Vec<Registrations> {
        let request = |number| json!({"path": "", "body": {"ID": number, "Notes": "n".repeat(500)}, "token": token()});
        vec![from_value(json!({"node": "n1", "requests": Value::from_iter((0..count).map(request))})).unwrap()]
    }

    #[test]
    fn small_and_large_records_fit_a_secret_and_are_read_again() {
        for count in [1, 5000] {
            let record = Record { registrations: registrations(count, String::new), ..Record::default() };
            let content = encode(&record).unwrap();

            assert!(content.len() < 1 << 20 && require_room(&record.registrations).is_ok());
            assert_eq!(decode(&content).unwrap().registrations[0].ids().count(), count);
        }
    }

    #[test]
    fn registrations_that_do_not_fit_are_rejected() {
        let rng = SeededRng::new(1);
        let token = || String::from_iter((0..200).map(|_| rng.below(u64::MAX).to_string()));

        assert!(require_room(&registrations(1000, token)).is_err());
    }
}
