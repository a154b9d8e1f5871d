//! `Datacenter` operations that are neither reads nor writes.

use std::time::Duration;

use lictor_state::Store;
use lictor_state::access::{LeaderTask, Rules};
use lictor_types::ca::CaRecord;
use lictor_types::error::ErrorKind;
use lictor_types::rpc::{CreateJoinToken, ForceLeave, LogMetrics, Operation, Probe, RaftServer, Report, Status};
use lictor_types::token::{ANY_SERVICE, JoinToken};
use lictor_types::{ApiError, Command, Credential, Member, Requirement, Resource, Timestamp, duration, encoding};
use tokio::time::timeout;

use crate::cluster::{LEADER_SILENT_AFTER, refuse_read};
use crate::datacenter::ServerDatacenter;
use crate::history::acting_for;
use crate::leader::autopilot;
use crate::raft::Role;
use crate::raft_address;

/// The maximum lifetime of a single-use join token.
const JOIN_TOKEN_LIFETIME_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// The maximum lifetime of a reusable join token, which may be baked into machine images.
const REUSABLE_JOIN_TOKEN_LIFETIME_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// The maximum size of a client's member record. The 64 allowed node meta pairs take 40 KiB.
const MEMBER_BYTES_MAX: usize = 64 * 1024;

impl ServerDatacenter {
    /// Runs `operation` on this server. On a follower, leader-only operations fail with a retryable error.
    #[expect(clippy::too_many_lines, reason = "one arm per operation")]
    pub(crate) async fn operate_here(&self, credential: &Credential, operation: Operation) -> Result<Report, ApiError> {
        self.cluster.wait_for_setup_before(&operation).await;
        match operation {
            Operation::Keepalive(member) => self.keepalive(credential, member),
            Operation::Leave(node) => {
                self.cluster.require_leader()?;
                crate::login::succession::check_leave(self, credential, &node).await?;
                self.members.left(&node);
                Ok(Report::Done)
            }
            Operation::Members => self.list_members(credential),
            Operation::Status => Ok(Report::Status(self.status())),
            Operation::Datacenters => Ok(self.remote_datacenters.list(&self.pools, &self.settings.datacenter).await),
            Operation::SignLeaf(request) => self.signer.sign_leaf(credential, &request).await.map(Report::Leaf),
            Operation::SignAgent(_) => Err(ApiError::bad_request(
                "an agent's certificate is renewed only over the connection of its present certificate",
            )),
            Operation::SignIntermediate(_) => {
                Err(ApiError::bad_request("an intermediate is signed only for a server of another datacenter"))
            }
            Operation::Login(request) => {
                self.cluster.require_leader()?;
                crate::login::grant(self, &request).await.map(|grant| Report::Granted(Box::new(grant)))
            }
            Operation::RenewLogin(node) => {
                self.cluster.require_leader()?;
                crate::login::renew(self, credential, node).await?;
                Ok(Report::Done)
            }
            Operation::CreateJoinToken(request) => {
                acting_for(self.history.caller(credential), self.create_join_token(credential, &request)).await
            }
            Operation::JoinTokens => self.join_tokens(credential).await.map(Report::JoinTokens),
            Operation::DeleteJoinToken(id) => {
                acting_for(self.history.caller(credential), self.delete_join_token(credential, &id)).await
            }
            Operation::ServiceClaims => self.service_claims(credential).await.map(Report::ServiceClaims),
            Operation::ReleaseService(service, owner) => self.release_service(credential, &service, owner).await,
            Operation::JoinServer(server) => self.raft_operations.join_server(&server).await,
            Operation::Probe => Ok(Report::Probe(self.current_probe())),
            Operation::RemoveServer(id) => self.raft_operations.remove_server(credential, &id).await,
            Operation::RenewSession(id) => {
                self.cluster.require_leader()?;
                self.renew_session(credential, &id).await
            }
            Operation::ReadIndex => {
                self.consensus.read_barrier().await.map_err(refuse_read)?;
                Ok(Report::ReadIndex(self.consensus.applied()))
            }
            Operation::TransferLeader => self.raft_operations.transfer_leader(credential, None).await,
            Operation::TransferLeaderTo(id) => self.raft_operations.transfer_leader(credential, Some(&id)).await,
            Operation::RemoveServerAt(address) => self.raft_operations.remove_server_at(credential, &address).await,
            Operation::LeaveRaft(id) => self.raft_operations.leave_raft(&id).await,
            Operation::Standing(id) => self.raft_operations.peer_status(&id),
            Operation::AutopilotState => self.autopilot_state(credential),
            Operation::RaftPeers => {
                self.cluster.require_leader()?;
                self.raft_peers(credential)
            }
            Operation::RaftPeersHere => self.raft_peers(credential),
            Operation::UpdateCoordinate(update) => {
                self.cluster.require_leader()?;
                update.coord.check()?;
                self.permissions.require(credential, &[Requirement::write(Resource::Node, update.node.as_str())])?;
                self.coordinates.add(update)?;
                Ok(Report::Done)
            }
            Operation::JudgeExpiry(service) => self.count_expiry(credential, &service).map(Report::HeldBack),
            Operation::FireEvent(event) => self.fire_event(credential, event).await,
            Operation::FollowEvents(arguments) => Ok(Report::Events(self.events.follow(&arguments).await)),
            Operation::ForceLeave(what) => self.force_leave(credential, &what).await,
            Operation::GossipKeys(_) => self.gossip_keys().await,
            Operation::RotatedGossipKeys { wan } => self.rotated_gossip_keys(wan),
            Operation::Keyring(arguments) => self.keyring(credential, &arguments).await,
            Operation::AclBootstrap(secret) => {
                acting_for(self.history.caller(credential), self.acls.bootstrap_acl(&secret)).await
            }
            Operation::AclLogin(login) => self.acls.log_in(&login).await,
            Operation::AclLogout => acting_for(self.history.caller(credential), self.acls.log_out(credential)).await,
            Operation::Replication => {
                self.cluster.require_leader()?;
                Ok(Report::Replication(self.replication_status()))
            }
            // A leader of release 0.1.0 would take this release's hash for a divergence.
            Operation::CompareState(_) => Ok(Report::StateHash(None)),
            Operation::CompareStateV2(arguments) => Ok(self.compare_state(&arguments).await),
            Operation::Authorize(requirements) => {
                let rules = self.rules_at_agents(credential).await?;
                Ok(Report::Authorized(rules.check(&requirements)))
            }
            Operation::SnapshotOpen(_)
            | Operation::SnapshotRead(_)
            | Operation::RestoreOpen(_)
            | Operation::RestoreWrite(_)
            | Operation::RestoreFinish(_) => self.archives.operate(credential, operation).await,
            Operation::Usage => {
                self.cluster.fresh().await?;
                self.permissions.require(credential, &[Requirement::read(Resource::Operator, "")])?;
                Ok(Report::Usage(self.published.load().usage()))
            }
        }
    }

    /// Resolves `credential` for agent-local endpoints. Operators need those to repair a leaderless cluster, so this
    /// falls back to the local state, like a stale read.
    async fn rules_at_agents(&self, credential: &Credential) -> Result<Rules, ApiError> {
        let waited = timeout(LEADER_SILENT_AFTER, self.cluster.fresh()).await;
        let found_no_leader = match &waited {
            // With a short `rpc_hold_timeout`, the wait fails before the timeout.
            Ok(result) => result.as_ref().is_err_and(|error| error.kind == ErrorKind::NoLeader),
            Err(_) => true,
        };

        // A token that is unknown here may be known to the unreachable servers.
        if found_no_leader
            && self.cluster.is_member()
            && !self.cluster.is_led()
            && let Ok(rules) = self.permissions.resolve(credential)
        {
            return Ok(rules);
        }

        match waited {
            Ok(result) => result?,
            Err(_) => self.cluster.fresh().await?,
        }
        self.permissions.resolve(credential)
    }

    fn autopilot_state(&self, credential: &Credential) -> Result<Report, ApiError> {
        self.cluster.require_leader()?;
        self.permissions.require(credential, &[Requirement::read(Resource::Operator, "")])?;
        Ok(Report::Autopilot(Box::new(autopilot::state(self))))
    }

    fn raft_peers(&self, credential: &Credential) -> Result<Report, ApiError> {
        self.permissions.require(credential, &[Requirement::read(Resource::Operator, "")])?;
        Ok(Report::RaftPeers(autopilot::peers(self)))
    }

    /// This server's response to a bootstrap probe.
    fn current_probe(&self) -> Probe {
        let mut probe = self.probe.borrow().clone();
        probe.initialized |= self.cluster.is_member();
        let applied = self.published.look(|store| store.cluster().map(|cluster| cluster.cluster_id.clone()));
        // A restarted server may apply its log only once it has a leader.
        probe.cluster_id = applied.or_else(|| self.consensus.directory().cluster_id());
        probe
    }

    fn keepalive(&self, credential: &Credential, member: Member) -> Result<Report, ApiError> {
        // Otherwise agents would stay with a deposed leader, while the new one counts their silence.
        self.cluster.require_quorum()?;
        if !member.is_server() {
            check_size(&member)?;
            self.may_have_id(credential, &member)?;
        }
        self.members.record_keepalive(member)?;
        Ok(Report::Servers(self.cluster.servers(), u32::try_from(self.members.count()).ok()))
    }

    /// Checks a member's node id. Using another node's id replaces that node in the catalog and deletes its services
    /// and sessions. The id must therefore match the member's login or, without a login, the member needs write access
    /// to the replaced node, as for a catalog registration.
    pub(crate) fn may_have_id(&self, credential: &Credential, member: &Member) -> Result<(), ApiError> {
        let replaced = self.published.look(|store| match store.login_node_id(&member.name) {
            Some(id) if id.eq_ignore_ascii_case(&member.id) => Ok(None),
            Some(id) => Err(ApiError::permission_denied(format!(
                "the node {} has logged in with the id {id} and not {}: log in again",
                member.name, member.id
            ))),
            None => Ok(store.other_with_id(&member.name, &member.id).map(|other| other.name.clone())),
        })?;
        replaced.map_or(Ok(()), |other| {
            self.permissions.require(credential, &[Requirement::write(Resource::Node, other.as_str())])
        })
    }

    /// Removes a failed member from the member table and the catalog at once, so nothing is left to prune.
    async fn force_leave(&self, credential: &Credential, what: &ForceLeave) -> Result<Report, ApiError> {
        self.cluster.require_leader()?;
        self.permissions.require(credential, &[Requirement::write(Resource::Operator, "")])?;
        if self.members.force_left(&what.node) {
            self.remove_from_pool(&what.node, what.prune).await;
            Ok(Report::Done)
        } else {
            Err(ApiError::failed(format!("agent: No node found with name '{}'", what.node)))
        }
    }

    fn list_members(&self, credential: &Credential) -> Result<Report, ApiError> {
        self.cluster.require_leader()?;
        let rules = self.permissions.rules(credential)?;
        let may_see = |member: &Member| rules.allows(&Requirement::read(Resource::Node, member.name.as_str()));
        Ok(Report::Members(self.members.list().into_iter().filter(may_see).collect()))
    }

    pub(crate) fn status(&self) -> Status {
        let leader = self.cluster.known_leader();
        let members = self.consensus.membership();
        let mut peers: Vec<String> = members.voters.iter().map(|it| it.server.address.clone()).collect();
        peers.sort();
        let as_server = |(it, voter)| Some(RaftServer { server: raft_address::address(it)?, voter });
        let servers = autopilot::all(&members).filter_map(as_server).collect();
        let is_leader = leader.as_ref().is_some_and(|leader| leader.id == self.consensus.id());
        let log = Some(self.log_metrics(self.consensus.is_leader()));
        let leader = leader.map(|leader| leader.address);
        Status { leader, peers, index: self.published.load().index(), is_leader, servers, log }
    }

    fn log_metrics(&self, is_leader: bool) -> LogMetrics {
        let raft = self.consensus.status();
        let contact = if is_leader { Duration::ZERO } else { self.consensus.last_contact() };
        let state = match raft.role {
            Role::Leader => "Leader",
            Role::Candidate => "Candidate",
            Role::Follower | Role::Learner => "Follower",
        };
        LogMetrics {
            state: state.to_owned(),
            term: raft.term,
            last: raft.last_log,
            committed: raft.committed,
            applied: raft.applied,
            snapshot: raft.snapshot,
            snapshot_term: Some(raft.snapshot_term),
            last_term: raft.last_log_term,
            contact_millis: u64::try_from(contact.as_millis()).unwrap_or(u64::MAX),
            pending: raft.committed.saturating_sub(raft.applied),
        }
    }

    async fn create_join_token(&self, credential: &Credential, request: &CreateJoinToken) -> Result<Report, ApiError> {
        self.cluster.require_leader()?;
        self.permissions.require(credential, &[Requirement::write(Resource::Acl, "")])?;
        let lifetime = Duration::from_secs(request.valid_seconds);
        let (uses, longest) = if request.reusable {
            ("many uses", REUSABLE_JOIN_TOKEN_LIFETIME_MAX)
        } else {
            ("one use", JOIN_TOKEN_LIFETIME_MAX)
        };
        if lifetime.is_zero() || lifetime > longest {
            return Err(ApiError::bad_request(format!(
                "a join token for {uses} is valid for 1s to {}, not for {}",
                duration::format(longest),
                duration::format(lifetime)
            )));
        }
        if request.services.iter().any(|service| service == ANY_SERVICE) {
            return Err(ApiError::bad_request("a join token requires explicit service names, not \"*\""));
        }
        let secret = self.rng.uuid();
        let token = JoinToken {
            lookup: self.seal.token_lookup(&secret),
            services: request.services.clone(),
            reusable: request.reusable,
            expiration_time: self.now().after(lifetime),
            node: request.node.clone(),
        };
        let id = token.id();
        self.writer.carry_out(LeaderTask::Login, Command::JoinTokenSet(token)).await?;
        Ok(Report::JoinToken(Credential::new(secret), Some(id)))
    }

    /// Lists the unexpired join tokens.
    async fn join_tokens(&self, credential: &Credential) -> Result<Vec<JoinToken>, ApiError> {
        self.cluster.require_leader()?;
        self.cluster.fresh().await?;
        self.permissions.require(credential, &[Requirement::write(Resource::Acl, "")])?;
        let now = self.now();
        Ok(self.published.load().join_tokens().filter(|it| it.expiration_time > now).cloned().collect())
    }

    /// Revokes a join token. Agents that joined with it are unaffected.
    async fn delete_join_token(&self, credential: &Credential, id: &str) -> Result<Report, ApiError> {
        let found = self.join_tokens(credential).await?.into_iter().find(|it| it.id() == id);
        let token = found.ok_or_else(|| ApiError::not_found(format!("there is no join token with the id {id:?}")))?;
        // Expired tokens are reaped before the next command is applied, so this also stops a login in progress.
        let ended = JoinToken { expiration_time: Timestamp::default(), ..token };
        self.writer.carry_out(LeaderTask::Login, Command::JoinTokenSet(ended)).await?;
        Ok(Report::Done)
    }
}

/// Limits the size of a member record. It is written to the catalog, and a certificate alone must not allow unbounded
/// writes.
fn check_size(member: &Member) -> Result<(), ApiError> {
    let bytes = encoding::encode(member).len();
    if bytes <= MEMBER_BYTES_MAX {
        return Ok(());
    }
    let text = format!("the member record of {} has {bytes} bytes; the limit is {MEMBER_BYTES_MAX}", member.name);
    Err(ApiError::new(ErrorKind::TooLarge, text))
}

/// The mesh CA as it is stored, once the first leader has made it.
pub(crate) fn stored_ca(store: &Store) -> Result<&CaRecord, ApiError> {
    let absent = "the mesh CA does not exist yet: the leader has not created it; retry shortly";
    store.authority().ok_or_else(|| ApiError::failed(absent))
}

pub(crate) fn request_text(csr: &[u8]) -> Result<&str, ApiError> {
    std::str::from_utf8(csr).map_err(|_| ApiError::bad_request("the certificate signing request is not PEM text"))
}

#[cfg(test)]
mod tests {
    use lictor_state::access::Authorizer;

    use super::*;
    use crate::leader::members::tests::member;
    use crate::testing;

    #[test]
    fn oversized_member_record_is_rejected() {
        let meta = (0..64).map(|number| (format!("{number:0128}"), "x".repeat(512))).collect();
        assert_eq!(check_size(&Member { meta, ..member("web-1", "", "node") }), Ok(()));
        let refused = check_size(&Member { address: "1".repeat(100_000), ..member("web-1", "", "node") }).unwrap_err();
        assert!(refused.text.contains("web-1") && refused.text.contains("65536"), "{refused}");
    }

    /// A certificate authenticates the node name, not the node id.
    #[tokio::test(start_paused = true)]
    async fn member_without_login_needs_node_write_to_take_an_id() {
        const ID: &str = "40e4a748-2192-161a-0510-9bf59fe950b5";
        let spoken = async |authorizer, name: &str, id: &str| {
            let server = testing::guarded(authorizer).await;
            let registration = serde_json::json!({"Node": "db-1", "ID": ID, "Address": "10.0.0.2"});
            let command = Command::Register(serde_json::from_value(registration).unwrap());
            server.datacenter.writer.carry_out(LeaderTask::Reconcile, command).await.unwrap();
            server.datacenter.keepalive(&Credential::anonymous(), member(name, id, "node")).map(|_| ())
        };
        let guarded = || Authorizer { acl_enabled: true, ..Authorizer::default() };
        let refused = spoken(guarded(), "web-1", ID).await.unwrap_err();
        assert!(refused.text.contains("node:write") && refused.text.contains("db-1"), "{refused}");
        assert_eq!(spoken(guarded(), "DB-1", ID).await, Ok(()), "its own");
        assert_eq!(spoken(guarded(), "web-1", "").await, Ok(()));
        assert_eq!(spoken(Authorizer::default(), "web-1", ID).await, Ok(()), "everybody may write it");
    }
}
