//! Creates and deletes peerings, and checks their secrets. All of it runs on the leader.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use lictor_peering::limits::PEERS_MAX;
use lictor_peering::token::{Remote, Token, check_addresses, check_partition};
use lictor_peering::wire::Open;
use lictor_peering::{Dialing, Peering, PeeringCommand, PeeringState, SecretHash, Verb, names};
use lictor_rpc::extension::{ExtendedOutcome, ExtendedResponse};
use lictor_types::error::ErrorKind;
use lictor_types::service::validate_meta;
use lictor_types::{Access, ApiError, Credential};

use super::{Peerings, dial};
use crate::cluster::refuse_read;

/// Seal context for the secret of a stream.
pub(super) const SEAL_CONTEXT: &[u8] = b"peering-stream-secret";

impl Peerings {
    pub(crate) async fn execute(&self, credential: &Credential, command: PeeringCommand) -> ExtendedResponse {
        let PeeringCommand { name, meta, verb } = command;
        self.require_access(&self.permissions.rules(credential)?, Access::Write)?;
        validate_meta("", &meta).map_err(ApiError::bad_request)?;
        match verb {
            Verb::GenerateToken(addresses) => {
                let peering = Peering { meta, ..self.stored_or_new(name, false).await? };
                return self.generate_token(&peering, addresses).await.map(ExtendedOutcome::Secret);
            }
            Verb::Establish(token) => {
                self.establish(&Peering { meta, ..self.stored_or_new(name, true).await? }, &token).await?
            }
            Verb::Delete => self.delete(&name).await?,
        }
        Ok(ExtendedOutcome::Done)
    }

    /// The peering that a user may create or renew under `name`.
    async fn stored_or_new(&self, name: String, is_dialer: bool) -> Result<Peering, ApiError> {
        if !names::is_label(&name) {
            return Err(ApiError::bad_request(format!(
                "{:?} is not a valid peer name: use up to 63 lower-case letters, digits and inner hyphens",
                names::excerpt(&name)
            )));
        }
        self.features.admit_peering().await?;
        self.options.require_mesh()?;
        let Some(stored) = self.by_name(&name) else {
            // Checked before a token is spent.
            if self.published.look(|store| store.peerings().len()) >= PEERS_MAX {
                return Err(ApiError::bad_request(format!(
                    "a datacenter has at most {PEERS_MAX} peerings; delete one"
                )));
            }
            return Ok(Peering { id: self.rng.uuid(), name, ..Peering::default() });
        };
        reject_deleting(&stored)?;
        if stored.dialing.is_some() != is_dialer {
            let role = if is_dialer { "generated the token" } else { "dials" };
            return Err(ApiError::bad_request(format!(
                "this side {role} for the peering {name:?}, and cannot take the other role: delete it, or use another name"
            )));
        }
        Ok(Peering::clone(&stored))
    }

    async fn generate_token(
        &self,
        peering: &Peering,
        manual_server_addresses: Vec<String>,
    ) -> Result<Credential, ApiError> {
        let bundle = self.own_bundle()?;
        let datacenter = self.settings.datacenter.clone();
        let token = Token {
            roots: bundle.roots,
            manual_server_addresses,
            server_addresses: self.refresh_addresses().await,
            server_name: names::server_name(&datacenter, &bundle.trust_domain),
            peer_id: peering.id.clone(),
            establishment_secret: self.rng.uuid(),
            remote: Remote { partition: names::DEFAULT.into(), datacenter },
        };
        if self.port().is_none() {
            return Err(ApiError::bad_request(
                "the leader does not listen for peers: set ports.grpc_tls on the servers",
            ));
        }
        // A user's own addresses may lead to loopback through a tunnel.
        if token.manual_server_addresses.is_empty() {
            self.check_listener()?;
        }
        if token.addresses().is_empty() {
            return Err(ApiError::bad_request(
                "PeerThroughMeshGateways is set, and no built-in mesh gateway is registered: start one",
            ));
        }
        check_addresses(token.addresses()).map_err(ApiError::bad_request)?;
        let renew = |stored: &mut Peering| {
            reject_deleting(stored)?;
            stored.meta.clone_from(&peering.meta);
            stored.secrets.establishment = Some(self.hash(&token.establishment_secret));
            if stored.state == PeeringState::Terminated {
                stored.state = PeeringState::Pending;
            }
            Ok(())
        };
        self.update(peering, &renew).await?;
        Ok(Credential::new(token.encode()))
    }

    async fn establish(&self, peering: &Peering, encoded: &Credential) -> Result<(), ApiError> {
        let invalid = |cause: String| ApiError::bad_request(format!("invalid peering token: {cause}"));
        let token = Token::decode(&encoded.secret).map_err(invalid)?;
        let trust_domain = names::trust_domain_of(&token.server_name).unwrap_or_default();
        // Another datacenter may have our trust domain, as in Consul's test harness. Only its bundle is rejected then.
        if token
            .server_name
            .eq_ignore_ascii_case(&names::server_name(&self.settings.datacenter, &self.own_bundle()?.trust_domain))
        {
            return Err(invalid("it is of this cluster; use it in the other cluster".into()));
        }
        dial::roots(&token.roots).map_err(invalid)?;
        let spent = Some(self.hash(&token.establishment_secret));
        // A retry, whose first attempt has spent the token.
        if !peering.state.is_closed() && peering.dialing.as_ref().is_some_and(|dialing| dialing.spent == spent) {
            return Ok(());
        }
        let mut dialing = Dialing {
            peer_id: token.peer_id.clone(),
            server_name: token.server_name.clone(),
            roots: token.roots.clone(),
            addresses: token.addresses().to_vec(),
            has_manual_addresses: !token.manual_server_addresses.is_empty(),
            spent,
            ..Dialing::default()
        };
        let secret = dial::exchange_secret(self, &dialing, &token.establishment_secret).await?;
        let sealed = self.seal.seal(secret.as_bytes(), SEAL_CONTEXT).map_err(|it| ApiError::failed(it.to_string()))?;
        dialing.sealed_secret = sealed;
        let renew = |stored: &mut Peering| {
            reject_deleting(stored)?;
            stored.meta.clone_from(&peering.meta);
            stored.state = PeeringState::Establishing;
            stored.dialing = Some(dialing.clone());
            stored.remote_datacenter = names::excerpt(&token.remote.datacenter);
            stored.bundle.take_if(|bundle| !bundle.trust_domain.eq_ignore_ascii_case(trust_domain));
            Ok(())
        };
        self.update(peering, &renew).await
    }

    /// Its imports and its bundle are deleted at once. Its link notifies the peer, and then removes it.
    async fn delete(&self, name: &str) -> Result<(), ApiError> {
        let Some(peering) = self.by_name(name) else { return Ok(()) };
        let mark = |stored: &mut Peering| {
            stored.deleted_at.get_or_insert(self.now());
            close(stored, PeeringState::Deleting);
            Ok(())
        };
        self.update(&peering, &mark).await
    }

    /// Spends a token's secret, and returns the one that opens a stream.
    pub(crate) async fn exchange_secret(&self, id: &str, presented: &Credential) -> Result<Credential, ApiError> {
        self.consensus.lease_read().await.map_err(refuse_read)?;
        let denied = || ApiError::new(ErrorKind::Forbidden, "invalid peering establishment secret");
        let secret = self.rng.uuid();
        let spend = |stored: &mut Peering| {
            stored.secrets.establishment.take_if(|hash| self.is_secret(hash, &presented.secret)).ok_or_else(denied)?;
            stored.secrets.pending = Some(self.hash(&secret));
            Ok(())
        };
        self.update(&*self.by_id(id).ok_or_else(denied)?, &spend).await?;
        Ok(Credential::new(secret))
    }

    /// Authenticates a dialer's first message, and returns our name for that peer.
    pub(super) async fn authenticate_stream(&self, open: &Open) -> Result<String, ApiError> {
        self.consensus.lease_read().await.map_err(refuse_read)?;
        let denied =
            || ApiError::new(ErrorKind::Forbidden, "invalid peering stream secret; peer again with a new token");
        let peering = self.by_id(&open.peer_id).ok_or_else(denied)?;
        let remote = open.remote.clone().unwrap_or_default();
        check_partition(&remote.partition).map_err(ApiError::bad_request)?;
        let promote = |stored: &mut Peering| {
            if let Some(pending) = stored.secrets.pending.take_if(|hash| self.is_secret(hash, &open.secret)) {
                stored.secrets.active = Some(pending);
                stored.may_change_trust_domain = true;
                stored.remote_datacenter = names::excerpt(&remote.datacenter);
            }
            stored.secrets.active.filter(|hash| self.is_secret(hash, &open.secret)).map(drop).ok_or_else(denied)
        };
        self.update(&peering, &promote).await?;
        Ok(peering.name.clone())
    }

    fn hash(&self, secret: &str) -> SecretHash {
        self.seal.token_lookup(secret).into()
    }

    fn is_secret(&self, hash: &SecretHash, presented: &str) -> bool {
        verify_slices_are_equal(&hash[..], &self.hash(presented)[..]).is_ok()
    }
}

/// The deletion takes a moment, so the request is retried.
fn reject_deleting(peering: &Peering) -> Result<(), ApiError> {
    if peering.state == PeeringState::Deleting {
        return Err(ApiError::new(ErrorKind::Unavailable, format!("the peering {:?} is being deleted", peering.name)));
    }
    Ok(())
}

/// Withdraws all trust in a peer.
pub(super) fn close(peering: &mut Peering, state: PeeringState) {
    peering.state = state;
    peering.bundle = None;
    peering.secrets = Default::default();
}
