//! The certificate for browsers.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use rcgen::{CertificateParams, CertifiedKey, KeyPair, date_time_ymd, generate_simple_self_signed};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, SignatureScheme};
use sched_trust::{UntrustedServerError, WebCertificate, WebCertificateFiles};

use crate::support::{Client, Cluster, browser_verifier, certificates, now_unix_s, serve_one};

const DAY_S: u64 = 24 * 60 * 60;

/// Connects with a name other than the cluster's, and returns the server's certificate.
async fn fetch_web_certificate(
    cluster: &Cluster,
    web: &Arc<WebCertificate>,
    now_unix_s: u64,
) -> Option<CertificateDer<'static>> {
    let (address, _) = serve_one(cluster.tls().with_web_certificate(web.clone()), cluster).await;
    let authority = CertificateDer::from_pem_slice(cluster.key.certificates().as_bytes()).unwrap();
    let client = Client { name: "localhost", now_unix_s };
    let stream = client.connect_with(address, browser_verifier(authority)).await.ok()?;
    certificates(&stream).into_iter().next()
}

#[tokio::test]
async fn a_generated_certificate_is_renewed_in_time() {
    let cluster = Cluster::new();
    let now = now_unix_s();
    let names = ["localhost", "127.0.0.1"].map(str::to_owned).to_vec();
    let web = Arc::new(WebCertificate::new(cluster.key.clone(), names, None, now).unwrap());
    let first = fetch_web_certificate(&cluster, &web, now).await.unwrap();
    web.refresh(now + 10 * DAY_S - 1).unwrap();
    assert_eq!(fetch_web_certificate(&cluster, &web, now + 29 * DAY_S).await, Some(first.clone()));
    assert_eq!(
        fetch_web_certificate(&cluster, &web, now + 31 * DAY_S).await,
        None,
        "it has expired"
    );
    for refreshed_at in [now + 10 * DAY_S, now - 1000 * DAY_S, u64::MAX, now] {
        web.refresh(refreshed_at).unwrap();
    }
    let last = fetch_web_certificate(&cluster, &web, now).await.unwrap();
    assert_ne!(last, first);

    // Without a name in the request: the address is checked.
    let (address, _) = serve_one(cluster.tls().with_web_certificate(web.clone()), &cluster).await;
    let authority = CertificateDer::from_pem_slice(cluster.key.certificates().as_bytes()).unwrap();
    let client = Client::for_host("127.0.0.1");
    client.connect_with(address, browser_verifier(authority)).await.unwrap();

    // It is no node's certificate.
    let (address, _) = serve_one(cluster.tls().with_web_certificate(web), &cluster).await;
    let client = Client::for_host("localhost");
    let error = client.connect(address, cluster.anchor()).await.unwrap_err();
    assert!(
        matches!(
            UntrustedServerError::find_in_error_chain(&error),
            Some(UntrustedServerError::NotANode)
        ),
        "{error}"
    );
}

fn write(path: &Path, text: &str) {
    fs::write(path, text).unwrap();
}

#[tokio::test]
async fn custom_certificate_files_are_reloaded_once_key_matches() {
    let cluster = Cluster::new();
    let now = now_unix_s();
    let dir = tempfile::tempdir().unwrap();
    let certificate = dir.path().join("tls.crt");
    let key = dir.path().join("tls.key");
    let files = WebCertificateFiles { certificate: certificate.clone(), key: key.clone() };
    let names = vec!["localhost".to_owned()];
    let web = Arc::new(
        WebCertificate::new(cluster.key.clone(), names.clone(), Some(files), now).unwrap(),
    );
    let served = async |now| {
        let (address, _) =
            serve_one(cluster.tls().with_web_certificate(web.clone()), &cluster).await;
        let client = Client { name: "localhost", now_unix_s: now };
        // This client accepts everything that it is shown.
        let shown = client.connect_with(address, Arc::new(AcceptAllVerifier)).await.unwrap();
        certificates(&shown).remove(0)
    };
    let generated = served(now).await;
    let refusal = || web.refresh(now).unwrap_err().to_string();
    assert!(refusal().ends_with("tls.crt: does not exist"));
    assert_eq!(served(now).await, generated, "a missing file does not stop the node");

    let [first, second]: [CertifiedKey<KeyPair>; 2] =
        [(); 2].map(|()| generate_simple_self_signed(names.clone()).unwrap());
    write(&certificate, &first.cert.pem());
    write(&key, &first.signing_key.serialize_pem());
    web.refresh(now).unwrap();
    assert_eq!(&served(now).await, first.cert.der());

    // Only one of the files has been replaced so far.
    write(&certificate, &second.cert.pem());
    for _ in 0..2 {
        let error = refusal();
        assert!(error.contains("tls.key: does not belong to the certificate in "), "{error}");
        assert_eq!(&served(now).await, first.cert.der());
    }
    write(&key, &second.signing_key.serialize_pem());
    web.refresh(now).unwrap();
    assert_eq!(&served(now).await, second.cert.der());

    for (path, text, expected) in [
        (&key, "", "tls.key: contains no unencrypted private key in PEM format"),
        (&certificate, "", "tls.crt: contains no certificate in PEM format"),
        (
            &certificate,
            "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
            "tls.crt: the first certificate is damaged",
        ),
    ] {
        let before = fs::read(path).unwrap();
        write(path, text);
        let error = refusal();
        assert!(error.contains(expected), "{error}");
        assert_eq!(&served(now).await, second.cert.der());
        fs::write(path, before).unwrap();
    }

    let mut old = CertificateParams::new(names).unwrap();
    old.not_after = date_time_ymd(2020, 1, 1);
    write(&certificate, &old.self_signed(&second.signing_key).unwrap().pem());
    for _ in 0..2 {
        let error = refusal();
        assert!(
            error.ends_with("tls.crt: the certificate has expired; replace it and its key"),
            "{error}"
        );
    }
}

/// Accepts every certificate, so that a test can look at it.
#[derive(Debug)]
struct AcceptAllVerifier;

impl ServerCertVerifier for AcceptAllVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        sched_trust::crypto_provider().signature_verification_algorithms.supported_schemes()
    }
}
