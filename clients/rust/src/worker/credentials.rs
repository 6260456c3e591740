//! Credentials of workers.

use std::fmt;
use std::sync::Arc;

use sched_trust::{Credentials, NodeCertificate, Token, TrustError};

/// Returns the admin token and the certificate of a node.
type NodeCredentialsProvider = Arc<dyn Fn() -> (Token, Arc<NodeCertificate>) + Send + Sync>;

/// The credentials of a worker. They are read for each connection, because tokens and keys change.
#[derive(Clone)]
pub enum WorkerCredentials {
    /// Credentials of a standalone worker, which authenticates with a token only.
    Alone(Credentials),
    /// Credentials of a node's own worker.
    Node(NodeCredentialsProvider),
}

impl WorkerCredentials {
    pub(super) fn read(&self) -> Result<(Token, Option<Arc<NodeCertificate>>), TrustError> {
        match self {
            WorkerCredentials::Alone(credentials) => Ok((credentials.token()?, None)),
            WorkerCredentials::Node(read) => {
                let (token, certificate) = read();
                Ok((token, Some(certificate)))
            }
        }
    }
}

impl From<Credentials> for WorkerCredentials {
    fn from(credentials: Credentials) -> Self {
        WorkerCredentials::Alone(credentials)
    }
}

impl fmt::Debug for WorkerCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WorkerCredentials::Alone(credentials) => credentials.fmt(f),
            WorkerCredentials::Node(_) => f.write_str("Node"),
        }
    }
}
