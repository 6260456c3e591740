//! The cluster key and its file.

use std::collections::BTreeSet;

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519};
use sched_trust::{ClusterKey, Fingerprint, NodeKey};

/// A key file of this release. What is derived from it must stay the same: existing tokens and
/// secrets depend on it.
const GOLDEN_KEY_PEM: &str = include_str!("cluster.key");

#[test]
fn derived_keys_never_change() {
    let key = ClusterKey::from_pem(GOLDEN_KEY_PEM).unwrap();
    assert_eq!(*key.to_pem(), GOLDEN_KEY_PEM);
    assert_eq!(key.fingerprint().to_string(), "wauxr24dnml3ahn3yh3gcymy7q");
    let admin =
        "sched_wauxr24dnml3ahn3yh3gcymy7q_0_tna2g7whcggpdvgdr7fac25prk23zz5ro7fglvxr5ncc4xpulywa";
    assert_eq!(*key.admin_token().to_text(), admin);
    let secret = key.derive_secret_encryption_key(b"salt", "default", "db", 1);
    assert_eq!(
        Fingerprint::from_certificate(secret.as_ref()).to_string(),
        "aznnh72storz24nkjzqme5w2rq"
    );
}

#[test]
fn each_version_of_each_secret_has_its_own_key() {
    let key = ClusterKey::from_pem(GOLDEN_KEY_PEM).unwrap();
    let other = ClusterKey::generate().unwrap();
    let keys = [
        key.derive_secret_encryption_key(b"salt", "default", "db", 1),
        key.derive_secret_encryption_key(b"salt", "default", "db", 2),
        key.derive_secret_encryption_key(b"salt", "defaul", "tdb", 1),
        key.derive_secret_encryption_key(b"salt", "default", "", 1),
        key.derive_secret_encryption_key(b"", "default", "db", 1),
        other.derive_secret_encryption_key(b"salt", "default", "db", 1),
    ];
    assert_eq!(keys.iter().map(|key| **key).collect::<BTreeSet<_>>().len(), keys.len());
}

#[test]
fn processes_that_start_together_get_the_same_key() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = dir.path().join("new/cluster.key");
    let node = dir.path().join("new/node.key");
    let start = || {
        let cluster = ClusterKey::read_or_create(&cluster).unwrap().fingerprint();
        (cluster, NodeKey::read_or_create(&node).unwrap().hash())
    };
    let keys: BTreeSet<_> = std::thread::scope(|scope| {
        let started: Vec<_> = (0..8).map(|_| scope.spawn(start)).collect();
        started.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    assert_eq!(keys.len(), 1);
}

#[test]
fn a_stored_key_is_never_replaced_by_another() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("cluster.key");
    let key = ClusterKey::generate().unwrap();
    let other = ClusterKey::generate().unwrap();
    assert!(ClusterKey::read(&path).unwrap().is_none());
    for _ in 0..2 {
        key.save(&path).unwrap();
    }
    let error = other.save(&path).unwrap_err().to_string();
    assert!(
        error.contains(&format!("contains the key of cluster {}", key.fingerprint())),
        "{error}"
    );
    assert_eq!(ClusterKey::read(&path).unwrap().unwrap().fingerprint(), key.fingerprint());
}

#[test]
fn malformed_key_files_yield_specific_errors() {
    let pem = |algorithm| KeyPair::generate_for(algorithm).unwrap().serialize_pem();
    let (key, certificate) =
        GOLDEN_KEY_PEM.split_at(GOLDEN_KEY_PEM.find("-----BEGIN CERT").unwrap());
    let own = pem(&PKCS_ECDSA_P256_SHA256);
    let other = ClusterKey::generate().unwrap();
    let not_p256 = "the private key cannot be used; expected a P-256 key in PKCS#8";

    for (text, expected) in [
        ("", "contains no key in PEM format"),
        ("SCHED", "contains no key in PEM format"),
        (key, "contains no certificate; expected the key and its certificate"),
        (certificate, "contains no private key"),
        (&format!("{GOLDEN_KEY_PEM}{own}"), "contains several private keys"),
        (
            &key.replace("PRIVATE", "EC PRIVATE"),
            "the key is in the format SEC1; convert it with `openssl pkcs8",
        ),
        (&key.replace("PRIVATE", "ENCRYPTED PRIVATE"), "the key is encrypted; decrypt it"),
        (
            &key.replace("PRIVATE", "RSA PRIVATE"),
            "contains a block `RSA PRIVATE KEY`; expected a P-256 key",
        ),
        (&(pem(&PKCS_ECDSA_P384_SHA384) + certificate), not_p256),
        (&(pem(&PKCS_ED25519) + certificate), not_p256),
        (
            &format!("{own}{certificate}"),
            "the first certificate does not belong to the private key",
        ),
        (
            &format!("{GOLDEN_KEY_PEM}{}", other.certificates()),
            "certificate 2 is not from the issuer of certificate 1",
        ),
        (
            &format!("{key}{}", certificate.repeat(9)),
            "contains 9 certificates; at most 7 are allowed",
        ),
    ] {
        let error = ClusterKey::from_pem(text).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{expected}: {error}");
    }
}
