//! Lets a pod read its upstreams in other datacenters, where its login token is unknown.
//!
//! The pod's own datacenter authorizes the read, and forwards it with a global token that the pod never sees. Without
//! that token the request is forwarded unchanged, and is anonymous in the other datacenter.

use lictor_rpc::forward::Forwarder;
use lictor_state::access::RESTRICTED_LOGIN;
use lictor_types::acl::AclRow;
use lictor_types::rpc::{RequestBody, Response};
use lictor_types::{Answer, ApiError, Credential, Query, Requirement, Resource, ServiceName};

use crate::datacenter::ServerDatacenter;

/// The accessor of the global token. The operator creates it in a primary, and on machines a user may.
const UPSTREAM_TOKEN: &str = "6c696374-6f72-4000-8000-000000000075";

/// The credential that stands in for a pod's.
struct Substitute {
    credential: Credential,
    /// The pod may not read the output of other nodes' checks.
    is_restricted: bool,
}

impl ServerDatacenter {
    /// Forwards a request of this datacenter's agents to another datacenter.
    pub(crate) async fn forward(
        &self,
        remote: &Forwarder,
        credential: &Credential,
        body: RequestBody,
    ) -> Result<Response, ApiError> {
        let substitute = match &body {
            RequestBody::Read(read) => self.substitute(credential, &read.query),
            _ => None,
        };
        let Some(Substitute { credential, is_restricted }) = substitute else {
            return remote.pass_on(credential, body).await;
        };
        let mut response = remote.pass_on(&credential, body).await?;
        if let Response::Read(read) = &mut response
            && is_restricted
        {
            remove_check_details(&mut read.answer);
        }
        Ok(response)
    }

    fn substitute(&self, credential: &Credential, query: &Query) -> Option<Substitute> {
        let service = upstream(query)?;
        let rules = self.permissions.resolve(credential).ok()?;
        let store = self.published.load();
        let caller = store.token_of(rules.accessor_id()?)?;
        let is_workload = caller.login_node.is_some() && !caller.service_identities.is_empty();
        if !is_workload || !rules.allows(&Requirement::read(Resource::Service, service.as_str())) {
            return None;
        }
        let mut rows = [AclRow::Token(Box::new(store.token_of(UPSTREAM_TOKEN)?.clone()))];
        self.acls
            .unseal_acl(&mut rows)
            .inspect_err(|error| tracing::warn!(%error, "cannot use the upstream token"))
            .ok()?;
        let [AclRow::Token(token)] = rows else { return None };
        Some(Substitute {
            credential: Credential::new(token.secret),
            is_restricted: caller.auth_method == RESTRICTED_LOGIN,
        })
    }
}

/// The service whose instances `query` lists, if a proxy would send it.
fn upstream(query: &Query) -> Option<&ServiceName> {
    match query {
        Query::HealthService(query) => Some(&query.service),
        // A filter on the checks would reveal the details that the response omits.
        Query::Selected(it) if !["Output", "Notes", "Definition"].iter().any(|field| it.filter.contains(field)) => {
            upstream(&it.query)
        }
        _ => None,
    }
}

fn remove_check_details(answer: &mut Answer) {
    let Answer::CheckServiceNodes(rows) = answer else { return };
    for check in rows.to_mut().iter_mut().flat_map(|row| &mut row.checks) {
        (check.output, check.notes, check.definition) = Default::default();
    }
}

#[cfg(test)]
mod tests {
    use lictor_state::access::{Authorizer, LeaderTask};
    use lictor_types::query::ServiceQuery;
    use lictor_types::{CheckServiceNode, Command, Selection, Token};
    use serde_json::json;

    use super::*;
    use crate::acl::seal_secret;
    use crate::testing;

    async fn store(datacenter: &ServerDatacenter, secret: &str, token: Token) {
        let (lookup, sealed_secret) =
            (datacenter.seal.token_lookup(secret), seal_secret(&datacenter.seal, secret).unwrap());
        let command = Command::TokenSet(Box::new(Token { lookup, sealed_secret, ..token }));
        datacenter.writer.carry_out(LeaderTask::Login, command).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_pods_read_of_instances_gets_the_upstream_token() {
        let server = testing::guarded(Authorizer { acl_enabled: true, ..Authorizer::default() }).await;
        let datacenter = &server.datacenter;
        let token = |id: &str| Token { accessor_id: id.into(), local: true, ..Token::default() };
        let service = |id| Token { service_identities: vec!["web".into()], ..token(id) };
        let pod = Token { login_node: Some("n1".into()), auth_method: RESTRICTED_LOGIN.into(), ..service("pod") };
        store(datacenter, "pod", pod).await;
        store(datacenter, "agent", Token { login_node: Some("n2".into()), ..token("agent") }).await;
        store(datacenter, "local", service("local")).await;
        let instances = Query::HealthService(ServiceQuery::all("api".parse().unwrap()));
        let filtered = |filter: &str| {
            let selection = Selection { query: instances.clone(), filter: filter.into(), near: None, merge: None };
            Query::Selected(Box::new(selection))
        };
        let sent = |secret: &str, query: &Query| {
            datacenter
                .substitute(&Credential::new(secret), query)
                .map(|it| (it.credential.secret.clone(), it.is_restricted))
        };
        assert_eq!(sent("pod", &instances), None, "there is no such token yet");

        store(datacenter, "global", Token { local: false, ..token(UPSTREAM_TOKEN) }).await;
        for query in [&instances, &filtered("Service.Meta.version == v1")] {
            assert_eq!(sent("pod", query), Some(("global".to_owned(), true)));
        }
        for query in [Query::Nodes(Default::default()), Query::KvGet("a".into()), filtered("Checks.Output contains a")]
        {
            assert_eq!(sent("pod", &query), None, "{query:?}");
        }
        for secret in ["agent", "local", "unknown", ""] {
            assert_eq!(sent(secret, &instances), None, "{secret}");
        }
    }

    #[test]
    fn restricted_pod_sees_the_status_of_checks_and_not_their_output() {
        let check = json!({ "CheckID": "c", "Status": "passing", "Output": "secret", "Notes": "secret" });
        let row = CheckServiceNode {
            node: serde_json::from_value(json!({ "ID": "", "Node": "n", "Address": "10.0.0.9", "Datacenter": "dc1" }))
                .unwrap(),
            service: lictor_types::NodeService::new("api".parse().unwrap()),
            checks: vec![serde_json::from_value(check).unwrap()],
        };
        let mut answer = Answer::CheckServiceNodes(vec![row].into());
        remove_check_details(&mut answer);
        let shown = format!("{answer:?}");
        assert!(shown.contains("Passing") && !shown.contains("secret"), "{shown}");
    }
}
