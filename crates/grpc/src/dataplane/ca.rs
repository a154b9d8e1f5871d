//! `connectca.ConnectCAService`: the roots of the mesh, and certificates for services.

use std::future::ready;
use std::sync::Arc;

use axum::Router;
use futures_util::Stream;
use lictor_agent_core::Agent;
use lictor_identity::{SpiffeId, requested_id};
use lictor_types::rpc::{Operation, Report, SignLeaf};
use lictor_types::{Answer, CaRoot, Query, Read};
use tonic::{Request, Status};

use super::{credential, watch};

const WATCH_ROOTS: &str = "/hashicorp.consul.connectca.ConnectCAService/WatchRoots";
const SIGN: &str = "/hashicorp.consul.connectca.ConnectCAService/Sign";

/// `WatchRootsRequest` of Consul's `ca.proto`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct WatchRootsRequest {}

/// `WatchRootsResponse`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct WatchRootsResponse {
    #[prost(string, tag = "1")]
    active_root_id: String,
    #[prost(string, tag = "2")]
    trust_domain: String,
    /// All trusted roots.
    #[prost(message, repeated, tag = "3")]
    roots: Vec<Root>,
}

/// `CARoot`. Its `rotated_out_at` is not kept here.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct Root {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(uint64, tag = "3")]
    serial_number: u64,
    #[prost(string, tag = "4")]
    signing_key_id: String,
    /// PEM.
    #[prost(string, tag = "5")]
    root_cert: String,
    /// PEM.
    #[prost(string, repeated, tag = "6")]
    intermediate_certs: Vec<String>,
    #[prost(bool, tag = "7")]
    active: bool,
}

impl From<CaRoot> for Root {
    fn from(root: CaRoot) -> Self {
        Self {
            id: root.id,
            name: root.name,
            serial_number: root.serial_number,
            signing_key_id: root.signing_key_id,
            root_cert: root.root_cert,
            intermediate_certs: root.intermediate_certs.unwrap_or_default(),
            active: root.active,
        }
    }
}

/// `SignRequest`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct SignRequest {
    /// PEM. Its only URI is the SPIFFE id of the service.
    #[prost(string, tag = "1")]
    csr: String,
}

/// `SignResponse`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct SignResponse {
    /// The certificate and its intermediates.
    #[prost(string, tag = "2")]
    cert_pem: String,
}

pub(super) fn routes(agent: &Arc<Agent>) -> Router {
    Router::new().route(WATCH_ROOTS, crate::streaming(agent, watch_roots)).route(SIGN, crate::unary(agent, sign))
}

fn watch_roots(
    agent: Arc<Agent>,
    request: Request<WatchRootsRequest>,
) -> impl Stream<Item = Result<WatchRootsResponse, Status>> {
    watch(agent, credential(&request), Query::CaRoots, |_, read| ready(shown(read)))
}

fn shown(read: Read) -> Result<WatchRootsResponse, Status> {
    let Answer::CaRoots(roots) = read.answer else { return Err(crate::unexpected_response()) };
    let absent = || Status::failed_precondition("the mesh CA does not exist yet: no leader has initialized it");
    let roots = roots.ok_or_else(absent)?;
    Ok(WatchRootsResponse {
        active_root_id: roots.active_root_id,
        trust_domain: roots.trust_domain,
        roots: roots.roots.into_iter().map(Root::from).collect(),
    })
}

async fn sign(agent: Arc<Agent>, request: Request<SignRequest>) -> Result<SignResponse, Status> {
    let credential = credential(&request);
    let csr = request.into_inner().csr;
    let id = requested_id(&csr).map_err(|error| Status::invalid_argument(format!("csr: {error}")))?;
    let SpiffeId::Service { service, .. } = &id else {
        let text = format!("csr: cannot sign {id}: only services can request a certificate");
        return Err(Status::invalid_argument(text));
    };
    let service = service.as_str().parse().map_err(|error| Status::invalid_argument(format!("csr: {error}")))?;
    let operation = Operation::SignLeaf(SignLeaf { service, csr: csr.into_bytes() });
    match agent.datacenter.operate(&credential, operation).await.map_err(crate::refused)? {
        Report::Leaf(leaf) => Ok(SignResponse { cert_pem: leaf.chain_pem }),
        _ => Err(crate::unexpected_response()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use lictor_agent_core::testing::agent;
    use lictor_identity::{SigningRequest, TrustDomain};
    use lictor_rpc::testing::{FakeDatacenter, at};
    use lictor_runtime::Tasks;
    use lictor_types::{ApiError, CaRoots};
    use serde_json::json;
    use tonic::Code;

    use super::*;
    use crate::client::{call, connect, listen};

    fn roots(active: &str) -> Result<Read, ApiError> {
        let root = json!({
            "ID": active, "Name": "root", "SerialNumber": 7, "SigningKeyID": "k", "NotBefore": "", "NotAfter": "",
            "RootCert": "PEM", "IntermediateCerts": null, "Active": true, "PrivateKeyType": "ec", "PrivateKeyBits": 256,
            "CreateIndex": 1, "ModifyIndex": 1,
        });
        let roots = json!({ "ActiveRootID": active, "TrustDomain": "c.consul", "Roots": [root] });
        let roots: CaRoots = serde_json::from_value(roots).unwrap();
        at(active.len() as u64, Answer::CaRoots(Some(roots)))
    }

    #[tokio::test]
    async fn watch_roots_streams_initial_and_rotated_roots() {
        let fake = FakeDatacenter::answering(roots("a"));
        fake.reads.lock().push(roots("ab"));
        let tasks = Tasks::new();
        let channel = connect(&agent(&fake, ""), &tasks).await;
        let mut stream = listen::<_, WatchRootsResponse>(&channel, WATCH_ROOTS, "", WatchRootsRequest {}).await;
        for active in ["a", "ab"] {
            let response = stream.message().await.unwrap().unwrap();
            assert_eq!((response.active_root_id.as_str(), response.trust_domain.as_str()), (active, "c.consul"));
            assert_eq!((response.roots[0].root_cert.as_str(), response.roots[0].serial_number), ("PEM", 7));
        }
        *fake.reads.lock() = vec![at(1, Answer::CaRoots(None))];
        let mut too_early = listen::<_, WatchRootsResponse>(&channel, WATCH_ROOTS, "", WatchRootsRequest {}).await;
        assert_eq!(too_early.message().await.unwrap_err().code(), Code::FailedPrecondition);
        drop((stream, too_early, channel));
        assert!(tasks.stop(Duration::from_secs(5)).await);
    }

    #[tokio::test]
    async fn sign_accepts_only_service_csrs() {
        let domain: TrustDomain = "c.consul".parse().unwrap();
        let fake = FakeDatacenter::answering(Err(ApiError::no_leader()));
        let tasks = Tasks::new();
        let channel = connect(&agent(&fake, ""), &tasks).await;
        let request = |id: SpiffeId| SignRequest { csr: SigningRequest::create(&id).unwrap().csr_pem };
        let of_web = request(SpiffeId::service(&domain, "dc1", "web").unwrap());
        let signed: SignResponse = call(&channel, SIGN, "t", of_web.clone()).await.unwrap();
        assert_eq!(signed.cert_pem, "chain");
        let operation = Operation::SignLeaf(SignLeaf { service: "web".parse().unwrap(), csr: of_web.csr.into_bytes() });
        assert_eq!(fake.asked.lock().operations.pop(), Some((lictor_types::Credential::new("t"), operation)));
        let of_a_node = request(SpiffeId::client(&domain, "dc1", "n1").unwrap());
        for (request, message) in [(of_a_node, "only services"), (SignRequest::default(), "csr: ")] {
            let refused = call::<_, SignResponse>(&channel, SIGN, "t", request).await.unwrap_err();
            assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
            assert!(refused.message().contains(message), "{refused}");
        }
        assert!(tasks.stop(Duration::from_secs(5)).await);
    }
}
