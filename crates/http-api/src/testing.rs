//! The HTTP API in front of a fake datacenter, for tests of its handlers.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use http::{HeaderMap, Request, StatusCode};
use http_body_util::BodyExt;
use lictor_agent_core::Agent;
use lictor_agent_core::local::Local;
use lictor_agent_core::testing::{ACLS, agent};
use lictor_rpc::testing::FakeDatacenter;
use lictor_types::{ApiError, Read};

use crate::Answers;

/// The HTTP API with its fake datacenter.
pub(crate) struct Tested {
    pub(crate) fake: Arc<FakeDatacenter>,
    pub(crate) local: Arc<Local>,
    api: Answers,
}

/// A buffered response.
pub(crate) struct Got {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: String,
}

impl Got {
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }
}

impl Tested {
    pub(crate) fn responding(read: Result<Read, ApiError>) -> Self {
        Self::configured(read, "")
    }

    /// With ACLs.
    pub(crate) fn guarded(read: Result<Read, ApiError>) -> Self {
        Self::configured(read, ACLS)
    }

    pub(crate) fn configured(read: Result<Read, ApiError>, fragment: &str) -> Self {
        let fake = FakeDatacenter::answering(read);
        let agent = agent(&fake, fragment);
        Self::of(fake, agent)
    }

    /// Configured like `agent -dev`.
    pub(crate) fn dev(read: Result<Read, ApiError>) -> Self {
        let fake = FakeDatacenter::answering(read);
        let mut agent = agent(&fake, "");
        Arc::get_mut(&mut agent).unwrap().identity.dev = true;
        Self::of(fake, agent)
    }

    fn of(fake: Arc<FakeDatacenter>, agent: Arc<Agent>) -> Self {
        Self { fake, local: Arc::clone(&agent.local), api: crate::api(agent) }
    }

    pub(crate) async fn answer(&self, request: Request<Body>) -> Response {
        self.api.answer(request).await
    }

    pub(crate) async fn send(&self, request: Request<Body>) -> Got {
        let response = self.answer(request).await;
        let (parts, body) = response.into_parts();
        let bytes = body.collect().await.unwrap().to_bytes();
        Got { status: parts.status, headers: parts.headers, body: String::from_utf8(bytes.to_vec()).unwrap() }
    }

    pub(crate) async fn call(&self, method: &str, uri: &str, body: &str) -> Got {
        let request = Request::builder().method(method).uri(uri).body(Body::from(body.to_owned())).unwrap();
        self.send(request).await
    }

    pub(crate) async fn get(&self, uri: &str) -> Got {
        self.call("GET", uri, "").await
    }
}
