//! Cluster keys that another authority has certified.

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, GeneralSubtree, IsCa, KeyPair,
    KeyUsagePurpose, NameConstraints, PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use sched_trust::{ClusterKey, Fingerprint};

use crate::support::{Client, Cluster, browser_verifier, serve_one};

/// 1 July 2020.
const SUMMER_2020_S: u64 = 1_593_561_600;

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(2021, 1, 1);
    params
}

fn key() -> KeyPair {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap()
}

#[tokio::test]
async fn cluster_key_signed_by_external_ca_is_accepted() {
    let root = CertifiedIssuer::self_signed(params("Example Root"), key()).unwrap();
    let own = CertifiedIssuer::signed_by(params("Example Scheduler"), key(), &root).unwrap();
    let text = own.key().serialize_pem() + &own.pem() + &root.pem();
    let cluster = Cluster::with_key(ClusterKey::from_pem(&text).unwrap());
    assert_eq!(cluster.key.fingerprint(), Fingerprint::from_certificate(own.der()));
    assert_eq!(*cluster.key.to_pem(), text);

    // Its certificate has expired, which does not matter.
    let (address, _) = serve_one(cluster.tls(), &cluster).await;
    let trusted = cluster.anchor();
    Client::default().connect(address, trusted).await.unwrap();

    // Clients that know only the company's root accept the nodes too, while its certificates are
    // valid.
    let company = browser_verifier(root.der().clone());
    for (now_unix_s, accepted) in [(SUMMER_2020_S, true), (2 * SUMMER_2020_S, false)] {
        let client = Client { now_unix_s, ..Client::default() };
        let (address, _) = serve_one(cluster.tls(), &cluster).await;
        let verifier = company.clone();
        assert_eq!(client.connect_with(address, verifier).await.is_ok(), accepted);
    }
}

/// From OpenSSL, because rcgen does not write such names: `DC=org, DC=example, CN=Scheduler`.
const REPEATED_SUBJECT_PARTS_KEY: &str = include_str!("repeated_parts.key");

#[test]
fn authorities_that_cannot_certify_nodes_are_refused() {
    let mut server = params("server");
    let mut signer = params("signer");
    let mut elsewhere = params("elsewhere");
    server.is_ca = IsCa::NoCa;
    signer.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    elsewhere.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DnsName("example.org".to_owned())],
        excluded_subtrees: Vec::new(),
    });

    let no_authority = "the first certificate is not that of a certificate authority";
    for (params, expected) in [
        (server, no_authority),
        (signer, no_authority),
        (elsewhere, "clients would refuse certificates of this authority: "),
    ] {
        let own = CertifiedIssuer::self_signed(params, key()).unwrap();
        let error = ClusterKey::from_pem(&(own.key().serialize_pem() + &own.pem()))
            .unwrap_err()
            .to_string();
        assert!(error.starts_with(expected), "{error}");
    }

    let error = ClusterKey::from_pem(REPEATED_SUBJECT_PARTS_KEY).unwrap_err().to_string();
    assert!(error.starts_with("the certificate's subject is too complex"), "{error}");
}
