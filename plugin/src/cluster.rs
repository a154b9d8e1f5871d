//! The user's cluster: finds datacenters, lists objects, and asks before a destructive step.

use std::fmt::Debug;
use std::io::IsTerminal;
use std::time::Duration;

use clap::Args;
use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client, ResourceExt};
use lictor_crds::policy::{Kind, VERSION};
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_operator::shared::{INJECTED_LABEL, Salvaged, with_deadline};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::connection::KubeFlags;
use crate::datacenter::Datacenter;
use crate::output::some_of;
use crate::sidecar::Sidecar;
use crate::{Error, FILE_NAME, Note, Result};

/// Objects per page of a list.
const PAGE_SIZE: u32 = 100;

/// A connection to a cluster, with the user's selection.
#[derive(Clone)]
pub(crate) struct Cluster {
    /// Every call has a deadline.
    pub client: Client,
    /// For port-forwards, which outlive a deadline.
    pub streaming: Client,
    pub request_timeout: Duration,
    /// The flag `-n`.
    pub chosen_namespace: Option<String>,
    /// The flag `--datacenter`.
    pub chosen_datacenter: Option<String>,
    pub note: Note,
    /// What a port-forward reaches instead of a pod: by the pod's name, or the empty one for any server.
    #[cfg(test)]
    pub fakes: std::collections::BTreeMap<String, crate::testing::Responses>,
}

#[derive(Args, Clone, Copy)]
pub(crate) struct Consent {
    /// Do not ask for confirmation.
    #[arg(short, long)]
    yes: bool,
}

impl Cluster {
    pub(crate) async fn connect(flags: &KubeFlags, note: Note) -> Result<Self> {
        let streaming = flags.client(note).await?;
        Ok(Self {
            client: with_deadline(streaming.clone(), flags.request_timeout),
            streaming,
            request_timeout: flags.request_timeout,
            chosen_namespace: flags.namespace.clone(),
            chosen_datacenter: flags.datacenter.clone(),
            note,
            #[cfg(test)]
            fakes: Default::default(),
        })
    }

    /// The user's name at the API server, if it reports one.
    pub(crate) async fn user(&self) -> Option<String> {
        let reviews = Api::<SelfSubjectReview>::all(self.client.clone());
        let review = reviews.create(&PostParams::default(), &SelfSubjectReview::default()).await;
        review.ok()?.status?.user_info?.username
    }

    /// The namespace of `-n`, else of the context.
    pub(crate) fn namespace(&self) -> &str {
        self.chosen_namespace.as_deref().unwrap_or(self.client.default_namespace())
    }

    /// The selected datacenters, of which there is at least one.
    pub(crate) async fn datacenters(&self) -> Result<Vec<Datacenter>> {
        let datacenters = self.find_datacenters().await?;
        if !datacenters.is_empty() {
            return Ok(datacenters);
        }
        let name = self.chosen_datacenter.as_ref().map(|name| format!(" named {name}")).unwrap_or_default();
        let scope = self.chosen_namespace.as_ref().map_or("any namespace".to_owned(), |it| format!("namespace {it}"));
        Err(Error::new(format!("no ConsulDatacenter{name} in {scope}: see 'kubectl get consuldatacenters -A'")))
    }

    /// The selected datacenters.
    pub(crate) async fn find_datacenters(&self) -> Result<Vec<Datacenter>> {
        let near = self.datacenters_in(Some(self.namespace())).await;
        let is_empty = near.as_ref().map_or_else(Error::is_forbidden, Vec::is_empty);
        if self.chosen_namespace.is_some() || !is_empty {
            return near;
        }
        self.datacenters_in(None).await.map_err(|error| match error.is_forbidden() {
            true => error.with_fix("name the datacenter's namespace with -n"),
            false => error,
        })
    }

    /// The one selected datacenter.
    pub(crate) async fn datacenter(&self) -> Result<Datacenter> {
        <[Datacenter; 1]>::try_from(self.datacenters().await?).map(|[only]| only).map_err(|all| {
            Error::new(format!("several datacenters match: {}; choose one with -n and --datacenter", some_of(all)))
        })
    }

    /// The datacenter for a verb whose `-n` selects workloads: that of the namespace's pods, else the one in that
    /// namespace, else the only one.
    pub(crate) async fn datacenter_of_workloads(&self) -> Result<Datacenter> {
        if let (Some(namespace), None) = (&self.chosen_namespace, &self.chosen_datacenter) {
            let params = ListParams::default().labels(&format!("{INJECTED_LABEL}=true")).limit(1);
            // Without pods, or the permission to list them, the search below still finds a sole datacenter.
            let pods = Api::<Pod>::namespaced(self.client.clone(), namespace).list(&params).await;
            if let Some(sidecar) = pods.into_iter().flatten().find_map(Sidecar::of) {
                return self.datacenter_of(&sidecar).await;
            }
        }

        let has_datacenter = async || self.find_datacenters().await.is_ok_and(|datacenters| !datacenters.is_empty());
        if self.chosen_namespace.is_some() && has_datacenter().await {
            return self.datacenter().await;
        }

        Self { chosen_namespace: None, ..self.clone() }.datacenter().await
    }

    /// The datacenters of one namespace or of all, that `--datacenter` allows.
    pub(crate) async fn datacenters_in(&self, namespace: Option<&str>) -> Result<Vec<Datacenter>> {
        let listed = match self.datacenter_resources(namespace).await {
            Err(error) if error.is_not_found() => {
                return Err(Error::new("the cluster has no ConsulDatacenter CRD: install Lictor, or check --context"));
            }
            listed => listed?,
        };
        let is_chosen =
            |it: &ConsulDatacenter| self.chosen_datacenter.as_ref().is_none_or(|name| *name == it.name_any());
        Ok(listed.into_iter().filter(is_chosen).map(Datacenter::from).collect())
    }

    /// The ConsulDatacenters of one namespace or of all. One that cannot be decoded lacks the field that fails.
    pub(crate) async fn datacenter_resources(&self, namespace: Option<&str>) -> Result<Vec<ConsulDatacenter>> {
        let api: Api<Salvaged> = match namespace {
            Some(namespace) => Api::namespaced(self.client.clone(), namespace),
            None => Api::all(self.client.clone()),
        };

        list_with(&api, ListParams::default(), "ConsulDatacenters", |salvaged| Some(salvaged.0)).await
    }

    /// The datacenter of a pod.
    pub(crate) async fn datacenter_of(&self, sidecar: &Sidecar) -> Result<Datacenter> {
        let names = &sidecar.datacenter;
        let operation = format!("read the ConsulDatacenter {}/{} of pod {sidecar}", names.namespace, names.name);
        let resource = Api::<Salvaged>::namespaced(self.client.clone(), &names.namespace).get(&names.name).await;
        Ok(resource.map_err(Error::during(operation))?.0.into())
    }

    /// The datacenters of a namespace.
    pub(crate) fn datacenter_api(&self, namespace: &str) -> Api<ConsulDatacenter> {
        Api::namespaced(self.client.clone(), namespace)
    }

    /// Applies a merge patch. It fails, instead of being dropped, if the installed CRD lacks a field.
    pub(crate) async fn patch(&self, datacenter: &Datacenter, patch: Value) -> Result<()> {
        let params = PatchParams { field_manager: Some(FILE_NAME.to_owned()), ..PatchParams::default() };
        let (api, params) = (self.datacenter_api(&datacenter.names.namespace), params.validation_strict());
        let patched = api.patch(&datacenter.names.name, &params, &Patch::Merge(patch)).await;
        patched.map(drop).map_err(Error::during(format!("patch ConsulDatacenter {datacenter}")))
    }

    pub(crate) fn policy_api(&self, kind: Kind, namespace: Option<&str>) -> Api<DynamicObject> {
        let gvk = GroupVersionKind::gvk(kind.group(), VERSION, kind.name());
        let resource = ApiResource::from_gvk_with_plural(&gvk, kind.plural());
        match namespace {
            Some(namespace) => Api::namespaced_with(self.client.clone(), namespace, &resource),
            None => Api::all_with(self.client.clone(), &resource),
        }
    }

    /// The policy resources of one namespace or of all. There are none if the CRD is absent.
    pub(crate) async fn policies(&self, kind: Kind, namespace: Option<&str>) -> Result<Vec<DynamicObject>> {
        match list(&self.policy_api(kind, namespace), ListParams::default(), kind.plural()).await {
            Err(error) if error.is_not_found() => Ok(Vec::new()),
            listed => listed,
        }
    }

    /// States what is about to happen, and fails unless the user agrees.
    pub(crate) fn confirm(&self, consent: Consent, consequence: &str) -> Result<()> {
        (self.note)(consequence);
        if consent.yes {
            return Ok(());
        }
        if !std::io::stdin().is_terminal() {
            return Err(Error::new("nothing was changed: there is no terminal to ask on, so confirm with --yes"));
        }
        eprint!("Continue? [y/N] ");
        let mut reply = String::new();
        std::io::stdin().read_line(&mut reply).map_err(Error::during("read the reply"))?;
        match reply.trim().to_lowercase().as_str() {
            "y" | "yes" => Ok(()),
            _ => Err(Error::new("cancelled; nothing was changed")),
        }
    }
}

/// Reads all pages of a list.
pub(crate) async fn list<K>(api: &Api<K>, params: ListParams, plural: &str) -> Result<Vec<K>>
where
    K: Clone + DeserializeOwned + Debug,
{
    list_with(api, params, plural, Some).await
}

/// Like [`list`], but retains only what `reduce` returns, so that no more than a page is held in full.
pub(crate) async fn list_with<K, T>(
    api: &Api<K>,
    params: ListParams,
    plural: &str,
    reduce: impl Fn(K) -> Option<T>,
) -> Result<Vec<T>>
where
    K: Clone + DeserializeOwned + Debug,
{
    let mut objects = Vec::new();
    let mut params = ListParams { limit: params.limit.or(Some(PAGE_SIZE)), ..params };
    loop {
        let page = api.list(&params).await.map_err(Error::during(format!("list {plural}")))?;
        objects.extend(page.items.into_iter().filter_map(&reduce));
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(objects);
        }
    }
}

/// For [`list_with`]: drops the record of field managers, which is often the larger part of an object.
pub(crate) fn without_managers<K: ResourceExt>(mut object: K) -> Option<K> {
    object.meta_mut().managed_fields = None;
    Some(object)
}

/// Reason and message of a policy resource's condition, if that is `False`.
pub(crate) fn false_condition(resource: &DynamicObject, type_: &str) -> Option<String> {
    let conditions = resource.data["status"]["conditions"].as_array()?;
    let condition = conditions.iter().find(|it| it["type"] == type_ && it["status"] == "False")?;
    Some(["reason", "message"].map(|field| condition[field].as_str().unwrap_or_default()).join(": "))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::testing::{self, FakeApi};

    #[tokio::test]
    async fn datacenter_is_found_near_the_context_then_anywhere_and_never_guessed() {
        let api = FakeApi::default();
        let create = |namespace: &str, name: &str| {
            let resource = json!({"metadata": {"namespace": namespace, "name": name}, "spec": {}});
            api.hold(&format!("/apis/lictor.dev/v1alpha1/namespaces/{namespace}/consuldatacenters/{name}"), resource);
        };
        create("east", "a");
        create("west", "b");
        let choose = async |namespace: Option<&str>, name: Option<&str>| {
            let mut cluster = testing::cluster(&api);
            (cluster.chosen_namespace, cluster.chosen_datacenter) = (namespace.map(Into::into), name.map(Into::into));
            cluster.datacenter().await.map_or_else(|error| error.to_string(), |datacenter| datacenter.to_string())
        };
        testing::assert_has(&choose(None, None).await, "several datacenters match: east/a, west/b");
        assert_eq!(choose(None, Some("b")).await, "west/b");
        assert_eq!(choose(Some("east"), None).await, "east/a");
        testing::assert_has(&choose(Some("east"), Some("b")).await, "no ConsulDatacenter named b in namespace east");
        testing::assert_has(&choose(Some("default"), None).await, "no ConsulDatacenter in namespace default");

        let mut cluster = testing::cluster(&api);
        cluster.chosen_namespace = Some("west".to_owned());
        assert_eq!(cluster.datacenter_of_workloads().await.unwrap().to_string(), "west/b");

        create("default", "c");
        assert_eq!(choose(None, None).await, "default/c");
    }
}
