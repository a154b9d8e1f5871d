//! What each feature adds to a user's write, in the order in which `write_here` runs it: preparation, authorization,
//! and the check that every server supports the command.

use lictor_state::Store;
use lictor_state::access::{Authorized, Rules};
use lictor_types::command::BoundedSession;
use lictor_types::config_entry::ConfigEntry;
use lictor_types::session::TTL_MIN;
use lictor_types::{ApiError, Command, ConfigKind, Requirement, Resource};

use super::ServerDatacenter;

impl ServerDatacenter {
    /// Prepares a command for the Raft log: seals its secrets and fills in server-computed fields.
    pub(super) fn prepare_command(&self, rules: &Rules, command: Command) -> Result<Command, ApiError> {
        let session_ttl_min = self.settings.session_ttl_min;

        let prepared = match command {
            // These two are authorized before their payload is parsed, because it may be large.
            Command::AclSet(set) => {
                rules.require(&Requirement::write(Resource::Acl, ""))?;
                Command::AclSet(Box::new(self.acls.prepared_acl(*set)?))
            }
            Command::AuthorityConfigure(settings) => {
                rules.require(&Requirement::write(Resource::Operator, ""))?;
                Command::AuthorityConfigure(self.issuers.prepared_ca_settings(settings)?)
            }
            Command::PreparedQuerySet(set) => Command::PreparedQuerySet(Box::new(self.sealed_query(*set)?)),
            // The leader's minimum TTL overrides any that the caller sent.
            Command::SessionCreate(session) | Command::SessionCreateWithin(BoundedSession { session, .. }) => {
                if session_ttl_min == TTL_MIN {
                    Command::SessionCreate(session)
                } else {
                    let ttl_min_nanos = session_ttl_min.as_nanos() as u64;
                    Command::SessionCreateWithin(BoundedSession { session, ttl_min_nanos })
                }
            }
            other => other,
        };

        Ok(prepared)
    }

    /// Checks the command against the caller's ACL rules, then those of peering and of the member table.
    pub(super) fn authorize_command(
        &self,
        store: &Store,
        rules: &Rules,
        command: Command,
    ) -> Result<Authorized<Command>, ApiError> {
        // The authorizer takes the command, so peering decides before it. The authorizer's error still comes first.
        let peering_verdict = crate::peering::admit_write(store, rules, &command);
        let authorized = self.authorizer.authorize_command(rules, store, command)?;
        peering_verdict?;

        self.members.may_register(store, authorized.get())?;
        Ok(authorized)
    }

    /// Rejects the first use of a feature that some server lacks, and warns of a config entry that nothing reads.
    pub(super) async fn admit_features_of(&self, command: &Command) -> Result<(), ApiError> {
        // Boxed, because these rare paths would otherwise enlarge every write's future.
        match command {
            Command::IntentionsSet(set) => Box::pin(self.features.admit_intentions(&set.entry)).await,
            Command::AclSet(set) => Box::pin(self.oidc.admit_method(&set.row)).await,
            Command::PreparedQuerySet(set) => Box::pin(self.features.admit_prepared_query(&set.query.service)).await,
            Command::ConfigEntrySet(set) => {
                self.warn_if_unread(&set.entry);
                Box::pin(self.features.admit_config_entry(&set.entry)).await
            }
            _ => Ok(()),
        }
    }

    fn warn_if_unread(&self, entry: &ConfigEntry) {
        let is_read_by_peering = entry.kind == ConfigKind::ExportedServices && self.peerings.is_enabled();
        if !is_read_by_peering && let Some(warning) = crate::unread_kind_warning(entry.kind.as_str()) {
            tracing::warn!(name = entry.name, "{warning}");
        }
    }
}
