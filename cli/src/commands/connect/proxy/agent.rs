//! The part of `Datacenter` that a proxy or gateway needs, on top of the agent's HTTP API.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use lictor_client::{Client, ClientError, encode_path};
use lictor_identity::CredentialsPublisher;
use lictor_rpc::extension::{self, ExtendedCommand, ExtendedOutcome, ExtendedQuery, ExtendedResponse, InquiryResponse};
use lictor_rpc::{Datacenter, SharedDatacenter};
use lictor_runtime::transport::Boxed;
use lictor_runtime::{Clock, SystemClock, SystemRng};
use lictor_types::gateway::GatewayService;
use lictor_types::intention::{Action, WILDCARD};
use lictor_types::rpc::{Operation, Report, SignLeaf};
use lictor_types::{
    Answer, ApiError, CaRoots, CheckServiceNode, Command, ConfigEntry, ConfigKind, Credential, Index, Intention,
    LeafCertificate, Outcome, Query, QueryOptions, Read, ServiceName, SourceIntention, Timestamp,
};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{POLL_INTERVAL, RETRY, WAIT};

/// A service name that no intention matches, used to probe the default policy.
const UNKNOWN_SOURCE: &str = "0-nobody-has-this-name";
const LEAF_PATH: &str = "/v1/internal/proxy-plan/leaf";
const MESH_GATEWAY_PATH: &str = "/v1/internal/proxy-plan/mesh-gateway";

#[derive(Clone)]
pub(super) struct AgentApi(pub(super) Client);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Signed {
    serial_number: String,
    chain: String,
    uri: String,
    valid_after: Timestamp,
    valid_before: Timestamp,
    roots_index: Index,
}

/// The intention fields that authorization needs.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ShownIntention {
    source_name: String,
    destination_name: String,
    /// Absent for L7 intentions, which this proxy cannot evaluate.
    #[serde(default)]
    action: Option<Action>,
    #[serde(default)]
    precedence: u32,
}

/// Response of `intentions/check`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Checked {
    allowed: bool,
}

/// A leaf certificate and its private key.
#[derive(Clone, Deserialize)]
struct Leaf {
    #[serde(rename = "CertPEM")]
    cert: String,
    #[serde(rename = "PrivateKeyPEM")]
    key: String,
}

fn intention(source: &str, destination: &str, action: Action, precedence: u32) -> Intention {
    Intention {
        destination: destination.to_owned(),
        source: SourceIntention { precedence, ..SourceIntention::new(source, action) },
        create_index: Index(0),
        modify_index: Index(0),
        meta: BTreeMap::new(),
    }
}

impl AgentApi {
    /// Runs a query, blocking until its index exceeds `after`.
    async fn query(&self, query: Query, after: Option<Index>) -> Result<(Answer, u64), ClientError> {
        let after = after.map(|after| after.0.to_string());
        let mut params: Vec<(&str, &str)> = after.iter().flat_map(|after| [("index", after.as_str()), WAIT]).collect();
        let (query, filter) = match query {
            Query::Selected(selection) => (selection.query, Some(selection.filter)),
            query => (query, None),
        };
        params.extend(filter.as_deref().map(|filter| ("filter", filter)));
        match query {
            Query::CaRoots => {
                let (roots, meta) = self.0.get_json("/v1/agent/connect/ca/roots", &params).await?;
                Ok((Answer::CaRoots(Some(roots)), meta.index))
            }
            Query::ConfigEntry(key) => {
                let path = format!("/v1/config/{}/{}", key.kind.as_str(), encode_path(&key.name));
                let (shown, meta) = self.0.find_json::<Value>(&path, &params).await?;
                let entry = shown.map(|shown| entry(key.kind, &shown)).transpose();
                Ok((Answer::ConfigEntry(entry.map_err(|reason| ClientError::Reply { path, reason })?), meta.index))
            }
            Query::GatewayServices(gateway) => {
                let path = format!("/v1/catalog/gateway-services/{}", encode_path(gateway.as_str()));
                let (shown, meta) = self.0.get_json::<Option<Vec<Value>>>(&path, &params).await?;
                Ok((Answer::GatewayServices(shown.iter().flatten().map(gateway_service).collect()), meta.index))
            }
            Query::HealthService(query) => {
                params.extend(query.passing.then_some(("passing", "")));
                let endpoint = if query.connect { "connect" } else { "service" };
                let path = format!("/v1/health/{endpoint}/{}", encode_path(query.service.as_str()));
                let (instances, meta) = self.0.get_json::<Vec<CheckServiceNode>>(&path, &params).await?;
                Ok((Answer::CheckServiceNodes(instances.into()), meta.index))
            }
            Query::IntentionMatch(query) => self.intentions(&query.name, &params).await,
            _ => Err(ClientError::Settings("the built-in proxy does not support this query".into())),
        }
    }

    /// The intentions of the destination `name`, followed by the default policy.
    async fn intentions(&self, name: &str, blocking: &[(&str, &str)]) -> Result<(Answer, u64), ClientError> {
        let params = [blocking, &[("by", "destination"), ("name", name)]].concat();
        // Consul returns null when nothing matches.
        type Matched = BTreeMap<String, Option<Vec<ShownIntention>>>;
        let matched = self.0.get_json::<Matched>("/v1/connect/intentions/match", &params);
        let (matched, meta) = matched.await?;
        let of_each = |it: ShownIntention| {
            let action = it.action.unwrap_or(Action::Deny);
            intention(&it.source_name, &it.destination_name, action, it.precedence)
        };
        let mut intentions: Vec<Intention> = matched.into_values().flatten().flatten().map(of_each).collect();
        // The decision for an unknown source is the default for every source without an intention.
        let pair = [("source", UNKNOWN_SOURCE), ("destination", name)];
        let (stranger, _) = self.0.get_json::<Checked>("/v1/connect/intentions/check", &pair).await?;
        let default = if stranger.allowed { Action::Allow } else { Action::Deny };
        intentions.push(intention(WILDCARD, WILDCARD, default, 0));
        if meta.index > 0 {
            return Ok((Answer::Intentions(intentions), meta.index));
        }
        // Agents before Consul 1.9 neither block nor return an index here. Poll, and use a hash of the list as
        // the index.
        if !blocking.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let mut hasher = DefaultHasher::new();
        format!("{intentions:?}").hash(&mut hasher);
        Ok((Answer::Intentions(intentions), hasher.finish() | 1))
    }

    /// Keeps the leaf certificate and CA roots current, forever. The agent renews the leaf and unblocks the query.
    pub(super) async fn renew_credential(self, service: ServiceName, publisher: CredentialsPublisher) {
        let path = format!("/v1/agent/connect/ca/leaf/{}", encode_path(service.as_str()));
        let (mut leaf, mut roots) = (None::<(Leaf, u64)>, None::<(CaRoots, u64)>);
        let mut failures = 0;
        loop {
            // Take whichever changes first. The other query is cancelled and reissued.
            let changed = tokio::select! {
                result = self.newer::<Leaf>(&path, leaf.as_ref().map(|it| it.1)) => result.map(|it| leaf = Some(it)),
                result = self.newer::<CaRoots>("/v1/agent/connect/ca/roots", roots.as_ref().map(|it| it.1)) =>
                    result.map(|it| roots = Some(it)),
            };
            let published = changed.map_err(|error| error.to_string()).and_then(|()| {
                let (Some((leaf, _)), Some((roots, _))) = (&leaf, &roots) else { return Ok(()) };
                let credential =
                    lictor_identity::Credential::from_pem(&leaf.cert, &leaf.key, &roots.pem(), SystemClock.now());
                publisher.publish(credential.map_err(|error| error.to_string())?);
                Ok(())
            });
            match published {
                Ok(()) => failures = 0,
                Err(problem) => {
                    tracing::warn!(%service, error = problem, "failed to fetch leaf certificate; retrying");
                    tokio::time::sleep(RETRY.after(failures, &SystemRng)).await;
                    failures = failures.saturating_add(1);
                }
            }
        }
    }

    /// Blocks until the index of `path` differs from `after`. Returns the value and its index.
    async fn newer<T: DeserializeOwned>(&self, path: &str, after: Option<u64>) -> Result<(T, u64), ClientError> {
        let Some(after) = after else {
            let (found, meta) = self.0.get_json(path, &[]).await?;
            return Ok((found, meta.index));
        };
        let index = after.to_string();
        loop {
            let (found, meta) = self.0.get_json(path, &[("index", &index), WAIT]).await?;
            if meta.index != after {
                return Ok((found, meta.index));
            }
        }
    }

    /// Sends a signing request to `path`.
    async fn request_signature(&self, path: &str, SignLeaf { service, csr }: SignLeaf) -> Result<bytes::Bytes, String> {
        let request = json!({ "Service": service.as_str(), "CSR": String::from_utf8_lossy(&csr) });
        self.0.post_json(path, &[], &request).await.map_err(|error| match error {
            ClientError::Status { status: 404, .. } => "the agent cannot sign for a gateway; upgrade it".to_owned(),
            error => error.to_string(),
        })
    }

    async fn sign(&self, request: SignLeaf) -> Result<LeafCertificate, String> {
        let response = self.request_signature(LEAF_PATH, request).await?;
        let Signed { serial_number, chain, uri, valid_after, valid_before, roots_index } =
            serde_json::from_slice(&response).map_err(|error| error.to_string())?;
        Ok(LeafCertificate { serial_number, chain_pem: chain, uri, valid_after, valid_before, roots_index })
    }
}

impl Datacenter for AgentApi {
    fn write<'a>(&'a self, _: &'a Credential, _: Command) -> Boxed<'a, Result<Outcome, ApiError>> {
        Box::pin(async { Err(ApiError::failed("the built-in proxy does not support writes")) })
    }

    fn read<'a>(&'a self, _: &'a Credential, query: Query, options: QueryOptions) -> Boxed<'a, Result<Read, ApiError>> {
        Box::pin(async move {
            let result = self.query(query, options.block.map(|block| block.after)).await;
            let (answer, index) = result.map_err(|error| ApiError::failed(error.to_string()))?;
            // An agent does not report filtering to every caller, and a filtered result can change at the same index.
            // Intentions are the exception: they are complete, or the request is denied.
            let filtered_by_acls = !matches!(answer, Answer::Intentions(_));
            Ok(Read {
                index: Index(index.max(1)),
                answer,
                filtered_by_acls,
                last_contact_millis: 0,
                known_leader: true,
            })
        })
    }

    fn operate<'a>(&'a self, _: &'a Credential, operation: Operation) -> Boxed<'a, Result<Report, ApiError>> {
        Box::pin(async move {
            match operation {
                Operation::SignLeaf(request) => self.sign(request).await.map(Report::Leaf).map_err(ApiError::failed),
                _ => Err(ApiError::failed("the built-in proxy does not support operator requests")),
            }
        })
    }

    fn execute<'a>(&'a self, _: &'a Credential, command: ExtendedCommand) -> Boxed<'a, ExtendedResponse> {
        Box::pin(async move {
            let ExtendedCommand::SignMeshGateway(request) = command else { return Err(extension::unsupported()) };
            let response = self.request_signature(MESH_GATEWAY_PATH, request).await.map_err(ApiError::failed)?;
            serde_json::from_slice(&response)
                .map(ExtendedOutcome::Chain)
                .map_err(|error| ApiError::failed(error.to_string()))
        })
    }

    fn inquire<'a>(
        &'a self,
        _: &'a Credential,
        query: ExtendedQuery,
        options: QueryOptions,
    ) -> Boxed<'a, InquiryResponse> {
        Box::pin(async move {
            let path = match query {
                ExtendedQuery::PeerCallers(service) => {
                    format!("/v1/internal/proxy-plan/callers/{}", encode_path(&service))
                }
                ExtendedQuery::GatewayRoutes => MESH_GATEWAY_PATH.to_owned(),
                _ => return Err(extension::unsupported()),
            };
            let after = options.block.map(|block| block.after.0.to_string());
            let params: Vec<_> = after.iter().flat_map(|after| [("index", after.as_str()), WAIT]).collect();
            let (encoded, _) =
                self.0.get_bytes(&path, &params).await.map_err(|error| ApiError::failed(error.to_string()))?;
            lictor_types::encoding::decode(&encoded).map_err(|error| ApiError::failed(error.to_string()))
        })
    }

    fn elsewhere(self: Arc<Self>, datacenter: &str) -> Result<SharedDatacenter, ApiError> {
        Ok(Arc::new(Self(self.0.in_datacenter(datacenter))))
    }
}

fn entry(kind: ConfigKind, shown: &Value) -> Result<Box<ConfigEntry>, String> {
    let mut entry = ConfigEntry::parse(kind, shown)?;
    entry.modify_index = Index(shown["ModifyIndex"].as_u64().unwrap_or_default());
    Ok(Box::new(entry))
}

/// The fields that a gateway does not take from its entry.
fn gateway_service(shown: &Value) -> GatewayService {
    let string = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    GatewayService {
        service: string(&shown["Service"]["Name"]),
        gateway_kind: string(&shown["GatewayKind"]),
        port: shown["Port"].as_u64().and_then(|port| u16::try_from(port).ok()).unwrap_or_default(),
        ca_file: string(&shown["CAFile"]),
        cert_file: string(&shown["CertFile"]),
        key_file: string(&shown["KeyFile"]),
        sni: string(&shown["SNI"]),
        from_wildcard: shown["FromWildcard"] == true,
        ..GatewayService::default()
    }
}

#[cfg(test)]
mod tests {
    use lictor_types::intention::decide;
    use lictor_types::query::{IntentionMatch, ServiceQuery};

    use super::*;
    use crate::commands::fake::Fake;

    #[tokio::test]
    async fn remote_upstream_is_queried_in_its_datacenter() {
        let fake = Fake::responding(&[("GET /v1/health/connect/db?passing&dc=dc2", 200, "[]")]).await;
        let agent = Arc::new(AgentApi(fake.api().client().clone()));
        let query = Query::HealthService(ServiceQuery {
            passing: true,
            connect: true,
            ..ServiceQuery::all("db".parse().unwrap())
        });
        let there = agent.elsewhere("dc2").unwrap();
        let read = there.read(&Credential::anonymous(), query, QueryOptions::default()).await.unwrap();
        assert!(matches!(read.answer, Answer::CheckServiceNodes(instances) if instances.is_empty()));
        assert!(read.filtered_by_acls);
    }

    #[tokio::test]
    async fn unmatched_source_gets_default_policy() {
        let matched = r#"{"db":[{"SourceName":"web","DestinationName":"db","Action":"allow","Precedence":9}]}"#;
        for (stranger, allowed) in [(r#"{"Allowed":true}"#, true), (r#"{"Allowed":false}"#, false)] {
            let fake = Fake::responding(&[
                ("GET /v1/connect/intentions/match?by=destination&name=db", 200, matched),
                (
                    "GET /v1/connect/intentions/check?source=0%2Dnobody%2Dhas%2Dthis%2Dname&destination=db",
                    200,
                    stranger,
                ),
            ])
            .await;
            let agent = AgentApi(fake.api().client().clone());
            let query = Query::IntentionMatch(IntentionMatch { by_source: false, name: "db".into() });
            let read = agent.read(&Credential::anonymous(), query, QueryOptions::default()).await.unwrap();
            let Read { answer: Answer::Intentions(intentions), filtered_by_acls: false, .. } = read else {
                panic!("no complete list of intentions")
            };
            let may = |source: &str| decide(&intentions, source, "db").map(|it| it.source.action == Action::Allow);
            assert_eq!((may("web"), may("other")), (Some(true), Some(allowed)));
        }
    }
}
