//! The certificate that a node presents to browsers, monitoring and load balancers. Nothing in the
//! cluster depends on this certificate.
//!
//! The node does not ask such clients for a client certificate, because a browser would ask its
//! user to choose one.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, date_time_ymd};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::NoClientAuth;

use crate::error::{Result, TrustError};
use crate::fingerprint::sha256;
use crate::node_key::{NodeKey, set_tls_usages};
use crate::{ClusterKey, files, tls};

const DAY_S: u64 = 24 * 60 * 60;

/// Lifetime of a generated certificate. It is short, because browsers reject long-lived
/// certificates.
const GENERATED_LIFETIME_S: u64 = 30 * DAY_S;

/// Age at which a generated certificate is replaced, so that the served certificate always has
/// weeks of validity left.
const RENEWAL_AGE_S: u64 = 10 * DAY_S;

/// Time by which a new certificate is backdated, so that a client whose clock is behind still
/// accepts it.
const CLOCK_SKEW_MARGIN_S: u64 = DAY_S;

/// Upper limit for the issue time of a generated certificate. It keeps all dates well within the
/// years that the certificate format can express.
const CERTIFICATE_UNIX_TIME_S_MAX: u64 = 2000 * 365 * DAY_S;

/// The operator's own certificate: two files in PEM.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WebCertificateFiles {
    /// File with the server's certificate, followed by any intermediate certificates.
    pub certificate: PathBuf,
    /// File with the certificate's private key.
    pub key: PathBuf,
}

/// The certificate for browsers, and for any other client that does not request the cluster's
/// internal server name in the TLS handshake. Either the operator supplies the certificate in
/// files, or the node generates it and signs it with the cluster key.
///
/// A mistake in the operator's files never stops a node, because the node serves the generated
/// certificate until the files are usable.
pub struct WebCertificate {
    cluster: Arc<ClusterKey>,
    names: Vec<String>,
    files: Option<WebCertificateFiles>,
    config: ArcSwap<ServerConfig>,
    served: Mutex<ActiveCertificate>,
}

/// The certificate that is being served.
#[derive(Clone, Copy)]
enum ActiveCertificate {
    /// A generated certificate, issued at the Unix time `at`.
    Generated { at: u64 },
    /// The operator's certificate. `hash` holds the hashes of its two files.
    Files { hash: [[u8; 32]; 2], expires_at: i64 },
}

impl WebCertificate {
    /// Generates a certificate for the host names and IP addresses in `names`. The operator's
    /// `files` are not loaded until [`refresh`](Self::refresh) is called.
    ///
    /// # Errors
    /// Fails if a name is not valid in a certificate.
    pub fn new(
        cluster: Arc<ClusterKey>,
        names: Vec<String>,
        files: Option<WebCertificateFiles>,
        now_unix_s: u64,
    ) -> Result<Self> {
        let config = generate_server_config(&cluster, &names, now_unix_s)?;
        Ok(Self {
            cluster,
            names,
            files,
            config: ArcSwap::new(config),
            served: Mutex::new(ActiveCertificate::Generated { at: now_unix_s }),
        })
    }

    /// Loads the operator's certificate files if they have changed, or renews the generated
    /// certificate. Call this every 10 s. It reads files, so call it from a thread that may block.
    ///
    /// # Errors
    /// Fails if the files are unusable or the key does not match the certificate. The previous
    /// certificate then stays in use. Also fails if the operator's certificate has expired.
    pub fn refresh(&self, now_unix_s: u64) -> Result<()> {
        let mut served = self.served.lock();
        let load_result = match &self.files {
            Some(files) => self.load(files, &mut served, now_unix_s),
            None => Ok(()),
        };

        // Renew the generated certificate if it is old, or if the clock was set back to before its
        // issue time.
        if let ActiveCertificate::Generated { at } = *served
            && !(at..at.saturating_add(RENEWAL_AGE_S)).contains(&now_unix_s)
        {
            let config = generate_server_config(&self.cluster, &self.names, now_unix_s)?;
            self.config.store(config);
            *served = ActiveCertificate::Generated { at: now_unix_s };
        }

        load_result
    }

    /// Reads the operator's files, and serves their certificate if they have changed. An expired
    /// certificate is served too, but is reported as an error.
    fn load(
        &self,
        files: &WebCertificateFiles,
        served: &mut ActiveCertificate,
        now_unix_s: u64,
    ) -> Result<()> {
        let certificate = files::read(&files.certificate)?;
        let key = files::read(&files.key)?;
        let hash = [sha256(certificate.as_bytes()), sha256(key.as_bytes())];

        let expires_at = match *served {
            ActiveCertificate::Files { hash: served_hash, expires_at } if served_hash == hash => {
                expires_at
            }
            _ => {
                let (config, expires_at) = files.parse(&certificate, &key)?;
                self.config.store(config);
                *served = ActiveCertificate::Files { hash, expires_at };
                expires_at
            }
        };

        let is_valid = i64::try_from(now_unix_s).is_ok_and(|now| now < expires_at);
        if !is_valid {
            let message = "the certificate has expired; replace it and its key";
            return Err(TrustError::invalid_file(&files.certificate, message));
        }
        Ok(())
    }

    pub(crate) fn config(&self) -> Arc<ServerConfig> {
        self.config.load_full()
    }
}

impl WebCertificateFiles {
    /// Returns the TLS server configuration, and the time at which the certificate expires.
    fn parse(&self, certificate: &str, key: &str) -> Result<(Arc<ServerConfig>, i64)> {
        let parsed_chain =
            CertificateDer::pem_slice_iter(certificate.as_bytes()).collect::<Result<Vec<_>, _>>();
        let chain = match parsed_chain {
            Ok(chain) if !chain.is_empty() => chain,
            _ => {
                let message = "contains no certificate in PEM format";
                return Err(TrustError::invalid_file(&self.certificate, message));
            }
        };

        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|_| {
            TrustError::invalid_file(&self.key, "contains no unencrypted private key in PEM format")
        })?;

        let expires_at = match x509_parser::parse_x509_certificate(&chain[0]) {
            Ok((_, parsed)) => parsed.validity().not_after.timestamp(),
            Err(_) => {
                let message = "the first certificate is damaged";
                return Err(TrustError::invalid_file(&self.certificate, message));
            }
        };

        let config = tls::build_server_config(chain, key, Arc::new(NoClientAuth))
            .map_err(|error| self.unusable_key_error(error))?;
        Ok((config, expires_at))
    }

    /// Returns the error for a key that rustls cannot use with the certificate.
    fn unusable_key_error(&self, error: rustls::Error) -> TrustError {
        let certificate_path = self.certificate.display();
        let message = match error {
            rustls::Error::InconsistentKeys(_) => {
                format!("does not belong to the certificate in {certificate_path}")
            }
            other => format!("cannot be used with the certificate in {certificate_path}: {other}"),
        };
        TrustError::invalid_file(&self.key, message)
    }
}

/// Generates a key and a certificate for `names`, signed with the cluster key. Returns the TLS
/// server configuration that presents them.
fn generate_server_config(
    cluster: &ClusterKey,
    names: &[String],
    now_unix_s: u64,
) -> Result<Arc<ServerConfig>> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name.push(DnType::CommonName, "sched");
    set_tls_usages(&mut params);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];

    let now = now_unix_s.min(CERTIFICATE_UNIX_TIME_S_MAX);
    let date = |unix_s| date_time_ymd(1970, 1, 1) + Duration::from_secs(unix_s);
    params.not_before = date(now.saturating_sub(CLOCK_SKEW_MARGIN_S));
    params.not_after = date(now + GENERATED_LIFETIME_S);

    let certificate = cluster.sign(&params, &NodeKey::generate()?)?;
    let config =
        tls::build_server_config(certificate.chain(), certificate.key(), Arc::new(NoClientAuth))?;
    Ok(config)
}
