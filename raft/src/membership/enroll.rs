//! Enrollment: a node fetches the cluster key from a member.
//!
//! The *cluster key* is the certificate authority that certifies every node, so a node needs it to
//! take part. It can be replaced, and each key has a number, its *epoch*. A new node must present a
//! *join token*, a secret that can be used a limited number of times. A member that lacks a key
//! needs no token, because the others recognize its own node key.
//!
//! This is the client side, which can run before the node has a replica. It checks the server's
//! identity before it sends the token, and leaves retries to its caller. `net/enroll.rs` is the
//! server side.

use std::error::Error;
use std::net::IpAddr;

use sched_proto::peer::enter_reply::Outcome;
use sched_proto::peer::entrance_client::EntranceClient;
use sched_proto::peer::{ClusterKeys, EnterRequest, NotLeader};
use sched_trust::{NodeCertificate, Peer, TrustAnchor, UntrustedServerError};
use tonic::{Code, Status};

use crate::net::{CALL_TIMEOUT, DIAL_TIMEOUT};

/// Maximum number of requests in one enrollment: one to the given address, and one to the leader.
const REQUESTS_MAX: usize = 2;

/// Holds the cluster keys, and decides which new nodes may receive them.
#[tonic::async_trait]
pub trait KeyHolder: Send + Sync {
    /// Consumes a new node's join token. Called only on the leader. The same node may repeat the
    /// call successfully, because the first reply may have been lost.
    ///
    /// # Errors
    /// Fails if the token is invalid, or could not be checked.
    async fn redeem_join_token(
        &self,
        token: &str,
        node: Peer,
        address: Option<IpAddr>,
    ) -> Result<(), Status>;

    /// Returns the valid cluster keys with their certificates in PEM, by epoch.
    fn keys(&self) -> Vec<(u32, String)>;
}

/// Why fetching the cluster key failed.
#[derive(Debug, thiserror::Error)]
pub enum EnrollError {
    /// The cluster rejects this node, or the server is not part of the expected cluster. Retrying
    /// will not help.
    #[error("{0}")]
    Refused(String),
    /// The failure is temporary, so a retry may succeed.
    #[error("{0}")]
    Unavailable(String),
}

/// Asks the node at a peer address for the cluster keys, and follows one redirect to the leader.
/// Returns each key's epoch and PEM text.
///
/// `trusted` says which server to trust, and `certificate` proves this node's identity. An existing
/// member passes an empty `token`.
///
/// # Errors
/// See [`EnrollError`].
pub async fn enroll(
    address: &str,
    trusted: TrustAnchor,
    certificate: &NodeCertificate,
    token: &str,
) -> Result<Vec<(u32, String)>, EnrollError> {
    let mut address = address.to_owned();
    for _ in 0..REQUESTS_MAX {
        match request_keys(&address, trusted, certificate, token).await? {
            Outcome::Keys(ClusterKeys { keys }) => {
                return Ok(keys.into_iter().map(|key| (key.epoch, key.pem)).collect());
            }
            Outcome::NotLeader(NotLeader { leader }) => {
                let Some(leader) = leader else {
                    return Err(unavailable_error(&address, "no leader is known there"));
                };
                address = leader.peer_address;
            }
        }
    }

    Err(unavailable_error(&address, "the leader is changing"))
}

/// Connects to the node at `address`, and sends one request for the cluster keys.
async fn request_keys(
    address: &str,
    trusted: TrustAnchor,
    certificate: &NodeCertificate,
    token: &str,
) -> Result<Outcome, EnrollError> {
    let endpoint = sched_trust::endpoint(address, trusted, Some(certificate), DIAL_TIMEOUT)
        .map_err(|error| refused_error(address, error.to_string()))?;
    let channel = endpoint.connect().await.map_err(|error| connect_error(address, &error))?;
    let mut client = EntranceClient::new(channel);

    let request = EnterRequest { token: token.to_owned() };
    let reply = match tokio::time::timeout(CALL_TIMEOUT, client.enter(request)).await {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(status)) => return Err(status_to_error(address, &status)),
        Err(_) => return Err(unavailable_error(address, "no answer in time")),
    };
    reply.outcome.ok_or_else(|| unavailable_error(address, "an empty answer"))
}

/// Converts a failure to connect to an error. Only an untrusted server is a permanent failure.
fn connect_error(address: &str, error: &tonic::transport::Error) -> EnrollError {
    match UntrustedServerError::find_in_error_chain(error) {
        Some(reason) => refused_error(address, reason.to_string()),
        None => unavailable_error(address, &root_cause(error)),
    }
}

/// Converts the status of a failed request to an error. The codes listed here mean a permanent
/// rejection, and all other codes count as temporary.
fn status_to_error(address: &str, status: &Status) -> EnrollError {
    match status.code() {
        Code::Unauthenticated
        | Code::PermissionDenied
        | Code::InvalidArgument
        | Code::FailedPrecondition => refused_error(address, status.message().to_owned()),
        // `Unimplemented` means that the address is a client port, which lacks this method.
        Code::Unimplemented => refused_error(
            address,
            "is not a peer address; --join needs those of --peer-listen, by default with port 7500"
                .to_owned(),
        ),
        _ => unavailable_error(address, status.message()),
    }
}

fn refused_error(address: &str, reason: String) -> EnrollError {
    EnrollError::Refused(format!("{address}: {reason}"))
}

fn unavailable_error(address: &str, reason: &str) -> EnrollError {
    EnrollError::Unavailable(format!("{address}: {reason}"))
}

/// Returns the innermost cause of a transport error, because the outer messages are generic.
fn root_cause(error: &dyn Error) -> String {
    let mut cause = error;
    while let Some(next) = cause.source() {
        cause = next;
    }
    cause.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enrolling_at_client_port_is_refused_with_peer_port_hint() {
        let error = status_to_error("node1:7400", &Status::unimplemented("unknown method"));
        assert!(matches!(error, EnrollError::Refused(_)), "{error:?}");
        assert!(error.to_string().contains("--peer-listen"), "{error}");
    }
}
