//! A node's own key, and its certificate.
//!
//! The key identifies the node to the other members, and never changes. The certificate is issued
//! again at each start, so it needs no file and no renewal.

use std::path::Path;

use rcgen::{
    CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose, PublicKeyData,
    date_time_ymd,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use tonic::transport::Identity;
use zeroize::Zeroizing;

use crate::error::{Result, TrustError};
use crate::fingerprint::{Fingerprint, KeyHash};
use crate::trusted::{UntrustedServerError, verify_chain};
use crate::{CLUSTER_TLS_SERVER_NAME, files, pkcs8};

/// Suffix that is appended to the node id to form a DNS name in the node's certificate.
const NODE_CERTIFICATE_NAME_SUFFIX: &str = ".node.sched.internal";

/// A node's private key. It is created with the data folder and never leaves that folder.
pub struct NodeKey(KeyPair);

impl NodeKey {
    /// Returns a new key.
    ///
    /// # Errors
    /// Fails if the system's random number generator is unavailable.
    pub fn generate() -> Result<Self> {
        pkcs8::generate_private_key().map(Self)
    }

    /// Reads the key of a node, or creates it at the first start. See
    /// [`paths::node_key_path`](crate::paths::node_key_path).
    ///
    /// # Errors
    /// Fails if the file cannot be read or written, other users can read it, or it is damaged.
    pub fn read_or_create(path: &Path) -> Result<Self> {
        if files::read_private(path)?.is_none() {
            let text = Zeroizing::new(Self::generate()?.key_pair().serialize_pem());
            // If another process has created the file meanwhile, that file is kept and read below.
            files::create_private_file(path, &text)?;
        }

        let Some(text) = files::read_private(path)? else {
            return Err(TrustError::invalid_file(path, "disappeared"));
        };
        Self::from_pem(&text).map_err(|error| error.with_file_path(path))
    }

    fn from_pem(text: &str) -> Result<Self> {
        let blocks = pkcs8::parse_pem_blocks(text)?;
        pkcs8::private_key(&blocks).map(Self)
    }

    /// Returns the hash of the public key, by which the other members know this node.
    pub fn hash(&self) -> KeyHash {
        KeyHash::from_public_key(&self.0.subject_public_key_info())
    }

    /// Returns a self-signed certificate, for a node that does not have the cluster key. It proves
    /// only that the node holds its own private key.
    ///
    /// # Errors
    /// Fails if the system's random number generator is unavailable.
    pub fn self_signed_certificate(&self, node: u64) -> Result<NodeCertificate> {
        let certificate = node_certificate_params(node)?.self_signed(&self.0)?;
        Ok(NodeCertificate::new(certificate, &[], self))
    }

    pub(crate) fn key_pair(&self) -> &KeyPair {
        &self.0
    }
}

/// The certificate that a node presents to clients and other nodes, together with its private key.
pub struct NodeCertificate {
    certificate: CertificateDer<'static>,
    /// Certificates of the issuing authorities, beginning with the cluster's certificate.
    issuers: Vec<CertificateDer<'static>>,
    key: PrivatePkcs8KeyDer<'static>,
}

impl NodeCertificate {
    pub(crate) fn new(
        certificate: rcgen::Certificate,
        issuers: &[CertificateDer<'static>],
        key: &NodeKey,
    ) -> Self {
        Self {
            certificate: certificate.into(),
            issuers: issuers.to_vec(),
            key: key.key_pair().serialize_der().into(),
        }
    }

    /// Checks that a client that trusts `cluster` would accept this certificate.
    pub(crate) fn verify(&self, cluster: Fingerprint) -> Result<(), UntrustedServerError> {
        verify_chain(&self.certificate, &self.issuers, cluster)
    }

    /// Returns the certificates in the order in which a server sends them.
    pub(crate) fn chain(&self) -> Vec<CertificateDer<'static>> {
        std::iter::once(&self.certificate).chain(&self.issuers).cloned().collect()
    }

    pub(crate) fn key(&self) -> PrivateKeyDer<'static> {
        self.key.clone_key().into()
    }

    /// Converts the certificate chain and the private key to a tonic `Identity`.
    pub(crate) fn to_tonic_identity(&self) -> Identity {
        let key_der = self.key.secret_pkcs8_der();
        let key_pem =
            Zeroizing::new(pkcs8::encode_pem_block(pkcs8::PRIVATE_KEY_PEM_LABEL, key_der));
        let chain_pem = to_pem(&self.chain());
        Identity::from_pem(chain_pem, key_pem.as_bytes())
    }
}

pub(crate) fn to_pem(certificates: &[CertificateDer<'_>]) -> String {
    certificates
        .iter()
        .map(|der| pkcs8::encode_pem_block(pkcs8::CERTIFICATE_PEM_LABEL, der))
        .collect()
}

/// Returns the content of a node's certificate.
pub(crate) fn node_certificate_params(node: u64) -> Result<CertificateParams> {
    let node_name = format!("{node}{NODE_CERTIFICATE_NAME_SUFFIX}");
    let mut params = CertificateParams::new([CLUSTER_TLS_SERVER_NAME.to_owned(), node_name])?;
    params.distinguished_name.push(DnType::CommonName, format!("sched node {node}"));

    set_unlimited_validity(&mut params);
    set_tls_usages(&mut params);
    Ok(params)
}

/// Sets the key usages and extensions that all server certificates have in common.
pub(crate) fn set_tls_usages(params: &mut CertificateParams) {
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    // OpenSSL needs this extension to distinguish certificate authorities with similar names.
    params.use_authority_key_identifier_extension = true;
}

/// Sets a validity period so long that the certificate is valid at any clock time. The Rust client
/// ignores the clock, but clients in other languages check the dates.
pub(crate) fn set_unlimited_validity(params: &mut CertificateParams) {
    params.not_before = date_time_ymd(1970, 1, 1);
    params.not_after = date_time_ymd(4096, 1, 1);
}

/// Extracts the node id from the names in a node's certificate.
pub(crate) fn parse_node_id<'a>(names: impl Iterator<Item = &'a str>) -> Option<u64> {
    names
        .filter_map(|name| name.strip_suffix(NODE_CERTIFICATE_NAME_SUFFIX))
        .find_map(|number| number.parse().ok())
}
