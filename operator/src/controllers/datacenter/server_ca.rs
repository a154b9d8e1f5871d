//! The server CA and the state machine of its rotation. Pure, given time.
//!
//! ```text
//! Stable ─the spec names another CA─> TrustBoth ─new pods get both─> IssueNew ─all servers serve it─> DropOld
//!    ^──────────────────────────────── no pod trusts only the old CA ─────────────────────────────┘
//! ```
//!
//! A pod carries the CAs from its admission. So the old CA cross-signs the new one, and the servers present that
//! certificate until the rotation ends. Without the old key, `TrustBoth` lasts until all pods and servers have restarted.
//! If HTTPS clients would reject the new chain, it also lasts until a user confirms that they have the new CA.
//!
//! Invariant: the entire state is in one Secret, which is written before anything that depends on it.

use std::time::SystemTime;

use lictor_crds::v1alpha1::{ConsulDatacenterSpec, TlsPhase};
use lictor_identity::{CaError, ServerCa, certificate_facts};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::fetch::SecretData;
use super::keys::string;
use crate::k8s::names::DNS_DOMAIN;

/// The content of the Secret `NAME-server-ca`.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct CaState {
    /// `ca.crt` and `ca.key`. During a rotation this is the old CA.
    current: Ca,
    /// `next.crt` and `next.key`, during a rotation.
    next: Option<Ca>,
    /// `cross.crt`: the next CA, signed by the current one.
    cross: Option<String>,
    /// `rotation.json`.
    pub record: Record,
}

/// A CA certificate and its key, as PEM. cert-manager does not hand out the key.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Ca {
    pub certificate: String,
    pub key: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    pub phase: TlsPhase,
    /// Where the newest CA came from.
    pub origin: Origin,
    /// The last value of `spec.tls.rotation` that was acted on.
    rotation: i32,
    /// Part of the servers' configuration digest. A rotation without the old key raises it to restart them.
    pub restarts: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Origin {
    #[default]
    Operator,
    Secret,
    Issuer,
}

/// What has been observed of a rotation in progress.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    /// The status, from which pods get their CAs, holds both.
    pub is_published: bool,
    /// No HTTPS client needs the new CA yet, or a user has handed it out.
    pub is_distributed: bool,
    /// Every server runs the current pod template.
    pub is_rolled_out: bool,
    /// Every server presents a certificate of the new CA.
    pub is_served: bool,
    /// The pods that trust only the old CA, if they were just counted.
    pub stale_pods: Option<i32>,
    /// Every secondary datacenter has loaded the new CA.
    pub is_federated: bool,
}

impl Origin {
    pub(super) fn of(spec: &ConsulDatacenterSpec) -> Self {
        match (&spec.tls.ca_secret_name, &spec.tls.issuer_ref) {
            (Some(_), _) => Self::Secret,
            (None, Some(_)) => Self::Issuer,
            (None, None) => Self::Operator,
        }
    }
}

impl Ca {
    fn generate(spec: &ConsulDatacenterSpec, now: SystemTime) -> Result<Self, CaError> {
        let ca = ServerCa::create(&spec.datacenter, DNS_DOMAIN, now)?;
        Ok(Self { certificate: normalized(ca.certificate_pem()), key: Some(normalized(ca.key_pem())) })
    }

    /// The CA with its key, if there is one.
    pub(super) fn signer(&self) -> Option<Result<ServerCa, CaError>> {
        self.key.as_ref().map(|key| ServerCa::from_pem(&self.certificate, key))
    }

    pub(super) fn not_after(&self) -> Result<SystemTime, CaError> {
        Ok(certificate_facts(&self.certificate)?.not_after)
    }
}

impl CaState {
    /// The first CA of a datacenter: the `given` one, or a generated one.
    pub(super) fn create(spec: &ConsulDatacenterSpec, given: Option<Ca>, now: SystemTime) -> Result<Self, CaError> {
        let record = Record { origin: Origin::of(spec), rotation: spec.tls.rotation, ..Record::default() };
        Ok(Self { current: given.map_or_else(|| Ca::generate(spec, now), Ok)?, next: None, cross: None, record })
    }

    /// Parses the Secret. The error is the key that is missing or invalid.
    pub(super) fn read(data: &SecretData) -> Result<Self, &'static str> {
        let pem = |key: &str| string(data, key).map(|pem| normalized(&pem));
        let ca = |certificate: &str, key: &str| Some(Ca { certificate: pem(certificate)?, key: pem(key) });
        let record: Record = match string(data, "rotation.json") {
            Some(record) => serde_json::from_str(&record).map_err(|_| "rotation.json")?,
            None => Record::default(),
        };
        let (current, next) = (ca("ca.crt", "ca.key").ok_or("ca.crt")?, ca("next.crt", "next.key"));
        if next.is_some() == (record.phase == TlsPhase::Stable) {
            return Err("next.crt");
        }
        Ok(Self { current, next, cross: pem("cross.crt"), record })
    }

    pub(super) fn data(&self) -> SecretData {
        let entries = [
            ("ca.crt", Some(self.current.certificate.clone())),
            ("ca.key", self.current.key.clone()),
            ("next.crt", self.next.as_ref().map(|next| next.certificate.clone())),
            ("next.key", self.next.as_ref().and_then(|next| next.key.clone())),
            ("cross.crt", self.cross.clone()),
            ("rotation.json", Some(json!(self.record).to_string())),
        ];
        entries.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?.into_bytes()))).collect()
    }

    /// Every CA that clients and servers must trust.
    pub(super) fn bundle(&self) -> String {
        [Some(&self.current), self.next.as_ref()].into_iter().flatten().map(|ca| ca.certificate.as_str()).collect()
    }

    /// The CA that a rotation in progress replaces, or the only one.
    pub(super) fn current(&self) -> &Ca {
        &self.current
    }

    /// Whether clients that verify as Go and OpenSSL do, and trust only the current CA, accept the next one's chain.
    pub(super) fn is_cross_signature_valid(&self) -> bool {
        self.cross.is_some() && self.current.signer().is_some_and(|ca| ca.is_ok_and(|ca| ca.allows_intermediates()))
    }

    /// Discards the stored CAs for the one that the servers use, whose key is lost. Like an issuer's CA, it
    /// is rotated as soon as the spec names another source.
    pub(super) fn resume_from(&mut self, certificate: String) {
        let record = Record { origin: Origin::Issuer, restarts: self.record.restarts, ..Record::default() };
        *self = Self { current: Ca { certificate, key: None }, next: None, cross: None, record };
    }

    /// The CA that a rotation in progress leads to.
    pub(super) fn next(&self) -> Option<&Ca> {
        self.next.as_ref()
    }

    /// The CA of the servers' certificate, and what they must append to its chain.
    pub(super) fn issuing(&self) -> (&Ca, &str) {
        match (&self.next, self.record.phase) {
            (Some(next), TlsPhase::IssueNew | TlsPhase::DropOld) => (next, self.cross.as_deref().unwrap_or_default()),
            _ => (&self.current, ""),
        }
    }

    /// Starts a rotation if none is in progress and the spec wants another CA: the `given` one, or a generated one.
    pub(super) fn start(
        &mut self,
        spec: &ConsulDatacenterSpec,
        given: Option<Ca>,
        now: SystemTime,
    ) -> Result<(), CaError> {
        if self.record.phase != TlsPhase::Stable {
            return Ok(());
        }
        let is_due = self.record.origin != Origin::Operator || spec.tls.rotation > self.record.rotation;
        (self.record.origin, self.record.rotation) = (Origin::of(spec), spec.tls.rotation);
        let next = match given {
            Some(given) => given,
            None if is_due => Ca::generate(spec, now)?,
            None => return Ok(()),
        };
        // Nothing works under an expired CA, so there is nothing to preserve.
        if next.certificate == self.current.certificate || self.current.not_after()? <= now {
            self.current = next;
            return Ok(());
        }
        let signer = self.current.signer().transpose()?;
        self.cross = signer.map(|ca| ca.cross_sign(&next.certificate, now).map(|pem| normalized(&pem))).transpose()?;
        self.record.restarts += u32::from(self.cross.is_none());
        (self.next, self.record.phase) = (Some(next), TlsPhase::TrustBoth);
        Ok(())
    }

    /// Ends a rotation whose old CA has expired before the servers left it. No pod would ever open its gate.
    pub(super) fn drop_expired(&mut self, now: SystemTime) -> Result<(), CaError> {
        if self.record.phase == TlsPhase::TrustBoth
            && self.current.not_after()? <= now
            && let Some(next) = self.next.take()
        {
            self.current = next;
            self.cross = None;
            self.record.phase = TlsPhase::Stable;
        }

        Ok(())
    }

    /// Whether a rotation has just ended, and the spec has requested another one meanwhile.
    pub(super) fn is_behind(&self, spec: &ConsulDatacenterSpec) -> bool {
        self.record.phase == TlsPhase::Stable && spec.tls.rotation > self.record.rotation
    }

    /// Enters the next phase if its gate is open.
    pub(super) fn advance(&mut self, progress: Progress) {
        let is_none_stale = progress.stale_pods == Some(0);
        let all_accept_next = self.cross.is_some() || progress.is_rolled_out && is_none_stale;
        match self.record.phase {
            TlsPhase::TrustBoth if progress.is_published && progress.is_distributed && all_accept_next => {
                self.record.phase = TlsPhase::IssueNew
            }
            TlsPhase::IssueNew if progress.is_served => self.record.phase = TlsPhase::DropOld,
            TlsPhase::DropOld if is_none_stale && progress.is_federated => {
                if let Some(next) = self.next.take() {
                    self.current = next;
                }
                (self.cross, self.record.phase) = (None, TlsPhase::Stable);
            }
            _ => {}
        }
    }
}

/// Certificates are compared as strings, and a restore or an editor may change line ends.
pub(super) fn normalized(pem: &str) -> String {
    pem.trim().replace('\r', "") + "\n"
}
