use std::fs;

use sched_core::check::check;
use sched_core::command::AssignItem;
use sched_core::ids::{AttemptToken, RunId, SessionId, TaskId};
use sched_core::run::RunState;
use sched_core::run::WaitReason::{Delayed, Ready};
use sched_core::schedule::Schedule;
use sched_core::task::{EncodedAction, NextRun, Policy, PolicySpec, TaskSpec};
use sched_storage::{AppliedState, LogPosition};
use sched_trust::{ClusterKey, EncryptedValue};

use super::*;
use crate::backup::encode_preamble;
use crate::testing::session_open_command;

const PASSPHRASE: &[u8] = b"correct horse";

fn submit(group: &RaftGroupStorage, delivery: &str) -> TaskId {
    let spec = TaskSpec {
        policy: PolicySpec::parse([("delivery", delivery.to_owned())]).unwrap(),
        ..TaskSpec::new(Schedule::Now, EncodedAction::default())
    };
    let submit = Command::Submit {
        policy: Box::new(spec.resolve_policy(&Policy::default()).unwrap()),
        spec: Box::new(spec),
        first: NextRun::Never,
    };
    match apply_offline(group, submit).unwrap() {
        Reply::Task { id, .. } => id,
        other => panic!("{other:?}"),
    }
}

/// Starts the first run of a task on a worker.
fn start_first_run(group: &RaftGroupStorage, task: TaskId, session: SessionId) {
    let run = RunId::new(task, 1);
    let items = vec![AssignItem::new(run, session)];
    let Reply::Assigned(tokens) = apply_offline(group, Command::Assign { items }).unwrap() else {
        panic!("not assigned");
    };
    let token: AttemptToken = tokens[0].unwrap();
    // Only at-most-once runs need a grant.
    let _ = apply_offline(group, Command::Grant { run, token, session, position: None });
}

/// Makes a backup of a cluster in which an at-most-once and an at-least-once run are under way.
/// Returns the ids of their tasks.
fn make_backup(folder: &Path, keys: StoredKeys) -> (PathBuf, [TaskId; 2]) {
    let data = DataDir::open(&folder.join("old")).unwrap();
    let group = data.open_raft_group().unwrap();
    let applied = AppliedState {
        last: Some(LogPosition { term: 1, node: 0, index: 0 }),
        membership: Vec::new(),
    };
    group.state.write(StagedView::new(group.state.view()).into_changes(), &applied).unwrap();

    let tasks = ["at-most-once", "at-least-once"].map(|delivery| submit(&group, delivery));
    let opened = apply_offline(&group, session_open_command());
    let Reply::Session { id: session, .. } = opened.unwrap() else {
        panic!("no session");
    };
    for task in tasks {
        start_first_run(&group, task, session);
    }
    assert_eq!(state::read_counters_and_flags(&group.state.view()).unwrap().running, 2);

    let reader = group.snapshots.build().unwrap();
    let head = BackupHeader {
        release: "1.0.0".into(),
        level: SUPPORTED_FEATURE_LEVEL_MAX,
        at: Timestamp::EPOCH,
        cluster: "0".repeat(32),
        keys,
    };
    let mut bytes = encode_preamble(&head, reader.manifest());
    for file in &reader.manifest().files {
        let size = usize::try_from(file.size).unwrap();
        bytes.extend_from_slice(&reader.read(&file.name, 0, size).unwrap());
    }
    let path = folder.join("backup");
    fs::write(&path, bytes).unwrap();
    (path, tasks)
}

fn cluster_keys() -> Vec<u8> {
    let key = ClusterKey::generate().unwrap();
    serde_json::to_vec(&[(3, key.to_pem().to_string())]).unwrap()
}

#[tokio::test]
async fn restored_cluster_is_shut_down_with_interrupted_runs_lost_or_requeued() {
    let folder = tempfile::tempdir().unwrap();
    let (file, [once, again]) = make_backup(folder.path(), StoredKeys::Plain(cluster_keys()));
    let new = folder.path().join("new");
    let restored = restore(&file, &new, None, false).await.unwrap();
    assert!(restored.has_key && restored.tasks == 2 && restored.lost == 1, "{restored:?}");

    let data = DataDir::open(&new).unwrap();
    assert!(data.identity().cluster.is_some() && data.identity().node == restored.node);
    let view = data.open_raft_group().unwrap().state.view();
    assert_eq!(check(&view).unwrap(), Vec::<String>::new());
    let meta = state::read_counters_and_flags(&view).unwrap();
    assert!(meta.shutdown.is_some() && meta.running == 0);
    assert!(state::sessions(&view).unwrap().is_empty());
    let state_of = |task| state::read_run(&view, RunId::new(task, 1)).unwrap().unwrap().state;
    assert!(matches!(state_of(once), RunState::Lost { .. }));
    assert!(matches!(state_of(again), RunState::Pending(Ready | Delayed { .. })));
    drop((view, data));

    let taken = restore(&file, &new, None, false).await.unwrap_err().to_string();
    assert!(taken.contains("empty folder"), "{taken}");
    assert!(DataDir::open(&new).is_ok(), "the folder stays as it was");
}

#[tokio::test]
async fn restore_never_reuses_earlier_attempt_tokens() {
    let folder = tempfile::tempdir().unwrap();
    let (file, _) = make_backup(folder.path(), StoredKeys::None);
    // The old cluster may have gone on for years since the backup.
    let mut before = 1_000_000_000_000;
    for name in ["first", "second"] {
        let new = folder.path().join(name);
        restore(&file, &new, None, false).await.unwrap();
        let data = DataDir::open(&new).unwrap();
        let begin = data.open_raft_group().unwrap().state.applied_state().unwrap().last.unwrap();
        assert!(begin.index > before, "{begin:?} after {before}");
        before = begin.index;
    }
}

#[tokio::test]
async fn restore_of_a_damaged_or_foreign_file_writes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let (file, _) = make_backup(folder.path(), StoredKeys::None);
    let whole = fs::read(&file).unwrap();
    let new = folder.path().join("new");

    let step = whole.len() / 60 + 1;
    let flipped = (0..whole.len()).step_by(step).map(|at| {
        let mut bytes = whole.clone();
        bytes[at] ^= 0x10;
        bytes
    });
    let cut = (0..whole.len()).step_by(step).map(|length| whole[..length].to_vec());
    let longer = [&whole[..], b"x"].concat();
    let newer = [&b"sched backup 2\n"[..], &whole[MAGIC.len()..]].concat();

    for bytes in flipped.chain(cut).chain([longer, newer, b"PK\x03\x04".to_vec()]) {
        fs::write(&file, &bytes).unwrap();
        let error = restore(&file, &new, None, false).await.unwrap_err();
        assert!(matches!(error, RestoreError::File { .. }), "{error}");
        assert!(!new.exists(), "{error}");
    }

    let missing = restore(&folder.path().join("none"), &new, None, false).await.unwrap_err();
    assert!(matches!(missing, RestoreError::File { .. }), "{missing}");
}

#[tokio::test]
async fn backup_of_the_unpublished_format_is_rejected_with_advice() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("backup");
    let new = folder.path().join("new");
    let head =
        b"\x28\x03\x051.0.0\x01\xfd\x00\xa0\xb8\x30\x46\x03\x00\x00\x02ab\x00\x8b\x0e\xa4\x91";
    fs::write(&file, [MAGIC, &[26, 0, 0, 0], head, &[0; 4]].concat()).unwrap();
    let error = restore(&file, &new, None, false).await.unwrap_err().to_string();
    assert!(error.contains("format 3") && error.contains("schedcli export"), "{error}");
    assert!(!new.exists());
}

// Tier: ci.
#[tokio::test]
async fn an_encrypted_key_needs_its_passphrase() {
    let folder = tempfile::tempdir().unwrap();
    let locked = EncryptedValue::new(&cluster_keys(), PASSPHRASE).unwrap();
    let (file, _) = make_backup(folder.path(), StoredKeys::Locked(locked));
    let new = folder.path().join("new");
    for wrong in [None, Some(&b"correct horsf"[..])] {
        let error = restore(&file, &new, wrong, false).await.unwrap_err();
        assert!(matches!(error, RestoreError::Passphrase(_)), "{error}");
        assert!(!new.exists());
    }
    assert!(restore(&file, &new, Some(PASSPHRASE), false).await.unwrap().has_key);
}

#[tokio::test]
async fn interrupted_restore_blocks_startup_and_can_be_repeated() {
    let folder = tempfile::tempdir().unwrap();
    let (file, _) = make_backup(folder.path(), StoredKeys::None);
    let new = folder.path().join("new");
    drop(DataDir::open_to_restore(&new).unwrap());
    let refused = DataDir::open(&new).err().unwrap().to_string();
    assert!(refused.contains("schednode restore"), "{refused}");
    assert!(!restore(&file, &new, None, false).await.unwrap().has_key);
    assert!(DataDir::open(&new).is_ok());
}

/// These bytes are in backups of released versions. If they differ, raise the version of the
/// format, and keep reading the old one.
#[test]
fn backup_header_encoding_is_stable() {
    let head = |keys| BackupHeader {
        release: "1.0.0".into(),
        level: 1,
        at: Timestamp::from_millis(1_800_000_000_000),
        cluster: "ab".into(),
        keys,
    };
    let hex = |head: &BackupHeader| {
        codec::encode(Kind::Backup, head)
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>()
    };

    let golden = "281505312e302e3001fd00a0b830460300000261620035dc3e6f";
    assert_eq!(hex(&head(StoredKeys::None)), golden);
    let golden = "281505312e302e3001fd00a0b8304603000002616201020102549abade";
    assert_eq!(hex(&head(StoredKeys::Plain(vec![1, 2]))), golden);

    // "canary", encrypted with the passphrase.
    let golden = "281505312e302e3001fd00a0b8304603000002616202fcc02709000707070707070707070707070\
                  707070716307b69f78721c978e07509d2a958ff37aff2162727f112e39c20";
    let digit = |at: usize| u8::from_str_radix(&golden[at..at + 2], 16).unwrap();
    let bytes: Vec<u8> = (0..golden.len()).step_by(2).map(digit).collect();
    let read: BackupHeader = codec::decode(Kind::Backup, &bytes).unwrap();
    let StoredKeys::Locked(locked) = &read.keys else {
        panic!("the keys are not encrypted");
    };
    assert_eq!(locked.decrypt(PASSPHRASE).unwrap().as_slice(), b"canary");
    assert_eq!(hex(&read), golden);
}

/// A backup is read or rejected, whatever its head contains. An input is the body of a head, which
/// gets a valid checksum.
// Tier: ci.
#[test]
fn fuzz_backup() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("backup");
    let manifest =
        Manifest { id: "1-1-ab".into(), applied: AppliedState::default(), files: Vec::new() };
    let nothing = BackupHeader {
        release: String::new(),
        level: 0,
        at: Timestamp::EPOCH,
        cluster: String::new(),
        keys: StoredKeys::None,
    };
    let kind_and_version = &codec::encode(Kind::Backup, &nothing)[..2];

    sched_fuzz::run("backup", &[], &[], |input| {
        let mut head = [kind_and_version, input].concat();
        head.extend_from_slice(&crc32c::crc32c(&head).to_le_bytes());
        let mut bytes = MAGIC.to_vec();
        for part in [head, manifest.encode()] {
            bytes.extend_from_slice(&u32::try_from(part.len()).unwrap().to_le_bytes());
            bytes.extend_from_slice(&part);
        }
        fs::write(&path, &bytes).unwrap();

        match futures::FutureExt::now_or_never(Backup::open(&path)).unwrap() {
            Ok(backup) => format!("read, keys {:?}", std::mem::discriminant(&backup.head.keys)),
            Err(error) => error.to_string(),
        }
    });
}
