//! Session creation and invalidation.
//!
//! Invariants
//! - A session's node is registered and its checks are not critical. The command that breaks either condition also
//!   invalidates the session, so readers see both changes atomically.
//! - Invalidation, for any reason, releases or deletes every key that the session holds and starts the lock-delay. Only
//!   an explicit release has no delay.
//! - A `session` check passes while its node has at least one session with the tracked name.

use std::sync::Arc;
use std::time::Duration;

use lictor_types::command::Effect;
use lictor_types::error::ErrorKind;
use lictor_types::session::{CHECKS_MAX, SessionBehavior, SessionDestroy, TTL_MAX};
use lictor_types::{ApiError, CheckStatus, HealthCheck, Index, Session, Timestamp, duration};

use crate::changes::{Commit, Table};
use crate::store::Store;
use crate::tables::Key;
use crate::tables::checks::check_id;
use crate::tables::nodes::node_key;

impl Store {
    pub(crate) fn create_session(
        &mut self,
        commit: &mut Commit,
        requested: &Session,
        ttl_min: Duration,
    ) -> Result<Effect, ApiError> {
        check_form(requested, ttl_min)?;
        if self.sessions.get(&requested.id).is_some() {
            return Err(ApiError::new(ErrorKind::Conflict, format!("session {:?} already exists", requested.id)));
        }
        let node = node_key(&requested.node);
        let Some(row) = self.nodes.get(&node) else { return Err(ApiError::failed("Missing node registration")) };
        let name = row.name.clone();
        for check in requested.checks() {
            match self.checks.get(&node, check) {
                None => return Err(ApiError::failed(format!("Missing check '{check}' registration"))),
                // A `session` check may be critical only because this session does not exist yet.
                Some(found) if found.status == CheckStatus::Critical && found.followed_session().is_none() => {
                    return Err(ApiError::failed(format!("Check '{check}' is in critical state")));
                }
                Some(_) => {}
            }
        }
        let session = Session { node: name, create_index: commit.at, modify_index: commit.at, ..requested.clone() };
        let id = Key::from(&*session.id);
        self.sessions.insert(session.clone());
        self.indexes.changed(commit, Table::Sessions, id);
        self.update_session_checks(commit, &node, &session, CheckStatus::Passing);
        self.indexes.settled(commit, Table::NodeSessions, node, true);
        Ok(Effect::Applied)
    }

    pub(crate) fn destroy_session(&mut self, commit: &mut Commit, what: &SessionDestroy) -> Result<Effect, ApiError> {
        let found = self.sessions.get(&what.id).map_or("", |session| session.node.as_str());
        if what.authorized_node.as_ref().is_some_and(|authorized| authorized != found) {
            return Err(ApiError::new(
                ErrorKind::Conflict,
                format!("session {:?} changed concurrently and now belongs to {found:?}: retry", what.id),
            ));
        }
        self.end_session(commit, &what.id);
        Ok(Effect::Applied)
    }

    pub(crate) fn expire_sessions(&mut self, commit: &mut Commit, ids: &[String]) -> Effect {
        for id in ids {
            self.end_session(commit, id);
        }
        Effect::Applied
    }

    /// Invalidates the sessions of a deregistered node.
    pub(crate) fn end_sessions_of_node(&mut self, commit: &mut Commit, node: &Key) {
        let ids: Vec<Key> = self.sessions.on_node(node).map(|session| Key::from(&*session.id)).collect();
        for id in ids {
            self.end_session(commit, &id);
        }
    }

    /// Invalidates the sessions that depend on a critical or deregistered check.
    pub(crate) fn end_sessions_of_check(&mut self, commit: &mut Commit, node: &Key, check: &str) {
        if self.sessions.any_on_checks_of(node) {
            for id in self.sessions.on_check(node, check) {
                self.end_session(commit, &id);
            }
        }
    }

    /// Invalidates a session and everything bound to it. A missing session is a no-op.
    pub(crate) fn end_session(&mut self, commit: &mut Commit, id: &str) {
        // Invalidation can cascade through `session` checks to any depth, so use a worklist.
        let mut ending = vec![Key::from(id)];
        while let Some(id) = ending.pop() {
            let Some(session) = self.sessions.remove(&id) else { continue };
            let node = node_key(&session.node);
            let has_more = self.sessions.on_node(&node).next().is_some();
            // Test the cheap condition first: few names are tracked, and a node may lose many sessions at once.
            if self.is_followed(&node, &session.name)
                && !self.sessions.on_node(&node).any(|other| other.name == session.name)
            {
                for check in self.update_session_checks(commit, &node, &session, CheckStatus::Critical) {
                    ending.extend(self.sessions.on_check(&node, &check));
                }
            }
            self.end_locks(commit, &session);
            self.prepared_queries.remove_of_session(commit, &mut self.indexes, &id);
            self.indexes.removed(commit, Table::Sessions, id);
            self.indexes.settled(commit, Table::NodeSessions, node, has_more);
        }
    }

    /// Whether any check on the node tracks sessions with this name.
    fn is_followed(&self, node: &Key, name: &str) -> bool {
        self.checks.on_node(node).any(|check| check.followed_session() == Some(name))
    }

    /// Sets the status of the checks that track this session's name, and returns their IDs.
    fn update_session_checks(
        &mut self,
        commit: &mut Commit,
        node: &Key,
        session: &Session,
        status: CheckStatus,
    ) -> Vec<Key> {
        let follows = |check: &&Arc<HealthCheck>| check.followed_session() == Some(&*session.name);
        let followers: Vec<Arc<HealthCheck>> = self.checks.on_node(node).filter(follows).cloned().collect();
        let became = if status == CheckStatus::Passing { "in force" } else { "is invalid" };
        followers
            .into_iter()
            .map(|check| {
                let output = format!("Session '{}' {became}", session.id);
                self.put_check(commit, node, HealthCheck { status, output, ..(*check).clone() });
                Key::from(check_id(&check))
            })
            .collect()
    }

    fn end_locks(&mut self, commit: &mut Commit, session: &Session) {
        let deadline: Timestamp = commit.now.after(session.effective_lock_delay());
        for key in self.kv.held_by(&session.id) {
            if deadline > commit.now {
                self.lock_delays.shut(&key, deadline);
            }
            match session.behavior {
                SessionBehavior::Release => self.kv.release_lock(commit, &mut self.indexes, &key),
                SessionBehavior::Delete => self.kv.remove(commit, &mut self.indexes, &key),
            }
        }
    }

    /// The session with this id.
    pub fn session(&self, id: &str) -> Option<&Session> {
        self.sessions.get(id).map(|session| &**session)
    }

    /// The sessions with a TTL created after `index`, oldest first. The leader sets its timers from these.
    pub fn sessions_with_ttl_after(&self, index: Index) -> impl Iterator<Item = &Session> {
        self.sessions.with_ttl_after(index).map(|session| &**session)
    }
}

/// Validates a session, with Consul's messages.
fn check_form(session: &Session, ttl_min: Duration) -> Result<(), ApiError> {
    if session.id.is_empty() {
        return Err(ApiError::failed("Must provide ID"));
    }
    if session.checks().count() > CHECKS_MAX {
        return Err(ApiError::bad_request(format!("a session can depend on at most {CHECKS_MAX} checks")));
    }
    if session.ttl.is_empty() {
        return Ok(());
    }
    let wrong =
        |text: &str| ApiError::failed(format!("Session TTL '{text}' invalid: time: {}", go_duration_error(text)));
    let ttl = duration::parse(&session.ttl).map_err(|_| wrong(&session.ttl))?;
    if !ttl.is_zero() && !(ttl_min..=TTL_MAX).contains(&ttl) {
        return Err(ApiError::failed(format!(
            "Invalid Session TTL '{}', must be between [{}={}]",
            ttl.as_nanos(),
            duration::format(ttl_min),
            duration::format(TTL_MAX)
        )));
    }
    Ok(())
}

/// Go's error message for an invalid duration.
fn go_duration_error(text: &str) -> String {
    let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let what = if is_number { "missing unit in duration" } else { "invalid duration" };
    format!("{what} {text:?}")
}
