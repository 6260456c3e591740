//! Decides whether a client trusts a server. The decision does not depend on the current date or on
//! the address that the client dialled.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::verify_tls13_signature;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{DigitallySignedStruct, OtherError, RootCertStore, SignatureScheme};

use crate::fingerprint::{Fingerprint, KeyHash};
use crate::{CLUSTER_TLS_SERVER_NAME, tls};

/// Certificates are always verified as if the date were 1 January 2000. All of a cluster's
/// certificates are valid on that date.
const VERIFICATION_TIME: UnixTime = UnixTime::since_unix_epoch(Duration::from_secs(946_684_800));

/// The servers that a client trusts.
///
/// In addition to the checks described below, rustls verifies that the server holds the private key
/// for its certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TrustAnchor {
    /// Trusts every node of a cluster. The server's chain must include the cluster certificate with
    /// this fingerprint. The server's own certificate must chain to that cluster certificate, and
    /// be valid for [`CLUSTER_TLS_SERVER_NAME`].
    Cluster(Fingerprint),
    /// Trusts only the node with this key. Cluster members use this, because they know each other's
    /// keys.
    Node(KeyHash),
}

/// Why a client does not trust a server.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum UntrustedServerError {
    /// The server's certificate lacks the server name that all node certificates contain.
    #[error(
        "the server is not a node: its certificate is not for {CLUSTER_TLS_SERVER_NAME}; check \
         the address, or make the proxy pass TCP through instead of ending TLS"
    )]
    NotANode,
    /// The server belongs to another cluster.
    #[error(
        "the server does not belong to cluster {expected}: its certificate has the fingerprint \
         {found}; check the address and the token, or if the cluster has a new key, ask its \
         admin for the new fingerprint and set SCHED_TRUST"
    )]
    Cluster {
        /// The trusted fingerprint.
        expected: Fingerprint,
        /// The fingerprint of the last certificate that the server sent.
        found: Fingerprint,
    },
    /// The server's key differs from the expected node's key.
    #[error(
        "another node answers at this address: its key is {found}, expected {expected}; if one \
         of the two has the folder of another cluster, start it with its own folder, or with an \
         empty one and --join"
    )]
    Node {
        /// The trusted key.
        expected: KeyHash,
        /// The server's key.
        found: KeyHash,
    },
    /// The server's certificate is invalid.
    #[error("the server's certificate is invalid: {0}")]
    Invalid(String),
}

impl UntrustedServerError {
    /// Searches a connection error and its sources for an error of this type. The search is needed
    /// because rustls and tonic wrap the error several times.
    pub fn find_in_error_chain<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a Self> {
        let mut next = Some(error);
        while let Some(error) = next {
            // Unwrap I/O errors explicitly, because `io::Error::source` skips the wrapped error.
            let wrapped_error = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
            let tls_error = match wrapped_error {
                Some(wrapped_error) => wrapped_error.downcast_ref::<rustls::Error>(),
                None => error.downcast_ref::<rustls::Error>(),
            };

            if let Some(rustls::Error::Other(OtherError(reason))) = tls_error {
                return reason.downcast_ref();
            }
            next = error.source();
        }
        None
    }
}

impl From<rustls::Error> for UntrustedServerError {
    fn from(error: rustls::Error) -> Self {
        Self::Invalid(error.to_string())
    }
}

impl TrustAnchor {
    fn verify_server_certificate(
        self,
        node: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
    ) -> Result<(), UntrustedServerError> {
        match self {
            Self::Cluster(fingerprint) => verify_chain(node, issuers, fingerprint),
            Self::Node(expected) => {
                let parsed = ParsedCertificate::try_from(node)?;
                let found = KeyHash::from_public_key(&parsed.subject_public_key_info());
                if found != expected {
                    return Err(UntrustedServerError::Node { expected, found });
                }
                Ok(())
            }
        }
    }
}

/// Checks that `issuers` contains the certificate with the fingerprint `cluster`, and that the
/// node's certificate chains to that certificate.
pub(crate) fn verify_chain(
    node: &CertificateDer<'_>,
    issuers: &[CertificateDer<'_>],
    cluster: Fingerprint,
) -> Result<(), UntrustedServerError> {
    let parsed = ParsedCertificate::try_from(node)?;
    let name = ServerName::try_from(CLUSTER_TLS_SERVER_NAME)
        .map_err(|error| UntrustedServerError::Invalid(error.to_string()))?;
    verify_server_name(&parsed, &name).map_err(|_| UntrustedServerError::NotANode)?;

    let anchor = issuers.iter().find(|der| Fingerprint::from_certificate(der) == cluster);
    let Some(anchor) = anchor else {
        let found = Fingerprint::from_certificate(issuers.last().unwrap_or(node));
        return Err(UntrustedServerError::Cluster { expected: cluster, found });
    };

    let mut anchors = RootCertStore::empty();
    anchors.add(anchor.clone().into_owned())?;
    verify_server_cert_signed_by_trust_anchor(
        &parsed,
        &anchors,
        issuers,
        VERIFICATION_TIME,
        tls::signature_algorithms().all,
    )?;
    Ok(())
}

impl ServerCertVerifier for TrustAnchor {
    fn verify_server_cert(
        &self,
        node: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match self.verify_server_certificate(node, issuers) {
            Ok(()) => Ok(ServerCertVerified::assertion()),
            Err(reason) => Err(rustls::Error::Other(OtherError(Arc::new(reason)))),
        }
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(tls::tls13_required_error())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        node: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, node, signature, &tls::signature_algorithms())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        tls::signature_algorithms().supported_schemes()
    }
}
