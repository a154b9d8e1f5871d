//! Pod login with a Kubernetes ServiceAccount token, verified by one TokenReview.
//!
//! The identity is the pod's ServiceAccount, never an annotation. A service is named like the ServiceAccount unless a
//! binding gives others; it belongs to one namespace; the `default` account never gets one.
//!
//! The exception is `service_naming`, under which the namespace is the boundary of trust. A pod then gets exactly the
//! services in its token's audience, which is fixed when the pod is created. `namespaced_naming` is the same, except
//! that every name must be `NAMESPACE_NAME` of the pod's own namespace, and bindings hold the `NAME`.

use std::path::PathBuf;
use std::time::Duration;

use lictor_runtime::Resolver;
use lictor_types::rpc::Login;
use lictor_types::{ApiError, ServiceName, namespaced, viewer};
use serde::{Deserialize, Serialize};

use super::api_client::ApiClient;
use super::review;
use super::selector::Selector;

/// A ServiceAccount token is a JWT: three parts with dots between. A join token's secret has none.
pub(crate) fn looks_like_token(credential: &str) -> bool {
    credential.matches('.').count() == 2
}

/// Timeout of the TokenReview.
const REVIEW_LIMIT: Duration = Duration::from_secs(10);
/// The maximum size of a configuration or token file.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// The content of `login.kubernetes.config_file`. It is read at every login, so changes need no restart.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct KubernetesLoginConfig {
    /// URL of the API server.
    pub api_server: String,
    /// The CA that signed the API server's certificate.
    pub ca_file: PathBuf,
    /// The token with which this server may create TokenReviews.
    pub token_file: PathBuf,
    /// The audience that a pod's token must be for.
    pub audience: String,
    /// Namespaces whose ServiceAccounts get the service of their own name.
    #[serde(default)]
    pub namespaces: Vec<String>,
    /// Additional services granted to ServiceAccounts.
    #[serde(default)]
    pub bindings: Vec<Binding>,
}

/// Services that a ServiceAccount may log in as.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Binding {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub service_account: String,
    /// The services.
    pub services: Vec<String>,
}

/// The keys of the configuration file that [`KubernetesLoginConfig`] lacks.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Extensions {
    /// Adds namespaces to `namespaces` by their labels.
    namespace_selector: Option<Selector>,
    /// Whether pods of those namespaces may get the services in their token's audience.
    service_naming: bool,
    /// Like `service_naming`, with names that are scoped by the pod's namespace.
    namespaced_naming: bool,
    /// Whether a pod's ACL token covers only what its proxy needs.
    restricted_tokens: bool,
}

/// An authorized login of a pod.
pub(crate) struct PodLogin {
    pub(super) pod: Pod,
    pub(super) services: Vec<PodService>,
    /// Whether its ACL token covers only what its proxy needs.
    pub(super) is_restricted: bool,
}

/// A service that the login rules allow a pod to be.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PodService {
    /// The mesh name.
    pub(super) name: String,
    /// The name as a binding lists it.
    pub(super) short_name: String,
    /// Whether a binding of the pod's ServiceAccount lists it.
    pub(super) is_bound: bool,
}

/// Verifies ServiceAccount tokens.
pub struct KubernetesLogin {
    config_file: PathBuf,
    client: ApiClient,
}

impl KubernetesLogin {
    /// Reads its configuration from `config_file` at every login.
    pub fn new(config_file: PathBuf, resolver: Resolver) -> Self {
        Self { config_file, client: ApiClient::new(resolver) }
    }

    /// Verifies the token and authorizes its ServiceAccount for the requested services.
    ///
    /// # Errors
    /// The configuration is unreadable, the API server does not respond, the token is invalid, or the ServiceAccount is
    /// not authorized.
    pub(crate) async fn review(&self, login: &Login) -> Result<PodLogin, ApiError> {
        let (config, extensions) = self.read_config()?;
        within_limit(self.authorize(config, extensions, login)).await
    }

    /// Verifies the token of a viewer, and returns its namespace if pods of that may join.
    pub(crate) async fn review_viewer(&self, token: &str) -> Result<String, ApiError> {
        let (mut config, extensions) = self.read_config()?;
        let audience = viewer::audience(&config.audience);
        let namespace = within_limit(review::namespace_of_token(&self.client, &config, token, &audience)).await?;
        within_limit(self.add_if_selected(&mut config, &extensions, &namespace)).await?;

        let is_bound = config.bindings.iter().any(|binding| binding.namespace == namespace);
        if is_bound || config.namespaces.contains(&namespace) { Ok(namespace) } else { Err(no_member(&namespace)) }
    }

    fn read_config(&self) -> Result<(KubernetesLoginConfig, Extensions), ApiError> {
        let text = read_small(&self.config_file)?;
        parse(&text).map_err(|error| ApiError::failed(format!("{}: {error}", self.config_file.display())))
    }

    /// The labels are read at each login, so a new namespace does not wait for the kubelet to refresh the file.
    async fn add_if_selected(
        &self,
        config: &mut KubernetesLoginConfig,
        extensions: &Extensions,
        namespace: &str,
    ) -> Result<(), ApiError> {
        if let Some(selector) = &extensions.namespace_selector
            && config.namespaces.iter().all(|listed| listed != namespace)
            && selector.matches(&review::namespace_labels(&self.client, config, namespace).await?)
        {
            config.namespaces.push(namespace.to_owned());
        }
        Ok(())
    }

    async fn authorize(
        &self,
        mut config: KubernetesLoginConfig,
        extensions: Extensions,
        login: &Login,
    ) -> Result<PodLogin, ApiError> {
        // Where pods name their services, a token may also be for exactly the requested ones.
        let pods_name_services = extensions.service_naming || extensions.namespaced_naming;
        let named = pods_name_services.then(|| named_audience(&config.audience, &login.services));
        let mut audiences = vec![config.audience.as_str()];
        audiences.extend(named.as_deref());

        let (pod, confirmed) = review::review_token(&self.client, &config, &login.proof, &audiences).await?;
        self.add_if_selected(&mut config, &extensions, &pod.namespace).await?;

        let is_named = named.is_some_and(|named| confirmed.contains(&named));
        let audience = if is_named { Audience::Services } else { Audience::Datacenter };
        let services = decide(&config, &extensions, audience, &pod, login)?;
        Ok(PodLogin { pod, services, is_restricted: extensions.restricted_tokens })
    }
}

async fn within_limit<T>(requests: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
    tokio::time::timeout(REVIEW_LIMIT, requests)
        .await
        .map_err(|_| ApiError::failed(format!("the Kubernetes API server took longer than {REVIEW_LIMIT:?}")))?
}

fn no_member(namespace: &str) -> ApiError {
    ApiError::permission_denied(format!(
        "the namespace {namespace:?} may not join: add it to spec.inject.namespaces of the ConsulDatacenter"
    ))
}

fn parse(text: &str) -> Result<(KubernetesLoginConfig, Extensions), serde_json::Error> {
    let mut keys: serde_json::Map<String, serde_json::Value> = serde_json::from_str(text)?;
    let extensions = ["namespace_selector", "service_naming", "namespaced_naming", "restricted_tokens"];
    let extensions = extensions.into_iter().filter_map(|key| keys.remove_entry(key));
    let extensions = serde_json::from_value(serde_json::Value::Object(extensions.collect()))?;
    Ok((serde_json::from_value(keys.into())?, extensions))
}

/// The audience of a token that is valid for exactly these services.
fn named_audience(audience: &str, services: &[ServiceName]) -> String {
    let mut names: Vec<&str> = services.iter().map(ServiceName::as_str).collect();
    names.sort_unstable();
    format!("{audience}/services/{}", names.join(","))
}

/// The pod that a token belongs to, according to the API server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    /// The namespace.
    pub namespace: String,
    /// The ServiceAccount.
    pub service_account: String,
    /// The pod's name.
    pub name: String,
    /// The pod's uid.
    pub uid: String,
}

impl Pod {
    /// How to bind the service `name` to this pod's ServiceAccount.
    pub(super) fn binding_advice(&self, name: &str) -> String {
        let Self { namespace, service_account, .. } = self;
        let (step, account) = match service_account.as_str() {
            "default" => ("give the pod a ServiceAccount of its own and ", "ACCOUNT"),
            account => ("", account),
        };
        format!(
            "{step}add to spec.inject.bindings of the ConsulDatacenter {{namespace: {namespace}, serviceAccount: \
             {account}, services: [{name}]}}"
        )
    }
}

fn read_small(path: &std::path::Path) -> Result<String, ApiError> {
    let wrong = |error: &dyn std::fmt::Display| ApiError::failed(format!("cannot read {}: {error}", path.display()));
    let size = std::fs::metadata(path).map_err(|error| wrong(&error))?.len();
    if size > FILE_BYTES_MAX {
        return Err(wrong(&format!("it has {size} bytes; the limit is {FILE_BYTES_MAX}")));
    }
    lictor_runtime::text::read(path).map_err(|error| wrong(&error))
}

/// What a pod's token says about its services.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Audience {
    /// Nothing: they follow from its ServiceAccount.
    Datacenter,
    /// It names exactly the requested services.
    Services,
}

/// Authorizes `pod` for the requested node name and services. Performs no I/O.
fn decide(
    config: &KubernetesLoginConfig,
    extensions: &Extensions,
    audience: Audience,
    pod: &Pod,
    login: &Login,
) -> Result<Vec<PodService>, ApiError> {
    let Pod { namespace, service_account, .. } = pod;
    let is_selected = config.namespaces.contains(namespace);

    check_node(pod, login)?;
    check_audience(audience, pod, login, is_selected)?;
    if login.services.is_empty() {
        return Err(ApiError::bad_request("a pod that logs in must name at least one service"));
    }

    let bindings = config
        .bindings
        .iter()
        .filter(|binding| binding.namespace == *namespace && binding.service_account == *service_account);
    let bound: Vec<&str> = bindings.flat_map(|binding| binding.services.iter().map(String::as_str)).collect();

    let authorize = |name: &ServiceName| {
        let name = name.as_str();
        let short_name = if extensions.namespaced_naming { short_name(namespace, name)? } else { name };

        let is_bound = bound.contains(&short_name);
        let is_own = match audience {
            Audience::Datacenter => is_selected && short_name == service_account,
            // Under any naming, so that no pod can claim the names that another namespace gets once they are scoped.
            Audience::Services => namespaced::split(name).is_none_or(|(prefix, _)| prefix == namespace),
        };
        if !is_bound && !is_own {
            return Err(ApiError::permission_denied(format!(
                "the ServiceAccount {service_account:?} of namespace {namespace:?} may not be the service {name:?}: {}",
                pod.binding_advice(short_name)
            )));
        }

        Ok(PodService { name: name.to_owned(), short_name: short_name.to_owned(), is_bound })
    };

    login.services.iter().map(authorize).collect()
}

/// `is_selected` is whether the pods of this namespace may join without a binding.
fn check_audience(audience: Audience, pod: &Pod, login: &Login, is_selected: bool) -> Result<(), ApiError> {
    let Pod { namespace, service_account, .. } = pod;

    match audience {
        Audience::Services if !is_selected => return Err(no_member(namespace)),
        // The one service "a,b" would have the same audience as the two services "a" and "b".
        Audience::Services if login.services.iter().any(|service| service.as_str().contains(',')) => {
            return Err(ApiError::permission_denied("a service name in a token's audience cannot contain a comma"));
        }
        Audience::Datacenter if service_account == "default" => {
            return Err(ApiError::permission_denied(format!(
                "the ServiceAccount \"default\" of namespace {namespace:?} gets no identity: give the pod a \
                 ServiceAccount of its own, named like its service"
            )));
        }
        Audience::Services | Audience::Datacenter => {}
    }

    Ok(())
}

/// Returns the `NAME` of a mesh name, which must be `NAMESPACE_NAME` of this namespace.
fn short_name<'a>(namespace: &str, mesh_name: &'a str) -> Result<&'a str, ApiError> {
    match namespaced::split(mesh_name) {
        Some((prefix, name)) if prefix == namespace => Ok(name),
        _ => Err(ApiError::permission_denied(format!(
            "a pod of namespace {namespace:?} may not be the service {mesh_name:?}: with spec.inject.naming: Namespaced \
             its services are named {}. Recreate the pod if it is older than that setting",
            namespaced::join(namespace, "NAME")
        ))),
    }
}

fn check_node(pod: &Pod, login: &Login) -> Result<(), ApiError> {
    let node = format!("{}.{}", pod.name, pod.namespace);
    if login.node.as_str() != node {
        return Err(ApiError::permission_denied(format!(
            "this token belongs to the pod {node:?}, which cannot be the node {:?}",
            login.node.as_str()
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> KubernetesLoginConfig {
        KubernetesLoginConfig {
            api_server: "https://kubernetes.default.svc".into(),
            ca_file: "/ca".into(),
            token_file: "/token".into(),
            audience: "lictor://lictor-system/dc1".into(),
            namespaces: vec!["apps".into()],
            bindings: vec![Binding {
                namespace: "other".into(),
                service_account: "runner".into(),
                services: vec!["batch".into()],
            }],
        }
    }

    fn pod(namespace: &str, service_account: &str) -> Pod {
        Pod {
            namespace: namespace.into(),
            service_account: service_account.into(),
            name: "pod-1".into(),
            uid: "u".into(),
        }
    }

    fn login(namespace: &str, services: &[&str]) -> Login {
        Login {
            proof: "a.b.c".into(),
            node: format!("pod-1.{namespace}").parse().unwrap(),
            services: services.iter().map(|it| it.parse().unwrap()).collect(),
            csr: Vec::new(),
            node_id: None,
        }
    }

    fn by_account(pod: &Pod, login: &Login) -> Result<Vec<PodService>, ApiError> {
        decide(&config(), &Extensions::default(), Audience::Datacenter, pod, login)
    }

    fn by_audience(pod: &Pod, login: &Login) -> Result<Vec<PodService>, ApiError> {
        decide(&config(), &Extensions::default(), Audience::Services, pod, login)
    }

    fn namespaced(audience: Audience, pod: &Pod, service: &str) -> Result<Vec<PodService>, ApiError> {
        let extensions = Extensions { namespaced_naming: true, ..Extensions::default() };
        decide(&config(), &extensions, audience, pod, &login(&pod.namespace, &[service]))
    }

    #[test]
    fn namespaced_pod_gets_only_names_of_its_namespace() {
        for (audience, account) in [(Audience::Services, "default"), (Audience::Datacenter, "web")] {
            assert!(namespaced(audience, &pod("apps", account), "apps_web").is_ok());
            for service in ["web", "other_web", "apps-x_web", "Apps_web", "apps_", "apps_other_web"] {
                let error = namespaced(audience, &pod("apps", account), service).unwrap_err();
                assert!(error.status() == 403 && error.text.contains("named apps_NAME"), "{service}: {error}");
            }
        }
    }

    #[test]
    fn namespaced_binding_holds_short_names() {
        let services = namespaced(Audience::Datacenter, &pod("other", "runner"), "other_batch").unwrap();
        assert_eq!(services, [PodService { name: "other_batch".into(), short_name: "batch".into(), is_bound: true }]);
        let error = namespaced(Audience::Datacenter, &pod("other", "runner"), "other_web").unwrap_err();
        assert!(error.text.ends_with("services: [web]}"), "{error}");
    }

    #[test]
    fn audience_never_grants_the_scoped_name_of_another_namespace() {
        let error = by_audience(&pod("apps", "default"), &login("apps", &["other_web"])).unwrap_err();
        assert!(error.text.contains("may not be the service \"other_web\""), "{error}");
    }

    #[test]
    fn account_in_injected_namespace_gets_service_of_its_name() {
        let services = by_account(&pod("apps", "web"), &login("apps", &["web"])).unwrap();
        assert_eq!(services, [PodService { name: "web".into(), short_name: "web".into(), is_bound: false }]);
    }

    #[test]
    fn binding_grants_other_service_names() {
        assert!(by_account(&pod("other", "runner"), &login("other", &["batch"])).is_ok());
    }

    #[test]
    fn unbound_service_is_rejected_with_suggested_binding() {
        for (namespace, account, service) in
            [("apps", "web", "api"), ("elsewhere", "web", "web"), ("other", "runner", "runner")]
        {
            let error = by_account(&pod(namespace, account), &login(namespace, &[service])).unwrap_err();
            assert_eq!(error.status(), 403);
            assert!(error.text.contains(&format!("services: [{service}]")), "{error}");
        }
    }

    #[test]
    fn the_default_account_and_another_pods_name_are_refused() {
        let error = by_account(&pod("apps", "default"), &login("apps", &["default"])).unwrap_err();
        assert!(error.text.contains("gets no identity"), "{error}");
        let mut stolen = login("apps", &["web"]);
        stolen.node = "pod-2.apps".parse().unwrap();
        assert!(by_account(&pod("apps", "web"), &stolen).unwrap_err().text.contains("belongs to the pod"));
    }

    #[test]
    fn audience_grants_services_to_any_account_of_a_selected_namespace() {
        let request = login("apps", &["web", "admin"]);
        assert_eq!(named_audience("lictor://ns/dc1", &request.services), "lictor://ns/dc1/services/admin,web");
        assert_eq!(by_audience(&pod("apps", "default"), &request).unwrap().len(), 2);
        let only_bound = by_audience(&pod("other", "runner"), &login("other", &["web"])).unwrap_err();
        assert!(only_bound.text.contains("may not join"), "{only_bound}");
        let other_node = by_audience(&pod("apps", "default"), &login("other", &["web"])).unwrap_err();
        assert!(other_node.text.contains("belongs to the pod"), "{other_node}");
    }

    #[test]
    fn file_may_have_the_newer_keys_but_no_unknown_ones() {
        let mut file = serde_json::to_value(config()).unwrap();
        let (_, extensions) = parse(&file.to_string()).unwrap();
        assert!(!extensions.service_naming && extensions.namespace_selector.is_none());
        (file["service_naming"], file["namespace_selector"]) = (true.into(), serde_json::json!({}));
        (file["namespaced_naming"], file["restricted_tokens"]) = (true.into(), true.into());
        let (_, extensions) = parse(&file.to_string()).unwrap();
        assert!(extensions.service_naming && extensions.namespace_selector.is_some());
        assert!(extensions.namespaced_naming && extensions.restricted_tokens);
        file["namespace"] = "apps".into();
        assert!(parse(&file.to_string()).unwrap_err().to_string().contains("unknown field `namespace`"));
    }
}
