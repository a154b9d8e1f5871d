//! The states of cert-manager's CertificateRequest.

use std::time::{Duration, SystemTime};

use k8s_openapi::ByteString;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::Deserialize;
use serde_json::Value;

/// cert-manager never retries a request that has failed, so it is replaced. The delay doubles with each failure.
const FIRST_RETRY: Duration = Duration::from_secs(5 * 60);
const LONGEST_RETRY: Duration = Duration::from_secs(8 * 60 * 60);

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Status {
    certificate: Option<ByteString>,
    ca: Option<ByteString>,
    conditions: Option<Vec<Condition>>,
    failure_time: Option<Time>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Condition {
    r#type: String,
    status: String,
    reason: String,
    message: String,
    last_transition_time: Option<Time>,
}

/// `since` is the time of the last transition, if the status has one.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum State {
    /// It stays for as long as its approver or its issuer takes.
    Pending(String),
    Issued {
        chain: String,
        since: Option<SystemTime>,
    },
    Failed {
        cause: String,
        since: Option<SystemTime>,
    },
}

impl State {
    /// Fails if `status` is not cert-manager's.
    pub(super) fn from_status(status: &Value) -> Result<Self, String> {
        let status =
            Option::<Status>::deserialize(status).map_err(|error| format!("its status is invalid: {error}"))?;
        let Status { certificate, ca, conditions, failure_time } = status.unwrap_or_default();
        let conditions = conditions.unwrap_or_default();

        let transitions = conditions.iter().filter_map(|condition| condition.last_transition_time.as_ref());
        let since = transitions.chain(&failure_time).map(|time| SystemTime::from(time.0)).max();
        let quoted = Vec::from_iter(conditions.iter().map(Condition::quoted)).join("; ");
        if conditions.iter().any(Condition::is_final_failure) {
            return Ok(Self::Failed { cause: quoted, since });
        }

        let pem = |field: Option<ByteString>| String::from_utf8_lossy(&field.unwrap_or_default().0).into_owned();
        let certificate = pem(certificate);
        if !certificate.trim().is_empty() {
            return Ok(Self::Issued { chain: format!("{certificate}\n{}", pem(ca)), since });
        }

        let is_approved = conditions.iter().any(|condition| condition.is("Approved"));
        let awaited = if is_approved { "its issuer" } else { "approval" };
        Ok(Self::Pending(format!("it awaits {awaited}{}{quoted}", if quoted.is_empty() { "" } else { ": " })))
    }
}

impl Condition {
    fn is(&self, kind: &str) -> bool {
        self.r#type == kind && self.status == "True"
    }

    /// A denial reaches `Ready` only if the issuer's controller runs.
    fn is_final_failure(&self) -> bool {
        let has_failed =
            self.r#type == "Ready" && self.status == "False" && ["Failed", "Denied"].contains(&&*self.reason);
        has_failed || self.is("Denied") || self.is("InvalidRequest")
    }

    fn quoted(&self) -> String {
        let Self { r#type, status, reason, message, .. } = self;
        format!("{type}={status} ({reason:.100}): {message:.1000}")
    }
}

/// When to replace a request that has failed at `since`, after `earlier` requests for the same key have failed.
pub(super) fn retry_time(since: SystemTime, earlier: u32) -> SystemTime {
    since + FIRST_RETRY.saturating_mul(2u32.saturating_pow(earlier)).min(LONGEST_RETRY)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn conditions(conditions: &[(&str, &str, &str)]) -> Value {
        let condition = |(kind, status, reason): &(&str, &str, &str)| json!({"type": kind, "status": status, "reason": reason, "message": "why", "lastTransitionTime": "1970-01-01T00:00:09Z"});
        json!({"conditions": Vec::from_iter(conditions.iter().map(condition))})
    }

    #[test]
    fn request_without_a_certificate_or_a_final_failure_is_pending() {
        let approved = ("Approved", "True", "policy");
        for (status, expected) in [
            (Value::Null, "it awaits approval"),
            (json!({"certificate": "", "conditions": null}), "it awaits approval"),
            (conditions(&[("Ready", "False", "Pending")]), "it awaits approval: Ready=False (Pending): why"),
            (conditions(&[approved]), "it awaits its issuer: Approved=True (policy): why"),
            (conditions(&[("InvalidRequest", "False", "")]), "it awaits approval: InvalidRequest=False (): why"),
        ] {
            assert_eq!(State::from_status(&status), Ok(State::Pending(expected.into())));
        }
    }

    #[test]
    fn every_final_failure_is_quoted_with_its_time() {
        for failure @ (kind, status, reason) in [
            ("Denied", "True", "policy"),
            ("InvalidRequest", "True", "BadConfig"),
            ("Ready", "False", "Failed"),
            ("Ready", "False", "Denied"),
        ] {
            let cause = format!("{kind}={status} ({reason}): why");
            let since = Some(SystemTime::UNIX_EPOCH + Duration::from_secs(9));

            assert_eq!(State::from_status(&conditions(&[failure])), Ok(State::Failed { cause, since }));
        }
    }

    #[test]
    fn issued_request_has_its_chain_and_an_unreadable_one_is_an_error() {
        for (status, chain) in
            [(json!({"certificate": "QQ=="}), "A\n"), (json!({"certificate": "QQ==", "ca": "Qg=="}), "A\nB")]
        {
            assert_eq!(State::from_status(&status), Ok(State::Issued { chain: chain.into(), since: None }));
        }

        assert!(State::from_status(&json!({"certificate": "?"})).is_err());
    }

    #[test]
    fn retries_back_off() {
        let minutes = |earlier| retry_time(SystemTime::UNIX_EPOCH, earlier).duration_since(SystemTime::UNIX_EPOCH);

        assert_eq!([0, 1, 2, 99].map(|earlier| minutes(earlier).unwrap().as_secs() / 60), [5, 10, 20, 480]);
    }
}
