//! The file: what survives a crash, what is cut off, what is refused; and a worker that is killed
//! at each step.

use std::fs;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use sched_core::run::{RunResult, Verdict};
use sched_core::task::DeliveryGuarantee;
use sched_core::workers::session::JournalPosition;
use sched_core::{RunId, TaskId};
use sched_proto::worker as pb;
use tempfile::TempDir;

use super::*;
use crate::tests::{
    WorkerHarness, WorkerReport, inline_journal_options, message_with, nack, sample, succeeded,
    token,
};

fn run(number: u64) -> RunId {
    RunId::new(TaskId(7), number)
}

fn started_record(n: u64) -> Record {
    Record::Started { run: run(n), token: token(n) }
}

fn ended_record(n: u64, output: usize) -> Record {
    let result = RunResult {
        output_tail: vec![b'x'; output],
        ..RunResult::new(Verdict::Success, Timestamp::EPOCH, Timestamp::EPOCH)
    };
    Record::Ended { run: run(n), token: token(n), result: Arc::new(result) }
}

fn recorded_record(n: u64) -> Record {
    Record::Recorded { token: token(n) }
}

fn try_open(dir: &Path) -> Result<(Journal, RecoveredState), JournalError> {
    Journal::open(dir, inline_journal_options(), Timestamp::EPOCH)
}

fn open(dir: &TempDir) -> (Journal, RecoveredState) {
    try_open(dir.path()).unwrap()
}

fn path(dir: &TempDir) -> PathBuf {
    dir.path().join("journal")
}

fn end_position(journal: &Journal) -> JournalPosition {
    journal.state().position.unwrap()
}

fn write(journal: &mut Journal, records: impl IntoIterator<Item = Record>) {
    for record in records {
        journal.write(record);
    }
    while let Ok(event) = journal.events.try_recv() {
        journal.apply_event(&event);
    }
}

#[tokio::test]
async fn delayed_record_is_synced_with_next_write_or_at_its_deadline() {
    let dir = tempfile::tempdir().unwrap();
    let (mut journal, _) =
        Journal::open(dir.path(), JournalOptions::default(), Timestamp::EPOCH).unwrap();
    journal.write_within(started_record(1), Duration::from_secs(3600));
    journal.write(started_record(2));
    assert!(matches!(journal.next_event().await, Event::Written(marks, _) if marks.len() == 2));
    journal.write_within(ended_record(1, 0), Duration::from_secs(3600));
    journal.write_within(ended_record(2, 0), Duration::from_millis(1));
    assert!(matches!(journal.next_event().await, Event::Written(marks, _) if marks.len() == 2));
}

#[test]
fn records_survive_restart_and_hash_chain_continues() {
    let dir = tempfile::tempdir().unwrap();
    let (mut journal, recovered) = open(&dir);
    assert!(recovered.open.is_empty());
    let id = journal.state().id;
    let first = journal.state().openings.to_vec();
    assert_eq!(first.len(), 1);

    write(
        &mut journal,
        [
            started_record(1),
            started_record(2),
            ended_record(1, 10),
            started_record(3),
            recorded_record(3),
        ],
    );
    let position = end_position(&journal);
    assert_eq!(position.length, 6);
    drop(journal);

    let (mut journal, recovered) = open(&dir);
    assert_eq!(journal.state().id, id);
    assert_eq!(recovered.open, [ended_record(1, 10), started_record(2)]);
    assert_eq!(recovered.settled, [token(3)].into());
    assert_eq!(end_position(&journal).length, 7, "and the new opening");
    assert_eq!(journal.state().openings[..1], first, "it was not answered");

    journal.on_session_opened();
    write(&mut journal, []);
    assert_eq!(journal.state().openings.len(), 2, "the one that was answered, and the next");

    drop(journal);
    assert_eq!(open(&dir).0.state().openings.len(), 3);
}

#[test]
fn torn_tail_is_truncated_and_earlier_corruption_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let (mut journal, _) = open(&dir);
    write(&mut journal, [started_record(1)]);
    let before = fs::metadata(path(&dir)).unwrap().len() as usize;
    write(&mut journal, [started_record(2)]);
    drop(journal);
    let whole = fs::read(path(&dir)).unwrap();
    let position = read(&whole).unwrap().position.length;

    for end in before..whole.len() {
        let torn = read(&whole[..end]).unwrap();
        assert_eq!(
            (torn.end as usize, torn.position.length),
            (before, position - 1),
            "cut at {end}"
        );
        // A file system may have made room that it did not fill.
        let zeros = [&whole[..end], &vec![0; whole.len() - end][..]].concat();
        assert!(read(&zeros).is_ok_and(|read| read.end as usize == before), "zeros from {end}");
    }

    for at in 0..before {
        let mut bad = whole.clone();
        bad[at] ^= 0x40;
        let Err(JournalError::Damaged { offset, .. }) = read(&bad) else {
            panic!("byte {at} of {before} is not missed");
        };
        assert!(offset as usize <= at, "byte {at} is found at {offset}");
    }

    for at in before..whole.len() {
        let mut bad = whole.clone();
        bad[at] ^= 0x40;
        assert!(
            read(&bad).is_ok_and(|read| read.end as usize == before),
            "the last block, byte {at}"
        );
    }

    // A block that is gone from the middle breaks the chain.
    let mut block_starts = (1..whole.len()).filter(|&at| whole[at..].starts_with(b"SJN2"));
    let head = block_starts.next().unwrap();
    let second = block_starts.next().unwrap();
    let spliced = [&whole[..head], &whole[second..]].concat();
    assert!(matches!(read(&spliced), Err(JournalError::Damaged { .. })));
}

fn read(bytes: &[u8]) -> Result<record::Contents, JournalError> {
    record::read(Path::new("journal"), bytes)
}

#[test]
fn torn_journal_accepts_appends_and_corrupt_journal_error_has_advice() {
    let dir = tempfile::tempdir().unwrap();
    let (mut journal, _) = open(&dir);
    write(&mut journal, [started_record(1), started_record(2)]);
    drop(journal);

    let mut bytes = fs::read(path(&dir)).unwrap();
    let file = OpenOptions::new().write(true).open(path(&dir)).unwrap();
    file.set_len(bytes.len() as u64 - 3).unwrap();
    let (mut journal, recovered) = open(&dir);
    assert_eq!(recovered.open, [started_record(1)]);
    write(&mut journal, [started_record(3)]);
    drop(journal);
    assert_eq!(open(&dir).1.open, [started_record(1), started_record(3)]);

    bytes = fs::read(path(&dir)).unwrap();
    bytes[100] ^= 1;
    let file = OpenOptions::new().write(true).open(path(&dir)).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, &bytes, 0).unwrap();
    let error = try_open(dir.path()).err().unwrap().to_string();
    for word in ["damaged at byte", "move the file away", "joins as a new one"] {
        assert!(error.contains(word), "{error}");
    }
}

#[test]
fn rewrite_drops_recorded_attempts_and_keeps_hash_chain() {
    let dir = tempfile::tempdir().unwrap();
    let (mut journal, _) = open(&dir);
    let id = journal.state().id;
    write(&mut journal, [started_record(1), started_record(2), ended_record(2, 100)]);
    for n in 10..2000 {
        write(&mut journal, [started_record(n), ended_record(n, 16 * 1024), recorded_record(n)]);
    }
    let position = end_position(&journal);
    drop(journal);
    let size = fs::metadata(path(&dir)).unwrap().len();
    assert!(size < 10 * 1024 * 1024, "{size} bytes, of 32 MiB written");
    let (journal, recovered) = open(&dir);
    assert_eq!((journal.state().id, end_position(&journal).length), (id, position.length + 1));
    assert_eq!(recovered.open, [started_record(1), ended_record(2, 100)]);
    assert!(recovered.settled.contains(&token(1999)) && recovered.forgotten.is_none());
}

#[test]
fn copied_journal_is_replaced_by_a_new_one() {
    let dir = tempfile::tempdir().unwrap();
    let copy = tempfile::tempdir().unwrap();
    let (mut journal, _) = open(&dir);
    write(&mut journal, [started_record(1)]);
    fs::copy(path(&dir), path(&copy)).unwrap();
    let (other, recovered) = open(&copy);
    assert_ne!(other.state().id, journal.state().id);
    assert!(recovered.open.is_empty(), "it may claim nothing");
    assert!(copy.path().join("journal.refused").exists(), "and is kept for whoever looks into it");
}

#[test]
fn two_workers_cannot_have_one_journal() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open(&dir);
    let second = std::thread::spawn({
        let dir = dir.path().to_owned();
        move || try_open(&dir).map(|_| ())
    });
    assert!(!second.is_finished(), "the first one still has it");
    drop(journal);
    second.join().unwrap().unwrap();
    let _held = open(&dir);
    let error = try_open(dir.path()).err().unwrap();
    assert!(
        matches!(error, JournalError::InUse { .. })
            && error.to_string().contains("in use by another process")
    );
}

#[test]
fn journal_stops_writing_after_first_sync_error() {
    let dir = tempfile::tempdir().unwrap();
    let broken = Arc::new(AtomicBool::new(false));
    let syncs = Arc::new(AtomicUsize::new(0));
    let sync = {
        let broken = broken.clone();
        let syncs = syncs.clone();
        move |file: &File| {
            syncs.fetch_add(1, Ordering::Relaxed);
            if broken.load(Ordering::Relaxed) {
                return Err(io::Error::other("no space left on device"));
            }
            file.sync_data()
        }
    };

    let options = JournalOptions { sync: Arc::new(sync), inline: true };
    let (mut journal, _) = Journal::open(dir.path(), options, Timestamp::EPOCH).unwrap();
    write(&mut journal, [started_record(1)]);
    let position = end_position(&journal);
    let before = syncs.load(Ordering::Relaxed);

    broken.store(true, Ordering::Relaxed);
    write(&mut journal, [started_record(2)]);
    assert_eq!(journal.failure(), Some("no space left on device"));

    broken.store(false, Ordering::Relaxed);
    write(&mut journal, [started_record(3)]);
    assert_eq!(syncs.load(Ordering::Relaxed), before + 1, "not one more");
    assert_eq!(end_position(&journal), position);
}

#[tokio::test]
async fn runs_that_start_together_share_a_sync() {
    let dir = tempfile::tempdir().unwrap();
    let gate = Arc::new(parking_lot::Mutex::new(()));
    let syncs = Arc::new(AtomicUsize::new(0));
    let sync = {
        let gate = gate.clone();
        let syncs = syncs.clone();
        move |file: &File| {
            syncs.fetch_add(1, Ordering::Relaxed);
            drop(gate.lock());
            file.sync_data()
        }
    };

    let options = JournalOptions { sync: Arc::new(sync), inline: false };
    let (mut journal, _) = Journal::open(dir.path(), options, Timestamp::EPOCH).unwrap();
    let before = syncs.load(Ordering::Relaxed);

    let closed = gate.lock();
    for n in 1..=1000 {
        journal.write(started_record(n));
    }
    drop(closed);

    let mut durable = 0;
    while durable < 1000 {
        match journal.next_event().await {
            Event::Written(marks, _) => durable += marks.len(),
            other => panic!("{other:?}"),
        }
    }
    assert!(
        syncs.load(Ordering::Relaxed) <= before + 2,
        "one for what was there first, one for all others"
    );

    drop(journal);
    assert_eq!(open(&dir).1.open.len(), 1000);
}

/// A journal whose sync fails from the moment it is told to.
fn options_with_failing_sync() -> (JournalOptions, Arc<AtomicBool>) {
    let broken = Arc::new(AtomicBool::new(false));
    let fails = broken.clone();
    let sync = move |file: &File| {
        if fails.load(Ordering::Relaxed) {
            Err(io::Error::other("input/output error"))
        } else {
            file.sync_data()
        }
    };
    let options = JournalOptions { sync: Arc::new(sync), inline: true };
    (options, broken)
}

#[tokio::test(start_paused = true)]
async fn worker_refuses_new_runs_after_journal_failure() {
    let (options, broken) = options_with_failing_sync();
    let mut play = WorkerHarness::in_folder(4, tempfile::tempdir().unwrap(), options);
    let mut stream = play.accept_and_welcome().await;
    play.start_run(&stream, &sample(1, Duration::from_secs(2))).await;

    broken.store(true, Ordering::Relaxed);
    stream.send_run(&sample(2, Duration::from_secs(1))).await;
    assert_eq!(
        stream.next_report().await,
        nack(2, "the worker cannot write its journal"),
        "its start is not on disk"
    );
    let status = play.wait_for_status(|s| s.journal_failure.is_some()).await;
    assert_eq!((status.started, status.engine.running), (1, 1));

    broken.store(false, Ordering::Relaxed);
    stream.send_run(&sample(3, Duration::from_secs(1))).await;
    assert_eq!(
        stream.next_report().await,
        nack(3, "the worker cannot write its journal"),
        "for good"
    );
    assert_eq!(stream.next_report().await, succeeded(1), "what ran is still told");

    drop(stream);
    assert!(play.next_stream().await.hello.draining);
}

/// The process is killed between `S` and the start, while it runs, after its end and before `X`,
/// after `X` and before the report: the worker that follows never starts the attempt again, and
/// says as much as the journal does.
#[tokio::test(start_paused = true)]
async fn a_worker_killed_at_any_step_starts_nothing_twice() {
    let ends = |n, verdict| vec![WorkerReport::Completed(n, verdict)];
    for delivery in [DeliveryGuarantee::AtLeastOnce, DeliveryGuarantee::AtMostOnce] {
        // Between S and the start (or the grant): the record is there, and nothing else of it.
        let dir = tempfile::tempdir().unwrap();
        let (mut journal, _) = open(&dir);
        write(&mut journal, [started_record(1)]);
        drop(journal);

        let mut play = WorkerHarness::in_folder(4, dir, inline_journal_options());
        let mut stream = play.next_stream().await;
        assert_eq!(stream.hello.held.len(), 1);
        let mut assignment = sample(1, Duration::from_secs(1));
        assignment.delivery = delivery;
        stream.welcome(pb::ToWorker::default()).await;
        stream.send_run(&assignment).await;
        assert_eq!(stream.next_reports().await.unwrap(), ends(1, pb::Verdict::Lost));
        assert_eq!(play.wait_for_status(|_| true).await.started, 0);

        // While it runs.
        let (play, mut stream) = WorkerHarness::connect(4).await;
        assignment = sample(1, Duration::from_secs(1000));
        assignment.delivery = delivery;
        stream.send_run(&assignment).await;
        if delivery == DeliveryGuarantee::AtMostOnce {
            assert_eq!(stream.next_report().await, WorkerReport::WantsGrant(1));
            stream.grant(1).await;
        }
        play.wait_for_status(|s| s.engine.running == 1).await;

        let journal = (stream.hello.journal_high, stream.hello.journal_low);
        let dir = play.crash().await;
        let mut play = WorkerHarness::in_folder(4, dir, inline_journal_options());
        let mut stream = play.next_stream().await;
        assert_eq!(
            (stream.hello.journal_high, stream.hello.journal_low),
            journal,
            "the same worker"
        );
        stream.welcome(pb::ToWorker::default()).await;
        stream.send_run(&assignment).await;
        assert_eq!(stream.next_reports().await.unwrap(), ends(1, pb::Verdict::Lost));
        assert_eq!(play.wait_for_status(|_| true).await.started, 0);
    }

    // After its end and before X is on disk.
    let (options, broken) = options_with_failing_sync();
    let mut play = WorkerHarness::in_folder(4, tempfile::tempdir().unwrap(), options);
    let stream = play.accept_and_welcome().await;
    play.start_run(&stream, &sample(1, Duration::from_secs(1))).await;
    broken.store(true, Ordering::Relaxed);
    play.wait_for_status(|s| s.engine.running == 0).await;
    let dir = play.crash().await;

    // The block reached the file, and was never synced: a loss of power takes it.
    let bytes = fs::read(path(&dir)).unwrap();
    let file = OpenOptions::new().write(true).open(path(&dir)).unwrap();
    file.set_len(bytes.len() as u64 - 1).unwrap();
    let mut play = WorkerHarness::in_folder(4, dir, inline_journal_options());
    let mut stream = play.accept_and_welcome().await;
    assert_eq!(stream.next_reports().await.unwrap(), ends(1, pb::Verdict::Lost));

    // After X and before the report, or before its record arrives.
    let (play, stream) = WorkerHarness::connect(4).await;
    stream.send_run(&sample(1, Duration::from_secs(1))).await;
    play.wait_for_status(|s| s.engine.unrecorded == 1).await;

    let dir = play.crash().await;
    let mut play = WorkerHarness::in_folder(4, dir, inline_journal_options());
    let mut stream = play.accept_and_welcome().await;
    assert_eq!(stream.held(), [1]);
    assert_eq!(stream.next_reports().await.unwrap(), ends(1, pb::Verdict::Success));

    stream.send_recorded(1).await;
    play.wait_for_status(|s| s.engine.unrecorded == 0).await;
    let dir = play.crash().await;
    let mut play = WorkerHarness::in_folder(4, dir, inline_journal_options());
    let mut stream = play.next_stream().await;
    assert!(stream.hello.held.is_empty(), "recorded and forgotten");
    stream.welcome(pb::ToWorker::default()).await;
    stream.send_runs(&[sample(1, Duration::from_secs(1)), sample(2, Duration::from_secs(1))]).await;
    assert_eq!(stream.next_report().await, succeeded(2), "the first is not new");
    assert_eq!(play.wait_for_status(|_| true).await.started, 1);
}

#[tokio::test(start_paused = true)]
async fn worker_with_refused_journal_kills_attempts_and_rejoins_as_new() {
    let (mut play, stream) = WorkerHarness::connect(4).await;
    let old = (stream.hello.journal_high, stream.hello.journal_low);
    play.start_run(&stream, &sample(1, Duration::from_secs(1000))).await;
    drop(stream);

    let stream = play.next_stream().await;
    let refused = Some(pb::Refused {
        reason: "the journal went backwards".to_owned(),
        retry_after_ms: 1,
        new_journal: true,
    });
    stream.send(message_with(|m| m.refused = refused)).await;

    let mut stream = play.next_stream().await;
    assert_ne!((stream.hello.journal_high, stream.hello.journal_low), old);
    assert!(stream.hello.held.is_empty(), "it claims nothing");
    assert_eq!(play.wait_for_status(|s| s.engine.running == 0).await.engine.unrecorded, 0);
    stream.welcome(pb::ToWorker::default()).await;
    stream.send_run(&sample(2, Duration::from_secs(1))).await;
    assert_eq!(stream.next_report().await, succeeded(2));
}

/// Whatever stands in the file is read, cut off as torn, or refused.
///
/// An input is pieces of a length of two bytes and a body, each put into a block whose checksum is
/// right, which chance would hardly ever hit; what is left of it follows as it is.
// Tier: ci.
#[test]
fn fuzz_journal() {
    use super::record::{Block, FileHeader};
    use super::state::JournalState;

    let body = |block: &Block| {
        let bytes = block.encode();
        let body = &bytes[14..bytes.len() - 4];
        let length = u16::try_from(body.len()).unwrap();
        [&length.to_le_bytes()[..], body].concat()
    };
    let head = |length, carried| {
        Block::Head(FileHeader {
            journal: 7,
            inode: 8,
            length,
            head: [0; 16],
            forgotten: Some(token(1)),
            carried,
        })
    };
    let records = |length| Block::Records {
        length,
        head: [0; 16],
        records: vec![
            started_record(3),
            ended_record(3, 2),
            Record::Refused { run: run(4), token: token(4), reason: "full".to_owned() },
            recorded_record(3),
            Record::Opening { number: 5 },
            Record::Opened { number: 5 },
        ],
    };

    let carried = Block::Carried(vec![started_record(2)]);
    let block = carried.encode();
    let kind_and_version = &block[12..14];
    let seeds = [
        [body(&head(3, 1)), body(&carried), body(&records(3))].concat(),
        [body(&head(3, 0)), body(&records(3))].concat(),
        // A chain that is as long as can be counted.
        [body(&head(u64::MAX, 0)), body(&records(u64::MAX))].concat(),
        body(&head(3, 0)),
    ];

    sched_fuzz::run("journal", &seeds, &["SJN2"], |mut input| {
        let mut file = Vec::new();
        while let Some((length, rest)) = input.split_first_chunk::<2>() {
            let length = usize::from(u16::from_le_bytes(*length));
            let Some((body, rest)) = rest.split_at_checked(length) else {
                break;
            };
            let mut envelope = [kind_and_version, body].concat();
            envelope.extend_from_slice(&crc32c::crc32c(&envelope).to_le_bytes());
            let length = u32::try_from(envelope.len()).unwrap();
            file.extend_from_slice(b"SJN2");
            file.extend_from_slice(&length.to_le_bytes());
            file.extend_from_slice(&(!length).to_le_bytes());
            file.extend_from_slice(&envelope);
            input = rest;
        }
        file.extend_from_slice(input);

        match record::read(Path::new("journal"), &file) {
            Ok(contents) => {
                let mut book = JournalState::default();
                for record in contents.carried.iter().chain(&contents.records) {
                    book.apply(record);
                }
                assert!(contents.end <= file.len() as u64);
                format!(
                    "{} records, torn: {}",
                    contents.records.len(),
                    contents.end < file.len() as u64
                )
            }
            Err(error) => error.to_string(),
        }
    });
}
