//! Keeps the leave of an earlier sidecar or agent from removing the node, and so the locks, of its successor.
//!
//! A StatefulSet's new pod has the old one's name, and a restarted container also has its node ID. Only the token
//! differs, because each login deletes the node's previous one.

use lictor_types::{ApiError, Credential, NodeName};

use crate::datacenter::ServerDatacenter;
use crate::leader::catalog;

/// Checks the leave of a member. Leader only.
///
/// # Errors
/// Another process has logged in as `node` since the one with `credential` did, or has registered it with another ID.
pub(crate) async fn check_leave(
    datacenter: &ServerDatacenter,
    credential: &Credential,
    node: &NodeName,
) -> Result<(), ApiError> {
    datacenter.members.learn_one(&datacenter.published.load(), node);

    if let Some(id) = lictor_rpc::origin::current().leaving_node_id
        && !datacenter.members.is_pod(node)
    {
        datacenter.cluster.fresh().await?;
        return check_machine(datacenter, credential, node, &id);
    }

    // A released agent on a machine leaves with any token that it is configured with.
    if credential.is_anonymous() || !datacenter.members.is_pod(node) {
        return Ok(());
    }

    // A new leader may not have applied the successor's login yet.
    datacenter.cluster.fresh().await?;
    reject_replaced_login(datacenter, credential, node)
}

fn check_machine(datacenter: &ServerDatacenter, login: &Credential, node: &NodeName, id: &str) -> Result<(), ApiError> {
    let store = datacenter.published.load();

    if catalog::member(&store, node).is_some_and(|listed| !listed.id.is_empty() && !listed.id.eq_ignore_ascii_case(id))
    {
        return Err(ApiError::failed(format!("an agent with another node ID is {node} now, so that node stays")));
    }
    // A login with another ID gets the node only once this one has left it.
    if store.login_node_id(node).is_some_and(|last| last.eq_ignore_ascii_case(id)) {
        reject_replaced_login(datacenter, login, node)?;
    }
    Ok(())
}

/// The same check of a pod's leave, on this server's state.
pub(crate) fn reject_replaced_login(
    datacenter: &ServerDatacenter,
    credential: &Credential,
    node: &NodeName,
) -> Result<(), ApiError> {
    let lookup = datacenter.seal.token_lookup(&credential.secret);
    let is_replaced =
        datacenter.published.look(|store| store.login_token(node).is_some() && store.token(&lookup).is_none());

    if is_replaced && !credential.is_anonymous() {
        return Err(ApiError::failed(format!("another sidecar has logged in as {node}, so that node stays")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use lictor_rpc::extension::ExtendedCommand;
    use lictor_types::address_table::POD_UID_META;
    use lictor_types::command::NameRight;
    use lictor_types::rpc::{Login, Operation};
    use lictor_types::{Member, MemberStatus};

    use super::super::{Grant, LOGIN_LIMIT, TokenGrant, create_token};
    use super::*;
    use crate::leader::members::tests::member;
    use crate::testing;

    const NODE: &str = "db-0.shop";
    const ID: &str = "00000000-0000-4000-8000-000000000001";

    fn node() -> NodeName {
        NODE.parse().unwrap()
    }

    fn pod() -> Member {
        Member { meta: [(POD_UID_META.to_owned(), ID.to_owned())].into(), ..member(NODE, ID, "node") }
    }

    /// Logs in and sends the first keepalive.
    async fn start(datacenter: &ServerDatacenter, member: Member) -> Credential {
        let node_id = Some(ID.to_owned());
        let login = Login { proof: String::new(), node: node(), services: Vec::new(), csr: Vec::new(), node_id };
        let grant = Grant {
            right: NameRight::Proven,
            join_token: None,
            role: None,
            is_restricted: false,
            token: TokenGrant::New,
        };
        let token = create_token(datacenter, &login, grant, datacenter.now().after(LOGIN_LIMIT * 100)).await.unwrap();

        datacenter.members.record_keepalive(member).unwrap();
        token
    }

    fn has_left(datacenter: &ServerDatacenter) -> bool {
        datacenter.members.list().iter().all(|member| member.name != node() || member.status == MemberStatus::Left)
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_last_login_leaves_by_a_call() {
        let server = testing::server().await;
        let datacenter = &server.datacenter;
        let earlier = start(datacenter, pod()).await;
        let last = start(datacenter, pod()).await;

        let error = datacenter.operate_here(&earlier, Operation::Leave(node())).await.unwrap_err();
        assert!(error.text.contains("another sidecar has logged in") && !error.may_retry(), "{error}");
        assert!(!has_left(datacenter));

        datacenter.operate_here(&last, Operation::Leave(node())).await.unwrap();
        assert!(has_left(datacenter));
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_last_login_leaves_by_a_late_goodbye() {
        let server = testing::server().await;
        let datacenter = &server.datacenter;
        let earlier = start(datacenter, pod()).await;
        let last = start(datacenter, pod()).await;
        let goodbye = ExtendedCommand::Leave { node: node(), node_id: ID.into(), server: "a".into() };

        datacenter.execute_here(&earlier, goodbye.clone()).await.unwrap_err();
        assert!(!has_left(datacenter));

        datacenter.execute_here(&last, goodbye).await.unwrap();
        assert!(has_left(datacenter));
    }

    #[tokio::test(start_paused = true)]
    async fn leave_of_a_machine_spares_its_successor() {
        let server = testing::server().await;
        let datacenter = &server.datacenter;
        let earlier = start(datacenter, member(NODE, ID, "node")).await;
        let last = start(datacenter, member(NODE, ID, "node")).await;
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;

        for (login, id, is_accepted) in
            [(earlier, ID, false), (Credential::anonymous(), "other", false), (last, ID, true)]
        {
            let leave = datacenter.operate_here(&login, Operation::Leave(node()));
            let result = lictor_rpc::origin::edited(|origin| origin.leaving_node_id = Some(id.into()), leave).await;

            assert_eq!([result.is_ok(), has_left(datacenter)], [is_accepted; 2], "{id}: {result:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn client_agent_leaves_with_an_unknown_token() {
        let server = testing::server().await;
        let datacenter = &server.datacenter;
        start(datacenter, member(NODE, ID, "node")).await;

        datacenter.operate_here(&Credential::new("configured"), Operation::Leave(node())).await.unwrap();

        assert!(has_left(datacenter));
    }
}
