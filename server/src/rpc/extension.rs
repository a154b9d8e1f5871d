//! Decides by a caller's certificate which extended commands and queries it may send, and where they go.

use lictor_rpc::Datacenter;
use lictor_rpc::extension::{self, ExtendedCommand, ExtendedRequest, ExtendedResponse, Inquiry, InquiryResponse};
use lictor_runtime::PeerIdentity;
use lictor_types::{ApiError, encoding};

use crate::admission::on_behalf_of;
use crate::datacenter::ServerDatacenter;

pub(super) async fn execute(
    datacenter: &ServerDatacenter,
    peer: PeerIdentity,
    (credential, command): ExtendedRequest,
) -> ExtendedResponse {
    datacenter.server_metrics.requests.increment();
    match (peer, command) {
        (PeerIdentity::Server, command) => {
            if command.is_write() {
                datacenter.admission.extended_write(true)?;
            }
            datacenter.execute_here(&credential, command).await
        }
        (PeerIdentity::Client { .. }, ExtendedCommand::Remote(name, encoded)) => {
            let command = encoding::decode(&encoded).map_err(|_| extension::unsupported())?;
            datacenter.remote_datacenters.way_to(&name)?.execute(&credential, command).await
        }
        (PeerIdentity::Client { .. } | PeerIdentity::ServerElsewhere { .. }, command) if command.is_of_user() => {
            datacenter.execute_with_retries(&credential, command).await
        }
        _ => Err(ApiError::permission_denied("only servers may forward this request")),
    }
}

pub(super) async fn inquire(
    datacenter: &ServerDatacenter,
    peer: PeerIdentity,
    (credential, query, options, remote): Inquiry,
) -> InquiryResponse {
    datacenter.server_metrics.requests.increment();
    match (&peer, remote) {
        (PeerIdentity::Client { .. }, Some(name)) => {
            datacenter.remote_datacenters.way_to(&name)?.inquire(&credential, query, options).await
        }
        (PeerIdentity::ServerElsewhere { .. }, None) => {
            // As for other reads of a remote datacenter, an unknown token is anonymous.
            let is_unknown = datacenter.permissions.resolve(&credential).is_err();
            datacenter.inquire_here(&if is_unknown { Default::default() } else { credential }, query, options).await
        }
        (PeerIdentity::Client { .. } | PeerIdentity::Server, None) => {
            on_behalf_of(peer, datacenter.inquire_here(&credential, query, options)).await
        }
        _ => Err(ApiError::permission_denied("only the agents of this datacenter may send this request")),
    }
}
