//! The cluster key: the secret from which a cluster is created.
//!
//! The key signs the certificates of nodes. The admin token and the keys that encrypt secrets are
//! derived from the cluster key, so an operator has only one file to protect.
//!
//! Clients know a cluster only by the *fingerprint* of this key's certificate. A node sends its own
//! certificate with the chain of its issuers, and a client accepts the node if that chain leads to
//! the fingerprint. To replace the key without locking clients out, the old key signs the
//! certificate of its *successor*, so that the old certificate stays in the chain:
//!
//! ```text
//! node's certificate ◄── signs ── new cluster key ◄── signs ── old cluster key
//! ```

use std::fmt;
use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PublicKeyData,
};
use ring::hkdf::{HKDF_SHA256, Prk, Salt};
use ring::hmac;
use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use zeroize::Zeroizing;

use crate::error::{Result, TrustError};
use crate::fingerprint::{Fingerprint, encode_base32, sha256};
use crate::node_key::{self, NodeCertificate, NodeKey, to_pem};
use crate::token::{ADMIN_TOKEN_ID, Secret, SecretHash, Token};
use crate::{files, pkcs8};

/// Size of the signature of a history mark, an HMAC with SHA-256.
pub const SIGNATURE_BYTES: usize = 32;

/// HKDF salt. It ensures that this program derives different keys than other programs that use the
/// same private key.
const KEY_DERIVATION_SALT: &[u8] = b"sched cluster key 1";

/// Maximum number of certificates in a key file: the cluster's own certificate plus its chain of
/// issuing authorities.
// The limit comes from rustls, which accepts six intermediate authorities between a node's
// certificate and the trusted certificate.
const CERTIFICATES_MAX: usize = 7;

/// Node id in a certificate that is issued only to test a key, and is then thrown away.
const TRIAL_NODE_ID: u64 = 0;

/// Number of bytes of the key's hash that go into the name of the cluster's certificate.
const NAME_HASH_BYTES: usize = 5;

/// Highest first byte that `check_subject` accepts in the type of a name's attribute. Such a type
/// is an object identifier, a series of numbers (*arcs*), and its encoding combines the first two
/// arcs into one number. This is the number for 2.25.
const ATTRIBUTE_TYPE_FIRST_BYTE_MAX: u8 = 2 * 40 + 25;

/// A P-256 private key with its certificate, which is the cluster's certificate authority.
///
/// The certificate is either self-signed or issued by another authority. If another authority
/// issued it, the key file also contains the chain of issuer certificates, in order.
pub struct ClusterKey {
    issuer: Issuer<'static, KeyPair>,
    /// The cluster's certificate, followed by the certificates of its issuing authorities.
    chain: Vec<CertificateDer<'static>>,
    fingerprint: Fingerprint,
    /// Source of all derived keys.
    root: Prk,
    /// Hash of the admin token's secret. It is used to verify the tokens that callers present.
    admin: SecretHash,
}

impl ClusterKey {
    /// Returns a new key with a self-signed certificate.
    ///
    /// # Errors
    /// Fails if the system's random number generator is unavailable.
    pub fn generate() -> Result<Self> {
        let key = pkcs8::generate_private_key()?;
        let certificate = ca_certificate_params(&key).self_signed(&key)?;
        Self::new(key, vec![certificate.into()])
    }

    /// Generates a new cluster key, and signs the new key's certificate with this key. Because of
    /// that signature, clients that know only this key's fingerprint also accept nodes that use the
    /// new key.
    ///
    /// # Errors
    /// Fails if the system's random number generator is unavailable, the certificate chain would
    /// get too long, or this key's certificate does not allow subordinate authorities.
    pub fn generate_successor(&self) -> Result<Self> {
        if self.chain.len() >= CERTIFICATES_MAX {
            return Err(TrustError::Key(format!(
                "there are {CERTIFICATES_MAX} keys, each signed by the one before, which is the \
                 maximum; invalidate them"
            )));
        }

        let key = pkcs8::generate_private_key()?;
        let certificate = ca_certificate_params(&key).signed_by(&key, &self.issuer)?;
        let chain = std::iter::once(certificate.into()).chain(self.chain.iter().cloned());
        let successor = Self::new(key, chain.collect())?;

        // Check with a trial certificate that the old fingerprint is enough to accept new nodes.
        let trial_certificate =
            successor.issue_node_certificate(&NodeKey::generate()?, TRIAL_NODE_ID)?;
        match trial_certificate.verify(self.fingerprint) {
            Ok(()) => Ok(successor),
            Err(reason) => Err(TrustError::Key(format!(
                "clients that know the old fingerprint would refuse the new key: {reason}"
            ))),
        }
    }

    /// Reads a key and its certificates in PEM.
    ///
    /// # Errors
    /// Fails if the key is not a P-256 key in PKCS#8, or if the first certificate does not match
    /// the key or cannot issue node certificates.
    pub fn from_pem(text: &str) -> Result<Self> {
        let blocks = pkcs8::parse_pem_blocks(text)?;
        let key = pkcs8::private_key(&blocks)?;
        let chain: Vec<CertificateDer<'static>> = blocks
            .into_iter()
            .filter(|block| block.tag() == pkcs8::CERTIFICATE_PEM_LABEL)
            .map(|block| block.into_contents().into())
            .collect();

        check_chain(&chain, &key)?;
        let cluster = Self::new(key, chain)?;

        // Issue a trial certificate, because the cluster's CA certificate may have constraints that
        // the checks above do not cover.
        cluster.issue_node_certificate(&NodeKey::generate()?, TRIAL_NODE_ID)?;
        Ok(cluster)
    }

    fn new(key: KeyPair, chain: Vec<CertificateDer<'static>>) -> Result<Self> {
        let salt = Salt::new(HKDF_SHA256, KEY_DERIVATION_SALT);
        let root = salt.extract(pkcs8::private_scalar(&key)?.as_ref());

        let certificate = chain.first().ok_or_else(no_certificate_error)?;
        let issuer = Issuer::from_ca_cert_der(certificate, key)
            .map_err(|_| TrustError::Key("the certificate's subject cannot be read".to_owned()))?;

        let fingerprint = Fingerprint::from_certificate(certificate);
        let admin = admin_secret(&root).hash();
        Ok(Self { issuer, chain, fingerprint, root, admin })
    }

    /// Returns the key and its certificates in PEM.
    pub fn to_pem(&self) -> Zeroizing<String> {
        let key = self.issuer.key().serialized_der();
        let key_block = Zeroizing::new(pkcs8::encode_pem_block(pkcs8::PRIVATE_KEY_PEM_LABEL, key));

        // Appending could move the key to a larger buffer, and leave the old one unwiped.
        Zeroizing::new([key_block.as_str(), &self.certificates()].concat())
    }

    /// Returns the certificates in PEM format, starting with the cluster's own certificate. They
    /// contain nothing secret.
    pub fn certificates(&self) -> String {
        to_pem(&self.chain)
    }

    /// Whether another key has signed the certificate of this key.
    pub fn has_issuer(&self) -> bool {
        self.chain.len() > 1
    }

    /// Returns the fingerprint by which clients recognize the cluster.
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// Reads a key file. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the file cannot be read, other users can read it, or [`from_pem`](Self::from_pem)
    /// rejects its contents.
    pub fn read(path: &Path) -> Result<Option<Self>> {
        let Some(text) = files::read_private(path)? else {
            return Ok(None);
        };

        let key = Self::from_pem(&text).map_err(|error| error.with_file_path(path))?;
        Ok(Some(key))
    }

    /// Reads a key file, or creates it with a new key. If several processes try to create the file
    /// at the same time, they all get the same key.
    ///
    /// # Errors
    /// Fails in the same cases as [`read`](Self::read), or if the file cannot be written.
    pub fn read_or_create(path: &Path) -> Result<Self> {
        if let Some(key) = Self::read(path)? {
            return Ok(key);
        }

        let key = Self::generate()?;
        let was_created = files::create_private_file(path, &key.to_pem())?;
        if was_created {
            return Ok(key);
        }

        // Another process has created the file meanwhile, so use its key.
        Self::read(path)?.ok_or_else(|| TrustError::invalid_file(path, "disappeared"))
    }

    /// Writes a key file that only this user can read. Does nothing if the file already contains
    /// this key.
    ///
    /// # Errors
    /// Fails if the file cannot be written, or contains another key.
    pub fn save(&self, path: &Path) -> Result<()> {
        let was_created = files::create_private_file(path, &self.to_pem())?;
        if was_created {
            return Ok(());
        }

        let Some(existing) = Self::read(path)? else {
            return Err(TrustError::invalid_file(path, "disappeared"));
        };
        if existing.fingerprint() != self.fingerprint() {
            let message = format!(
                "contains the key of cluster {}, not of {}",
                existing.fingerprint(),
                self.fingerprint()
            );
            return Err(TrustError::invalid_file(path, message));
        }
        Ok(())
    }

    /// Returns the certificate that a node shows to clients and other nodes.
    ///
    /// # Errors
    /// Fails if clients would reject certificates issued by this authority.
    pub fn issue_node_certificate(&self, key: &NodeKey, node: u64) -> Result<NodeCertificate> {
        let params = node_key::node_certificate_params(node)?;
        let certificate = self.sign(&params, key)?;

        match certificate.verify(self.fingerprint) {
            Ok(()) => Ok(certificate),
            Err(reason) => Err(TrustError::Key(format!(
                "clients would refuse certificates of this authority: {reason}"
            ))),
        }
    }

    pub(crate) fn sign(
        &self,
        params: &CertificateParams,
        key: &NodeKey,
    ) -> Result<NodeCertificate> {
        let certificate = params.signed_by(key.key_pair(), &self.issuer)?;
        Ok(NodeCertificate::new(certificate, &self.chain, key))
    }

    /// Returns the admin token. It is not stored anywhere, because anyone who has the cluster key
    /// can derive it.
    pub fn admin_token(&self) -> Token {
        Token::new(self.fingerprint(), ADMIN_TOKEN_ID, admin_secret(&self.root))
    }

    /// Whether `token` is the admin token derived from this key. Only the token's id and secret are
    /// compared. Its cluster fingerprint just tells the client which servers to trust, and a user
    /// may have replaced it through `SCHED_TRUST`.
    pub fn is_admin_token(&self, token: &Token) -> bool {
        token.is_admin() && self.admin.matches(token)
    }

    /// Returns the key that encrypts one version of a secret. `salt` is random and stored with the
    /// ciphertext.
    pub fn derive_secret_encryption_key(
        &self,
        salt: &[u8],
        namespace: &str,
        name: &str,
        version: u64,
    ) -> Zeroizing<[u8; 32]> {
        let parts = [salt, namespace.as_bytes(), name.as_bytes(), &version.to_be_bytes()];
        derive_key_bytes(&self.root, "secret", &parts)
    }

    /// Returns the signature of a history mark, which the leader gives to a worker to keep.
    pub fn sign_history_mark(&self, mark: &[u8]) -> [u8; SIGNATURE_BYTES] {
        let tag = hmac::sign(&self.history_mark_key(), mark);
        std::array::from_fn(|index| tag.as_ref()[index])
    }

    /// Whether `signature` comes from [`sign_history_mark`](Self::sign_history_mark). The
    /// comparison takes constant time.
    pub fn has_signed_history_mark(&self, mark: &[u8], signature: &[u8; SIGNATURE_BYTES]) -> bool {
        hmac::verify(&self.history_mark_key(), mark, signature).is_ok()
    }

    fn history_mark_key(&self) -> hmac::Key {
        let key = derive_key_bytes(&self.root, "history mark", &[]);
        hmac::Key::new(hmac::HMAC_SHA256, key.as_slice())
    }
}

/// Returns the secret of the admin token.
fn admin_secret(root: &Prk) -> Secret {
    Secret::from_bytes(derive_key_bytes(root, "admin token", &[]))
}

/// Derives a key from `root`, `label` and `parts`. Each part is prefixed with its length, so that
/// `["ab", "c"]` and `["a", "bc"]` give different keys.
#[allow(
    clippy::expect_used,
    reason = "HKDF fails only for more than 255 hashes of output; this is one"
)]
fn derive_key_bytes(root: &Prk, label: &str, parts: &[&[u8]]) -> Zeroizing<[u8; 32]> {
    let mut info = Vec::new();
    for part in std::iter::once(&label.as_bytes()).chain(parts) {
        info.extend_from_slice(&(part.len() as u64).to_be_bytes());
        info.extend_from_slice(part);
    }

    let mut key = Zeroizing::new([0; 32]);
    let info = [info.as_slice()];
    root.expand(&info, HKDF_SHA256).and_then(|output| output.fill(key.as_mut())).expect("32 bytes");
    key
}

impl fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ClusterKey").field(&self.fingerprint()).finish()
    }
}

/// Returns the parameters for the cluster's CA certificate.
fn ca_certificate_params(key: &KeyPair) -> CertificateParams {
    let mut params = CertificateParams::default();

    // Put a hash of the key into the name, because browsers and OpenSSL confuse certificate
    // authorities that have the same name.
    let key_hash = sha256(&key.subject_public_key_info());
    let id = encode_base32(&key_hash[..NAME_HASH_BYTES]);
    params.distinguished_name.push(DnType::CommonName, format!("sched cluster {id}"));

    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.use_authority_key_identifier_extension = true;
    node_key::set_unlimited_validity(&mut params);
    params
}

fn no_certificate_error() -> TrustError {
    TrustError::Key(
        "contains no certificate; expected the key and its certificate, as from `schednode key`"
            .to_owned(),
    )
}

/// Checks that the first certificate matches `key` and may issue certificates, and that each
/// certificate names the next one as its issuer.
fn check_chain(chain: &[CertificateDer<'_>], key: &KeyPair) -> Result<()> {
    let certificates = parse_chain(chain)?;

    let cluster_certificate = certificates.first().ok_or_else(no_certificate_error)?;
    check_authority(cluster_certificate, key)?;
    check_subject(cluster_certificate)?;

    for (index, pair) in certificates.windows(2).enumerate() {
        if pair[0].issuer().as_raw() != pair[1].subject().as_raw() {
            let number = index + 1;
            let next_number = index + 2;
            let message =
                format!("certificate {next_number} is not from the issuer of certificate {number}");
            return Err(TrustError::Key(message));
        }
    }
    Ok(())
}

/// Parses the certificates of a key file. Fails if there are too many, or if one is damaged.
fn parse_chain<'a>(chain: &'a [CertificateDer<'_>]) -> Result<Vec<X509Certificate<'a>>> {
    let count = chain.len();
    if count > CERTIFICATES_MAX {
        let message =
            format!("contains {count} certificates; at most {CERTIFICATES_MAX} are allowed");
        return Err(TrustError::Key(message));
    }

    let mut certificates = Vec::with_capacity(count);
    for (index, der) in chain.iter().enumerate() {
        // The empty slice requires that no bytes follow the certificate.
        let Ok(([], certificate)) = x509_parser::parse_x509_certificate(der) else {
            let number = index + 1;
            return Err(TrustError::Key(format!("certificate {number} is damaged")));
        };
        certificates.push(certificate);
    }
    Ok(certificates)
}

/// Checks that the cluster's certificate matches `key` and may issue certificates.
fn check_authority(certificate: &X509Certificate<'_>, key: &KeyPair) -> Result<()> {
    if certificate.public_key().raw != key.subject_public_key_info() {
        let message = "the first certificate does not belong to the private key";
        return Err(TrustError::Key(message.to_owned()));
    }

    let usage = certificate.key_usage().ok().flatten();
    let may_sign_certificates = usage.is_none_or(|usage| usage.value.key_cert_sign());
    if !certificate.is_ca() || !may_sign_certificates {
        let message = "the first certificate is not that of a certificate authority, so it cannot \
                       certify nodes";
        return Err(TrustError::Key(message.to_owned()));
    }
    Ok(())
}

/// Rejects a certificate whose subject rcgen cannot handle.
fn check_subject(certificate: &X509Certificate<'_>) -> Result<()> {
    let subject = certificate.subject();
    let kinds: Vec<_> = subject.iter_attributes().map(|part| part.attr_type()).collect();

    // rcgen panics on an empty name component, and copies only one attribute of each type into node
    // certificates.
    let has_repeated_kind =
        kinds.iter().enumerate().any(|(index, kind)| kinds[..index].contains(kind));
    if has_repeated_kind || subject.iter().any(|part| part.iter().count() != 1) {
        let message = "the certificate's subject is too complex; use each kind of part once, as \
                       in `O=Example, CN=Scheduler`";
        return Err(TrustError::Key(message.to_owned()));
    }

    // rcgen 0.14.12 also panics on some types of attributes. The types that real names use lie in
    // the arcs up to 2.25.
    let has_unknown_kind = kinds.iter().any(|kind| {
        let first_byte = kind.as_bytes().first();
        first_byte.is_none_or(|byte| *byte > ATTRIBUTE_TYPE_FIRST_BYTE_MAX)
    });
    if has_unknown_kind {
        let message = "the certificate's subject has a part of an unknown kind";
        return Err(TrustError::Key(message.to_owned()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use pem::Pem;

    use super::*;

    #[test]
    fn subject_may_have_only_usual_kinds_of_parts() {
        for (kind, is_accepted) in [([2, 5, 4, 5], true), ([2, 27, 1, 1], false)] {
            let key = KeyPair::generate().unwrap();
            let mut params = rcgen::CertificateParams::default();
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            params.distinguished_name.push(rcgen::DnType::CustomDnType(kind.to_vec()), "a");
            let certificate = params.self_signed(&key).unwrap().der().clone();
            assert_eq!(check_chain(&[certificate], &key).is_ok(), is_accepted, "{kind:?}");
        }
    }

    #[test]
    fn clients_of_the_old_key_accept_its_successor() {
        let mut keys = vec![ClusterKey::generate().unwrap()];
        while keys.len() < CERTIFICATES_MAX {
            keys.push(keys[keys.len() - 1].generate_successor().unwrap());
        }
        let newest = &keys[CERTIFICATES_MAX - 1];
        let node = newest.issue_node_certificate(&NodeKey::generate().unwrap(), 7).unwrap();
        for key in &keys {
            node.verify(key.fingerprint()).unwrap();
        }
        node.verify(ClusterKey::generate().unwrap().fingerprint()).unwrap_err();
        assert_eq!(
            ClusterKey::from_pem(&newest.to_pem()).unwrap().fingerprint(),
            newest.fingerprint()
        );
        let error = newest.generate_successor().unwrap_err().to_string();
        assert!(error.contains("which is the maximum"), "{error}");
    }

    #[test]
    fn admin_token_is_valid_only_for_its_cluster_key() {
        let key = ClusterKey::generate().unwrap();
        let other = ClusterKey::generate().unwrap();
        let token = |of: &ClusterKey| {
            let mut token = of.admin_token();
            token.cluster = other.fingerprint();
            token
        };
        assert!(key.is_admin_token(&token(&key)));
        assert!(!key.is_admin_token(&token(&other)));
        let numbered = Token::new(key.fingerprint(), 1, Secret::generate().unwrap());
        assert!(!key.is_admin_token(&numbered));
    }

    /// Mutates the bytes within the PEM blocks; a damaged PEM file seldom reaches the parsers
    /// behind it.
    // Tier: ci.
    #[test]
    fn fuzz_key() {
        let key = ClusterKey::generate().unwrap();
        let private = key.issuer.key().serialized_der().to_vec();
        let seeds = [key.to_pem().as_bytes().to_vec(), key.chain[0].to_vec()];
        sched_fuzz::run("key", &seeds, &["-----BEGIN PRIVATE KEY-----\n"], |input| {
            let as_certificate = [
                Pem::new(pkcs8::PRIVATE_KEY_PEM_LABEL, private.as_slice()),
                Pem::new(pkcs8::CERTIFICATE_PEM_LABEL, input),
            ];
            let texts =
                [String::from_utf8_lossy(input).into_owned(), pem::encode_many(&as_certificate)];
            let outcomes = texts.map(|text| {
                ClusterKey::from_pem(&text)
                    .map_or_else(|error| error.to_string(), |_| "a key".to_owned())
            });
            outcomes.join("; ")
        });
    }
}
