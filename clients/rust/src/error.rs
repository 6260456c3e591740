//! Errors of requests.
//!
//! The variants tell a caller what is safe to do next: whether the request was never sent, was
//! rejected by the cluster, or has an unknown outcome.

use std::time::Duration;

use sched_core::Rejection;
use sched_proto::v1::{Failure, FailureKind};
use sched_trust::{CredentialsError, TrustError, UntrustedServerError};

/// Why a request did not succeed.
#[derive(Clone, PartialEq, Debug, thiserror::Error)]
pub enum ClientError {
    /// An address cannot be used.
    #[error("endpoint {endpoint:?}: {problem}")]
    Endpoint {
        /// The address as the caller gave it.
        endpoint: String,
        /// What is wrong with the address, and what would be accepted.
        problem: String,
    },
    /// There are no credentials, or they cannot be used.
    #[error("{0}")]
    Credentials(String),
    /// The request is invalid, and was not sent.
    #[error(transparent)]
    Invalid(#[from] Rejection),
    /// The server does not belong to the cluster, so the client sent it neither the token nor the
    /// request.
    #[error("{endpoint}: {reason}")]
    Untrusted {
        /// Address of the server.
        endpoint: String,
        /// The problem with the server's certificate, and advice on how to fix it.
        reason: UntrustedServerError,
    },
    /// The cluster rejected the request.
    #[error("{}", .0.message)]
    Refused(Failure),
    /// No node gave a reply in time.
    #[error("{}", unreachable_message(.waited, .said, .outcome_unknown))]
    Unreachable {
        /// Time spent trying.
        waited: Duration,
        /// The last reply of each node.
        said: Vec<NodeError>,
        /// True if the request changes state and the cluster may have carried it out.
        outcome_unknown: bool,
    },
    /// A node sent a reply that violates the protocol.
    #[error("{endpoint}: {problem}; is it a node of this release?")]
    Protocol {
        /// Address of the node.
        endpoint: String,
        /// Description of what is wrong with the reply.
        problem: String,
    },
}

impl ClientError {
    /// Returns the kind of rejection, if the cluster rejected the request.
    pub fn refusal(&self) -> Option<FailureKind> {
        match self {
            ClientError::Refused(failure) => Some(failure.kind()),
            _ => None,
        }
    }

    /// Whether the task or run does not exist.
    pub fn is_not_found(&self) -> bool {
        self.refusal() == Some(FailureKind::NotFound)
    }

    /// Whether the request failed because no node gave a usable reply. That includes a reply that
    /// violates the protocol, and a server that does not belong to the cluster.
    pub fn is_unreachable(&self) -> bool {
        matches!(
            self,
            ClientError::Unreachable { .. }
                | ClientError::Protocol { .. }
                | ClientError::Untrusted { .. }
        )
    }
}

impl From<CredentialsError> for ClientError {
    fn from(error: CredentialsError) -> Self {
        ClientError::Credentials(error.to_string())
    }
}

impl From<TrustError> for ClientError {
    fn from(error: TrustError) -> Self {
        ClientError::Credentials(error.to_string())
    }
}

/// The last error that the client got when it called a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeError {
    /// Address of the node.
    pub endpoint: String,
    /// The node's error reply, or the reason why no reply arrived.
    pub what: String,
}

/// Formats the message of a [`ClientError::Unreachable`], with one line per node.
fn unreachable_message(
    waited: &Duration,
    node_errors: &[NodeError],
    outcome_unknown: &bool,
) -> String {
    let mut message = format!("no answer from the cluster within {:.1} s", waited.as_secs_f64());
    for NodeError { endpoint, what } in node_errors {
        message += &format!("\n  {endpoint}: {what}");
    }
    if *outcome_unknown {
        message += "\nwhether it was carried out is not known: look before you repeat it";
    }
    message
}
