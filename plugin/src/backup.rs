//! `backup` and `restore`: create a `ConsulBackup` or a `ConsulRestore`, and follow it.

mod secrets;

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, ResourceExt};
use lictor_crds::backups::{
    ConsulBackup, ConsulBackupSchedule, ConsulBackupSpec, ConsulRestore, ConsulRestoreSpec, Phase, Pvc, S3, Source,
    Store,
};

use crate::cluster::{Cluster, Consent};
use crate::datacenter::Datacenter;
use crate::follow::{Progress, UNOBSERVED, Wait};
use crate::output::{OutputFlags, some_of};
use crate::{Error, FILE_NAME, Report, Result, status};

#[derive(Args)]
pub(crate) struct BackupFlags {
    /// Name of the ConsulBackup. Defaults to the datacenter's name with a random suffix.
    name: Option<String>,
    /// First writes the Secrets that a restore needs, and the datacenter's manifest, to this file of mode 0600.
    #[arg(long, value_name = "FILE")]
    save_secrets: Option<PathBuf>,
    #[command(flatten)]
    store: StoreFlags,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    output: OutputFlags,
}

#[derive(Args)]
pub(crate) struct RestoreFlags {
    /// Name of a completed ConsulBackup.
    #[arg(required_unless_present = "key", conflicts_with_all = ["key", "schedule", "pvc", "s3"])]
    backup: Option<String>,
    /// Restores this file of a store instead. Without --pvc or --s3, the store is that of the ConsulBackupSchedule.
    #[arg(long, value_name = "FILE")]
    key: Option<String>,
    #[command(flatten)]
    store: StoreFlags,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    output: OutputFlags,
}

#[derive(Args, Default)]
#[command(group(ArgGroup::new("store").args(["schedule", "pvc", "s3"])))]
#[command(group(ArgGroup::new("credentials").args(["credentials_secret", "service_account"]).requires("s3")))]
struct StoreFlags {
    /// Uses the store of this ConsulBackupSchedule.
    #[arg(long, value_name = "NAME")]
    schedule: Option<String>,
    /// A PersistentVolumeClaim in the datacenter's namespace.
    #[arg(long, value_name = "CLAIM")]
    pvc: Option<String>,
    /// A directory on that volume.
    #[arg(long, value_name = "DIRECTORY", requires = "pvc")]
    path: Option<String>,
    /// An S3 location, as s3://BUCKET/PREFIX.
    #[arg(long, value_name = "URL", requires = "credentials")]
    s3: Option<String>,
    /// A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    #[arg(long, value_name = "NAME")]
    credentials_secret: Option<String>,
    /// A ServiceAccount with a web identity for the bucket.
    #[arg(long, value_name = "NAME")]
    service_account: Option<String>,
    /// The bucket's region.
    #[arg(long, value_name = "NAME", requires = "s3")]
    region: Option<String>,
    /// The URL of an S3-compatible server.
    #[arg(long, value_name = "URL", requires = "s3")]
    endpoint: Option<String>,
    /// Puts the bucket into the URL's path instead of its host name.
    #[arg(long, requires = "s3")]
    force_path_style: bool,
    /// A Secret whose ca.crt verifies the S3 server.
    #[arg(long, value_name = "NAME", requires = "s3")]
    ca_secret: Option<String>,
}

pub(crate) async fn back_up(cluster: &Cluster, flags: BackupFlags) -> Result<Report> {
    let datacenter = cluster.datacenter().await?;
    if let Some(file) = &flags.save_secrets {
        let scheduled = status::schedules(cluster, &datacenter).await?.into_iter().map(|it| it.spec.store);
        let stores: Vec<Store> = scheduled.chain(flags.store.given()).collect();
        let names = secrets::save(cluster, &datacenter, &stores, file).await?.join(", ");
        (cluster.note)(&format!(
            "Saved the manifest and the Secrets {names} to {}. The file gives full control of the datacenter: store it \
             encrypted, outside the cluster, and save it again after each rotation.",
            file.display()
        ));
    }
    let store = flags.store.resolve(cluster, &datacenter).await?;
    let spec = ConsulBackupSpec { datacenter_name: datacenter.names.name.clone(), store, ..Default::default() };
    let backup = ConsulBackup { metadata: metadata(flags.name, &datacenter, "manual"), spec, status: None };
    let api = Api::<ConsulBackup>::namespaced(cluster.client.clone(), &datacenter.names.namespace);
    let name = api.create(&post(), &backup).await.map_err(Error::during("create the ConsulBackup"))?.name_any();
    (cluster.note)(&format!("Created ConsulBackup {}/{name}.", datacenter.names.namespace));

    let evaluate = |it: &ConsulBackup| progress(it.status.as_ref().map(|it| (it.phase, &it.conditions[..])), "backup");
    let (backup, _) = flags.wait.follow(cluster.note, &api, &name, &evaluate).await?;
    if flags.save_secrets.is_none() {
        (cluster.note)(&format!(
            "The backup does not hold the seal key, and cannot be restored without it. Keep a copy of the Secret {}/{} \
             outside the cluster: --save-secrets writes one.",
            datacenter.names.namespace,
            datacenter.names.seal_key()
        ));
    }
    let status = backup.status.clone().unwrap_or_default();
    let (key, size) = (status.key.unwrap_or_default(), status.size_bytes.unwrap_or_default());
    flags.output.render(&backup, || format!("Backup {name} is stored as {key} ({size} bytes)."))
}

pub(crate) async fn restore(cluster: &Cluster, flags: RestoreFlags) -> Result<Report> {
    let datacenter = cluster.datacenter().await?;
    datacenter.require_active()?;
    let Some(confirm) = datacenter.status.cluster_id.clone() else {
        return Err(Error::new(format!("datacenter {datacenter} has no status.clusterID: wait until it is Ready")));
    };
    let (source, origin) = match flags.backup {
        Some(name) => {
            let origin = describe(cluster, &datacenter, &name).await?;
            (Source { backup_name: Some(name), ..Source::default() }, origin)
        }
        None => {
            let origin = format!("the file {}", flags.key.as_deref().unwrap_or_default());
            let store = Some(flags.store.resolve(cluster, &datacenter).await?);
            (Source { store, key: flags.key, ..Source::default() }, origin)
        }
    };
    let consequence = format!(
        "This replaces all keys, tokens, intentions and other state of datacenter {datacenter} with {origin}. \
         Every later write is lost."
    );
    cluster.confirm(flags.consent, &consequence)?;

    let spec = ConsulRestoreSpec { datacenter_name: datacenter.names.name.clone(), source, confirm };
    let restore = ConsulRestore { metadata: metadata(None, &datacenter, "restore"), spec, status: None };
    let api = Api::<ConsulRestore>::namespaced(cluster.client.clone(), &datacenter.names.namespace);
    let name = api.create(&post(), &restore).await.map_err(Error::during("create the ConsulRestore"))?.name_any();
    (cluster.note)(&format!("Created ConsulRestore {}/{name}.", datacenter.names.namespace));

    let evaluate =
        |it: &ConsulRestore| progress(it.status.as_ref().map(|it| (it.phase, &it.conditions[..])), "restore");
    let (restore, _) = flags.wait.follow(cluster.note, &api, &name, &evaluate).await?;
    let left_out = restore.status.iter().flat_map(|status| &status.left_out).map(|it| format!("\nLeft out: {it}"));
    flags.output.render(&restore, || format!("Restored {datacenter} from {origin}.{}", left_out.collect::<String>()))
}

/// Names a backup for the confirmation. Fails unless it can be restored.
async fn describe(cluster: &Cluster, datacenter: &Datacenter, name: &str) -> Result<String> {
    let api = Api::<ConsulBackup>::namespaced(cluster.client.clone(), &datacenter.names.namespace);
    let backup = api.get(name).await.map_err(Error::during(format!("read ConsulBackup {name}")))?;
    let status = backup.status.unwrap_or_default();
    match status.completed_at.filter(|_| status.phase == Phase::Completed) {
        Some(time) => Ok(format!("the backup {name} of {}, taken at {}", backup.spec.datacenter_name, time.0)),
        None => Err(Error::new(format!(
            "ConsulBackup {name} is {:?}, and only a completed one can be restored",
            status.phase
        ))),
    }
}

impl StoreFlags {
    async fn resolve(self, cluster: &Cluster, datacenter: &Datacenter) -> Result<Store> {
        match self.given() {
            Some(store) => Ok(store),
            None => scheduled(status::schedules(cluster, datacenter).await?, self.schedule.as_deref()),
        }
    }

    fn given(&self) -> Option<Store> {
        let pvc = self.pvc.clone().map(|claim_name| Pvc { claim_name, path: self.path.clone() });
        let s3 = self.s3.as_deref().map(|url| {
            let location = url.strip_prefix("s3://").unwrap_or(url).trim_end_matches('/');
            let (bucket, prefix) = location.split_once('/').map_or((location, None), |(bucket, it)| (bucket, Some(it)));
            let mut s3 = S3::default();
            (s3.bucket, s3.prefix) = (bucket.to_owned(), prefix.map(str::to_owned));
            (s3.region, s3.endpoint) = (self.region.clone(), self.endpoint.clone());
            (s3.force_path_style, s3.ca_secret_name) = (self.force_path_style, self.ca_secret.clone());
            s3.credentials_secret_name.clone_from(&self.credentials_secret);
            s3.service_account_name.clone_from(&self.service_account);
            s3
        });
        (pvc.is_some() || s3.is_some()).then_some(Store { pvc, s3 })
    }
}

/// The store of the named schedule, or the one that all schedules share.
fn scheduled(schedules: Vec<ConsulBackupSchedule>, name: Option<&str>) -> Result<Store> {
    let mut chosen = schedules.iter().filter(|schedule| name.is_none_or(|name| name == schedule.name_any()));
    match chosen.next() {
        Some(first) if chosen.all(|other| other.spec.store == first.spec.store) => Ok(first.spec.store.clone()),
        _ if schedules.is_empty() => {
            Err(Error::new("the datacenter has no ConsulBackupSchedule to take a store from: use --pvc or --s3"))
        }
        _ => {
            let names = some_of(schedules.iter().map(ResourceExt::name_any));
            Err(Error::new(format!("choose the store with --schedule, which may be one of: {names}")))
        }
    }
}

fn progress(status: Option<(Phase, &[Condition])>, operation: &str) -> Progress {
    let Some((phase, conditions)) = status else { return Progress::Waiting(UNOBSERVED.to_owned()) };
    let ready = conditions.iter().find(|condition| condition.type_ == "Ready");
    let detail = ready.map_or_else(|| format!("{phase:?}"), |it| format!("{}: {}", it.reason, it.message));
    match phase {
        Phase::Pending | Phase::Running => Progress::Waiting(detail),
        Phase::Completed => Progress::Done(detail),
        Phase::Failed => Progress::Failed(format!("the {operation} failed: {detail}")),
    }
}

fn metadata(name: Option<String>, datacenter: &Datacenter, kind: &str) -> ObjectMeta {
    let generate_name = name.is_none().then(|| format!("{}-{kind}-", datacenter.names.name));
    ObjectMeta { name, generate_name, ..ObjectMeta::default() }
}

fn post() -> PostParams {
    PostParams { field_manager: Some(FILE_NAME.to_owned()), ..PostParams::default() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::assert_has;

    #[test]
    fn s3_url_gives_bucket_and_prefix() {
        for (url, prefix) in
            [("s3://backups/lictor/dc1/", Some("lictor/dc1")), ("s3://backups/", None), ("backups", None)]
        {
            let s3 = StoreFlags { s3: Some(url.into()), ..StoreFlags::default() }.given().unwrap().s3.unwrap();
            assert_eq!((s3.bucket.as_str(), s3.prefix.as_deref()), ("backups", prefix), "{url}");
        }
    }

    #[test]
    fn store_comes_from_schedules_only_if_they_agree_or_one_is_named() {
        let schedule = |(name, claim): &(&str, &str)| {
            let spec =
                json!({"datacenterName": "dc1", "schedule": "* * * * *", "store": {"pvc": {"claimName": claim}}});
            serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap()
        };
        let claim = |schedules: &[(&str, &str)], name| match scheduled(schedules.iter().map(schedule).collect(), name) {
            Ok(store) => store.pvc.unwrap().claim_name,
            Err(error) => error.to_string(),
        };
        assert_has(&claim(&[], None), "use --pvc or --s3");
        assert_eq!(claim(&[("hourly", "a"), ("daily", "a")], None), "a");
        assert_has(&claim(&[("hourly", "a"), ("daily", "b")], None), "one of: hourly, daily");
        assert_eq!(claim(&[("hourly", "a"), ("daily", "b")], Some("daily")), "b");
        assert_has(&claim(&[("hourly", "a")], Some("daily")), "one of: hourly");
    }
}
