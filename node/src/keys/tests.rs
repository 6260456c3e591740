use std::collections::BTreeSet;
use std::fs;

use tempfile::TempDir;

use super::*;
use crate::config::Settings;

const NODE: NodeId = NodeId(7);

fn key() -> ClusterKey {
    ClusterKey::generate().unwrap()
}

fn copy(key: &ClusterKey) -> ClusterKey {
    ClusterKey::from_pem(&key.to_pem()).unwrap()
}

fn trust(keys: &[(u32, &ClusterKey)]) -> ClusterKeyRecord {
    ClusterKeyRecord {
        keys: keys.iter().map(|(epoch, key)| (*epoch, key.fingerprint().0)).collect(),
        ..ClusterKeyRecord::default()
    }
}

/// Returns the configuration of a node that has the cluster key in a file.
fn config(dir: &TempDir, key: &ClusterKey) -> Config {
    let file = dir.path().join("given.key");
    key.save(&file).unwrap();
    let settings = Settings {
        data_dir: Some(dir.path().join("data")),
        cluster_key_file: Some(file),
        ..Settings::default()
    };
    Config::resolve(settings).unwrap()
}

/// Returns the sorted names in the folder of keys.
fn files(config: &Config) -> Vec<String> {
    let entries = fs::read_dir(config.data_dir.join("keys")).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.collect::<BTreeSet<_>>().into_iter().collect()
}

fn epochs(keys: &Keys) -> Vec<(u32, Fingerprint)> {
    keys.all_cluster_keys().into_iter().map(|(epoch, key)| (epoch, key.fingerprint())).collect()
}

#[tokio::test]
async fn key_file_is_read_once() {
    let dir = tempfile::tempdir().unwrap();
    let first = key();
    let config = config(&dir, &first);
    let keys = Keys::load(&config, NODE, false).await.unwrap();
    let own = keys.node_key.hash();
    assert_eq!(keys.fingerprint(), first.fingerprint());
    assert_eq!(files(&config), ["cluster.key", "node.key"]);
    // Another key, and then none.
    fs::remove_file(&config.cluster_key_file).unwrap();
    key().save(&config.cluster_key_file).unwrap();
    for _ in 0..2 {
        let keys = Keys::load(&config, NODE, true).await.unwrap();
        assert_eq!((keys.fingerprint(), keys.node_key.hash()), (first.fingerprint(), own));
        let _ = fs::remove_file(&config.cluster_key_file);
    }
}

#[tokio::test]
async fn non_local_node_does_not_start_without_a_key() {
    let dir = tempfile::tempdir().unwrap();
    let settings = Settings {
        data_dir: Some(dir.path().to_owned()),
        advertise: Some("n1.example.org:7400".into()),
        ..Settings::default()
    };
    let config = Config::resolve(settings).unwrap();
    for is_member in [false, true] {
        let error = Keys::load(&config, NODE, is_member).await.err().unwrap().to_string();
        for remedy in [
            "schednode key > cluster.key",
            "--cluster-key-file",
            "schedcli token create",
            "the command that it prints",
        ] {
            assert!(error.contains(remedy), "{error}");
        }
    }
}

#[tokio::test]
async fn replaced_keys_stay_until_they_are_invalid() {
    let dir = tempfile::tempdir().unwrap();
    let old = key();
    let new = key();
    let config = config(&dir, &old);
    let keys = Keys::load(&config, NODE, false).await.unwrap();

    keys.add(1, copy(&new)).unwrap();
    assert_eq!(keys.fingerprint(), new.fingerprint());
    assert_eq!(keys.trusted_servers(), TrustAnchor::Cluster(old.fingerprint()));
    assert_eq!(keys.admin_token().cluster, old.fingerprint());
    let both = vec![(0, old.fingerprint()), (1, new.fingerprint())];
    assert_eq!(epochs(&keys), both);

    let again = Keys::load(&config, NODE, true).await.unwrap();
    assert_eq!(epochs(&again), both);
    let older = format!("cluster-{}.key", old.fingerprint());
    assert_eq!(files(&config), [older.as_str(), "cluster.key", "node.key"]);

    assert!(!again.sync_with_valid_keys_record(&trust(&[(3, &new)])).unwrap());
    assert_eq!(epochs(&again), [(3, new.fingerprint())]);
    assert_eq!(files(&config), ["cluster.key", "node.key"]);
    assert_eq!(Keys::load(&config, NODE, true).await.unwrap().fingerprint(), new.fingerprint());
}

#[test]
fn old_key_signs_node_certificate_until_it_is_invalid() {
    let old = key();
    let new = key();
    let keys = Keys::in_memory(copy(&old), NODE).unwrap();
    keys.add(1, copy(&new)).unwrap();
    assert_eq!(keys.issuer().fingerprint(), old.fingerprint());
    keys.sync_with_valid_keys_record(&trust(&[(1, &new)])).unwrap();
    assert_eq!(keys.issuer().fingerprint(), new.fingerprint());
    assert_eq!(keys.trusted_servers(), TrustAnchor::Cluster(new.fingerprint()));
}

#[test]
fn keys_are_synced_with_the_trust_record() {
    type Epochs<'a> = &'a [(u32, &'a ClusterKey)];
    let [a, b, c] = [(); 3].map(|()| key());
    let table: &[(&str, Epochs<'_>, Epochs<'_>, Epochs<'_>, bool)] = &[
        ("no record yet", &[(0, &a)], &[], &[(0, &a)], false),
        ("recorded", &[(0, &a)], &[(0, &a)], &[(0, &a)], false),
        ("a wrong guess", &[(0, &a), (1, &b)], &[(4, &a), (5, &b)], &[(4, &a), (5, &b)], false),
        ("about to be recorded", &[(0, &a), (1, &b)], &[(0, &a)], &[(0, &a), (1, &b)], false),
        ("the newest is missing", &[(0, &a)], &[(0, &a), (1, &b)], &[(0, &a)], true),
        ("invalid, without the newest", &[(0, &a)], &[(2, &c)], &[(0, &a)], true),
        ("invalid, with the newest", &[(0, &a), (2, &c)], &[(2, &c)], &[(2, &c)], false),
        ("a new one after all were lost", &[(0, &b)], &[(0, &a)], &[(0, &b)], true),
        ("the same, recorded", &[(0, &b)], &[(0, &a), (1, &b)], &[(1, &b)], false),
    ];

    for (what, has, record, expected, lacks_newest) in table {
        let keys = Keys::in_memory(copy(has[0].1), NODE).unwrap();
        for (epoch, key) in *has {
            keys.add(*epoch, copy(key)).unwrap();
        }
        assert_eq!(
            keys.sync_with_valid_keys_record(&trust(record)).unwrap(),
            *lacks_newest,
            "{what}"
        );
        let expected: Vec<_> =
            expected.iter().map(|(epoch, key)| (*epoch, key.fingerprint())).collect();
        assert_eq!(epochs(&keys), expected, "{what}");
    }
}

#[test]
fn interrupted_replacement_leaves_usable_keys() {
    let dir = tempfile::tempdir().unwrap();
    let old = key();
    let new = key();
    let folder = KeyFolder::new(dir.path());
    folder.node_key().unwrap();
    folder.store(&KeysByEpoch::from([(0, Arc::new(copy(&old)))])).unwrap();
    // The new key is there, but not yet under its final name.
    let path = dir.path().join("keys").join(format!("cluster-{}.key", new.fingerprint()));
    new.save(&path).unwrap();
    assert_eq!(folder.cluster_keys().unwrap().len(), 2);
    folder
        .store(&KeysByEpoch::from([(0, Arc::new(copy(&old))), (1, Arc::new(copy(&new)))]))
        .unwrap();
    let found = folder.cluster_keys().unwrap();
    assert_eq!(found[&1].fingerprint(), new.fingerprint());
    assert_eq!(found.len(), 2);
}

#[test]
fn list_of_members_is_read_back() {
    let dir = tempfile::tempdir().unwrap();
    let folder = KeyFolder::new(dir.path());
    folder.node_key().unwrap();
    assert!(folder.members().is_empty());
    let members = vec![("n2:7500".to_owned(), NodeKey::generate().unwrap().hash())];
    folder.store_members(&members).unwrap();
    assert_eq!(folder.members(), members);
    fs::write(dir.path().join("keys/members"), "damaged").unwrap();
    assert!(folder.members().is_empty());
}
