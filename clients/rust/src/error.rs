//! Errors of calls.
//!
//! The variants tell a caller what is safe to do next: whether the request was never sent, was
//! rejected by the cluster, or has an unknown outcome.

use std::time::Duration;

use sched_core::Rejection;
use sched_proto::v1::{Failure, FailureKind};
use sched_trust::{CredentialsError, TrustError, UntrustedServerError};

/// Why a call did not succeed.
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
    /// The cluster rejected the call.
    #[error("{}", rejection_message(.0))]
    Refused(Failure),
    /// No node gave a reply in time.
    #[error("{}", unreachable_message(.waited, .said, .outcome_unknown))]
    Unreachable {
        /// Time spent trying.
        waited: Duration,
        /// The last reply of each node.
        said: Vec<NodeError>,
        /// True if the call changes state and the cluster may have carried it out.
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
    /// Returns the kind of rejection, if the cluster rejected the call.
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

    /// Whether the call failed because no node replied.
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

/// Returns the message of a rejection. If permission was denied and the message contains no advice
/// yet, this appends a hint that an admin can grant the permission.
fn rejection_message(failure: &Failure) -> String {
    let mut message = failure.message.clone();
    if failure.kind() == FailureKind::Denied && !message.contains([';', '`']) {
        message += "; an admin of the cluster can allow it";
        if message.starts_with("the namespace does not allow") {
            message += " with `schedcli namespace set`";
        }
    }
    message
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
fn unreachable_message(waited: &Duration, said: &[NodeError], outcome_unknown: &bool) -> String {
    let mut message = format!("no answer from the cluster within {:.1} s", waited.as_secs_f64());
    for NodeError { endpoint, what } in said {
        message += &format!("\n  {endpoint}: {what}");
    }
    if *outcome_unknown {
        message += "\nwhether it was carried out is not known: look before you repeat it";
    }
    message
}

#[cfg(test)]
mod tests {
    use sched_proto::convert::failure;

    use super::*;

    #[test]
    fn refusal_messages_include_advice() {
        for (kind, message, expected) in [
            (
                FailureKind::Denied,
                "\"ann\" has no access to namespace \"shop\", only to batch",
                "\"ann\" has no access to namespace \"shop\", only to batch; an admin of the \
                 cluster can allow it",
            ),
            (
                FailureKind::Denied,
                "the namespace does not allow the action \"http\", only mail",
                "the namespace does not allow the action \"http\", only mail; an admin of the \
                 cluster can allow it with `schedcli namespace set`",
            ),
            (
                FailureKind::Denied,
                "the queue is for the cluster itself; only admins can submit tasks to it",
                "the queue is for the cluster itself; only admins can submit tasks to it",
            ),
            (
                FailureKind::Unauthenticated,
                "token 7 (ann) has expired; ask an admin for a new one",
                "token 7 (ann) has expired; ask an admin for a new one",
            ),
            (FailureKind::Invalid, "name: is empty", "name: is empty"),
        ] {
            assert_eq!(ClientError::Refused(failure(kind, message)).to_string(), expected);
        }
    }
}
