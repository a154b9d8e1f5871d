//! The ACL token of a namespace's [viewers](lictor_types::viewer).

use std::time::Duration;

use lictor_state::access::LeaderTask;
use lictor_types::acl::{AclRow, AclSet};
use lictor_types::{ApiError, Command, Report, Token, viewer};

use super::Acls;

/// The logins of one such period share a token, which bounds their number.
const PERIOD_MILLIS: u64 = 60 * 60 * 1000;
const LIFETIME: Duration = Duration::from_secs(9 * 60 * 60);

impl Acls {
    /// Leader only.
    pub(crate) async fn viewer_token(&self, namespace: &str) -> Result<Report, ApiError> {
        let auth_method = viewer::auth_method_of(namespace);
        // Keyed, so that no other token can be created under this ID beforehand.
        let hash = self.seal.token_lookup(&format!("{auth_method}/{}", self.now().0 / PERIOD_MILLIS));
        let accessor_id = uuid::Builder::from_random_bytes(std::array::from_fn(|at| hash[at])).into_uuid().to_string();
        let exists = || self.published.load().token_of(&accessor_id).is_some_and(|it| it.auth_method == auth_method);
        if !exists() {
            let description = format!("viewer of the namespace {namespace}");
            let token = Token { accessor_id: accessor_id.clone(), description, local: true, ..Token::default() };
            let row = AclRow::Token(Box::new(token));
            let mut set = self.prepared_acl(AclSet { row, create: true, lifetime_nanos: None })?;
            if let AclRow::Token(token) = &mut set.row {
                token.auth_method.clone_from(&auth_method);
                token.expiration_time = Some(super::truncate_to_seconds(self.now().after(LIFETIME)));
            }
            let created = self.writer.carry_out(LeaderTask::Login, Command::AclSet(Box::new(set))).await;
            // A concurrent login may have been first.
            created.or_else(|error| if exists() { Ok(()) } else { Err(error) })?;
        }
        self.token_with_secret(&accessor_id)
    }
}
