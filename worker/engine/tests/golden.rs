//! Runs every script in `testscripts/` and compares its output with the expected one. `make golden`
//! rewrites the expected output: read the diff.
//!
//! Commands come first, their results below: one line for each command, with everything that the
//! engine wants done about it, and what it tells the leader. Run N of a script has the token N.
//!
//! ```text
//! worker slots=2            the worker: slots=N, journal, queue=Q, and what a restarted one finds:
//!                           started=1,2 ended=3 refused=4 recorded=5
//!                           follows=1 again, which is `once` or has lease=SECONDS
//! nodes a b                 these nodes may know the leader
//! connected                 the connection is there
//! welcome                   the leader answers Hello: recorded=1,2 kill=3, and with `silent`
//!                           acknowledges no heartbeats
//! redirect b | refused MS [new-journal]
//! run 1 2 [once] [lease=SECONDS] | recorded 1 | granted 1 | kill 1 [of=9]
//! written                   what was written is on disk
//! journal-failed | renewed
//! ended 1                   the attempt ended
//! detached 1                the leaving worker has let go of the attempt
//! farewell                  the last message of a worker that leaves
//! disconnected
//! silence                   heartbeats are no longer acknowledged
//! ack 3                     … except this one
//! wait 5                    this many seconds pass
//! leave 10                  the worker is to leave, with this timeout in seconds
//! status
//! ```

use std::fmt::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use sched_core::run::{RunResult, Verdict};
use sched_core::workers::session::JournalPosition;
use sched_core::{AttemptToken, RunId, TaskId, Timestamp};
use sched_engine::{
    AwaitedRecord, Engine, EngineCommand, Event, Identity, JournalInfo, Record, RecoveredState,
    StopCause, StopUrgency,
};
use sched_proto::convert::worker::attempt_to_wire;
use sched_proto::worker as pb;

#[test]
fn scripts_match_their_expected_output() {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("testscripts");
    let update = std::env::var_os("UPDATE_GOLDEN").is_some();
    let files = std::fs::read_dir(&folder).expect("testscripts");
    let mut files: Vec<PathBuf> = files.map(|entry| entry.expect("entry").path()).collect();
    files.sort();
    assert!(files.len() >= 30, "only {} scripts in {}", files.len(), folder.display());

    let mut wrong = Vec::new();
    for file in files {
        let text = std::fs::read_to_string(&file).expect("readable script");
        assert!(
            text.starts_with("# "),
            "{}: the first line must describe the script",
            file.display()
        );

        let (commands, expected) = text.split_once("---\n").unwrap_or((&text, ""));
        let actual = run(commands);
        if update {
            std::fs::write(&file, format!("{}\n---\n{actual}", commands.trim_end()))
                .expect("writable script");
        } else if actual != expected {
            wrong.push(format!("{}\nexpected:\n{expected}\nactual:\n{actual}", file.display()));
        }
    }

    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Runs a script and returns its output.
fn run(commands: &str) -> String {
    let mut out = String::new();
    let mut worker = None;
    for line in commands.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let words: Vec<&str> = line.split_whitespace().collect();
        let worker = worker.get_or_insert_with(|| Worker::new(&words));
        let done = match words[0] {
            "worker" => worker.execute_orders(),
            _ => worker.execute_command(&words),
        };
        let _ = writeln!(out, "[{}]", done.join(", "));
    }
    out
}

/// A worker whose surroundings are the script.
struct Worker {
    engine: Engine,
    now: Duration,
    /// Whether the script says when records are on disk. Otherwise they are at once, and are not
    /// shown.
    has_journal: bool,
    journal: JournalInfo,
    /// Written, not on disk.
    pending: Vec<AwaitedRecord>,
    acknowledges: bool,
}

fn seconds(word: &str) -> Duration {
    Duration::from_secs(word.parse().expect("seconds"))
}

fn token(number: &str) -> AttemptToken {
    let index = number.parse().expect("the number of a run");
    AttemptToken { index, position: 0 }
}

fn run_id(token: AttemptToken) -> RunId {
    let task = TaskId(7);
    let number = token.index;
    RunId::new(task, number)
}

fn result(verdict: Verdict) -> RunResult {
    RunResult::new(verdict, Timestamp::EPOCH, Timestamp::EPOCH)
}

/// Returns the values of an option `name=a,b`.
fn option<'a>(words: &[&'a str], name: &str) -> Vec<&'a str> {
    let values = words.iter().find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
    values.map_or_else(Vec::new, |values| values.split(',').collect())
}

/// Returns the runs of a command; `2..5` means all from 2 to 5.
fn tokens(words: &[&str]) -> Vec<AttemptToken> {
    let numbers = words.iter().filter(|word| word.starts_with(|c: char| c.is_ascii_digit()));
    let all = numbers.flat_map(|word| match word.split_once("..") {
        Some((from, to)) => (token(from).index..=token(to).index).collect(),
        None => vec![token(word).index],
    });
    all.map(|index| AttemptToken { index, position: 0 }).collect()
}

impl Worker {
    fn new(words: &[&str]) -> Self {
        assert_eq!(words[0], "worker", "a script begins with its worker");
        let has_journal = words.contains(&"journal");
        let identity = Identity {
            boot_id: String::new(),
            name: "w".to_owned(),
            node: None,
            slots: option(words, "slots").first().map_or(1, |slots| slots.parse().expect("slots")),
            labels: Default::default(),
            queues: option(words, "queue").into_iter().map(str::to_owned).collect(),
            prefetch: 0,
            pause_factor: 1.0,
            dedicated: false,
            temporary: false,
        };

        let named = |name: &str| option(words, name).into_iter().map(token);
        let started = named("started").map(|token| Record::Started { run: run_id(token), token });
        let ended = named("ended").map(|token| Record::Ended {
            run: run_id(token),
            token,
            result: Arc::new(result(Verdict::Success)),
        });
        let refused = named("refused").map(|token| Record::Refused {
            run: run_id(token),
            token,
            reason: "written earlier".to_owned(),
        });
        let recovered = RecoveredState {
            open: started.chain(ended).chain(refused).collect(),
            settled: named("recorded").collect(),
            forgotten: named("forgotten").next(),
            at: Timestamp::EPOCH,
            occurrences: Default::default(),
            history_mark: Vec::new(),
            followed: named("follows")
                .map(|token| (token, (!words.contains(&"once")).then(|| lease(words))))
                .collect(),
        };

        let position = JournalPosition { length: 0, head: [0; 16] };
        let journal =
            JournalInfo { id: 1, position: has_journal.then_some(position), openings: Vec::new() };
        let now = Duration::from_secs(1000);
        Self {
            engine: Engine::new(identity, journal.clone(), recovered, now),
            now,
            has_journal,
            journal,
            pending: Vec::new(),
            acknowledges: true,
        }
    }

    fn execute_command(&mut self, words: &[&str]) -> Vec<String> {
        let argument =
            |at: usize| *words.get(at).unwrap_or_else(|| panic!("{words:?} needs more arguments"));
        let attempts = || tokens(words).into_iter().map(wire_attempt);
        let named = |name: &str| option(words, name).into_iter().map(token).map(wire_attempt);
        let message = |message| Event::Message(Box::new(message));

        let event = match words[0] {
            "nodes" => Event::Nodes(words[1..].iter().map(|word| (*word).to_owned()).collect()),
            "connected" => Event::Connected,
            "disconnected" => Event::Disconnected("broken".to_owned()),
            "welcome" => {
                self.acknowledges = !words.contains(&"silent");
                message(pb::ToWorker {
                    welcome: Some(pb::Welcome {
                        lease_ms: 10_000,
                        heartbeat_ms: 2_000,
                        ..Default::default()
                    }),
                    recorded: named("recorded").collect(),
                    kills: named("kill").collect(),
                    ..Default::default()
                })
            }
            "redirect" => {
                let leader = words.get(1).copied().unwrap_or_default().to_owned();
                let redirect = Some(pb::Redirect { leader });
                message(pb::ToWorker { redirect, ..Default::default() })
            }
            "refused" => {
                let refused = Some(pb::Refused {
                    reason: "no".to_owned(),
                    retry_after_ms: argument(1).parse().expect("milliseconds"),
                    new_journal: words.contains(&"new-journal"),
                });
                message(pb::ToWorker { refused, ..Default::default() })
            }
            "run" => message(pb::ToWorker {
                runs: attempts().map(|attempt| run_message(attempt, words)).collect(),
                ..Default::default()
            }),
            "recorded" => {
                message(pb::ToWorker { recorded: attempts().collect(), ..Default::default() })
            }
            "granted" => {
                message(pb::ToWorker { granted: attempts().collect(), ..Default::default() })
            }
            "kill" => {
                let of = option(words, "of").first().map(|run| run_id(token(run)));
                let kills = tokens(words).into_iter();
                message(pb::ToWorker {
                    kills: kills
                        .map(|token| attempt_to_wire(of.unwrap_or(run_id(token)), token))
                        .collect(),
                    ..Default::default()
                })
            }
            "ack" => heartbeat_ack(argument(1).parse().expect("the number of a heartbeat")),
            "written" => Event::Written(std::mem::take(&mut self.pending), self.journal.clone()),
            "journal-failed" => Event::JournalFailed("disk".to_owned()),
            "renewed" => {
                self.journal.id += 1;
                Event::Renewed(self.journal.clone())
            }
            "ended" => {
                for token in tokens(words) {
                    let event = Event::Ended(token, result(Verdict::Success));
                    self.engine.handle(event, self.now);
                }
                Event::Tick
            }
            "detached" => Event::Detached(token(argument(1))),
            "farewell" => {
                let goodbye =
                    self.engine.final_shutdown_message().and_then(|message| message.goodbye);
                let kept = goodbye
                    .map(|goodbye| goodbye.kept.iter().map(attempt_label).collect::<Vec<_>>());
                return kept.iter().map(|kept| format!("farewell [{}]", kept.join(" "))).collect();
            }
            "leave" => Event::Leave(seconds(argument(1))),
            "silence" => {
                self.acknowledges = false;
                Event::Tick
            }
            "wait" => return self.wait(seconds(argument(1))),
            "status" => {
                let status = self.engine.status();
                let left = if self.engine.is_shutdown_complete() { "left" } else { "there" };
                return vec![format!(
                    "{left}, {} run, {} wait, {} not recorded",
                    status.running, status.waiting, status.unrecorded
                )];
            }
            other => panic!("unknown command {other}"),
        };

        self.engine.handle(event, self.now);
        self.execute_orders()
    }

    /// Lets time pass, from one deadline of the engine to the next.
    fn wait(&mut self, duration: Duration) -> Vec<String> {
        let begin = self.now;
        let end = self.now + duration;
        let mut done = Vec::new();
        while self.engine.wake_at() <= end && !self.engine.is_shutdown_complete() {
            self.now = self.engine.wake_at().max(self.now);
            self.engine.handle(Event::Tick, self.now);
            let after = (self.now - begin).as_secs_f64();
            let all = self.execute_orders().into_iter();
            done.extend(all.map(|what| format!("{after} s: {what}")));
        }
        self.now = end;
        done
    }

    /// Carries out the engine's orders as far as the script does not, and returns everything it
    /// wants.
    fn execute_orders(&mut self) -> Vec<String> {
        let mut done = Vec::new();
        loop {
            let orders = self.engine.take_commands();
            let mut written = Vec::new();
            for order in &orders {
                match order {
                    EngineCommand::Write(record) if self.has_journal => {
                        if let Some(position) = &mut self.journal.position {
                            position.length += 1;
                        }
                        self.pending.extend(record.awaited_record());
                        done.push(format_record(record));
                    }
                    EngineCommand::Write(record) => written.extend(record.awaited_record()),
                    EngineCommand::Opened if !self.has_journal => {}
                    order => done.push(format_order(order)),
                }
            }

            if !written.is_empty() {
                self.engine.handle(Event::Written(written, self.journal.clone()), self.now);
            } else if orders.is_empty() {
                break;
            }
        }

        while let Some(message) = self.engine.next_message(self.now) {
            done.extend(format_message(&message));
            if self.acknowledges
                && let Some(heartbeat) = message.heartbeat
            {
                self.engine.handle(heartbeat_ack(heartbeat.seq), self.now);
            }
        }
        done
    }
}

fn heartbeat_ack(seq: u64) -> Event {
    Event::Message(Box::new(pb::ToWorker {
        heartbeat_ack: Some(pb::HeartbeatAck { seq }),
        ..Default::default()
    }))
}

fn wire_attempt(token: AttemptToken) -> pb::Attempt {
    attempt_to_wire(run_id(token), token)
}

fn lease(words: &[&str]) -> Duration {
    seconds(option(words, "lease").first().unwrap_or(&"10"))
}

fn run_message(attempt: pb::Attempt, words: &[&str]) -> pb::Run {
    let delivery =
        if words.contains(&"once") { pb::Delivery::AtMostOnce } else { pb::Delivery::AtLeastOnce };
    pb::Run {
        attempt: Some(attempt),
        delivery: delivery.into(),
        lease_ms: lease(words).as_secs() * 1000,
        ..Default::default()
    }
}

fn format_record(record: &Record) -> String {
    match record {
        Record::Started { token, .. } => format!("write S{}", token.index),
        Record::Ended { token, result, .. } => match &result.verdict {
            Verdict::Lost { .. } => format!("write X{} lost", token.index),
            _ => format!("write X{}", token.index),
        },
        Record::Refused { token, .. } => format!("write R{}", token.index),
        Record::Recorded { token } => format!("write recorded {}", token.index),
        Record::Occurrence { task, .. } => format!("write occurrence of {task}"),
        Record::HistoryMark { .. } => "write mark".to_owned(),
        Record::Opening { .. } | Record::Opened { .. } => {
            unreachable!("written by the journal itself")
        }
    }
}

fn format_order(order: &EngineCommand) -> String {
    match order {
        EngineCommand::Dial(address) => format!("dial {address}"),
        EngineCommand::Hello(hello) => {
            let held: Vec<String> = hello.held.iter().map(attempt_label).collect();
            let draining = if hello.draining { " draining" } else { "" };
            let held =
                if held.len() > 10 { format!("{} attempts", held.len()) } else { held.join(" ") };
            format!("hello{draining} [{held}]")
        }
        EngineCommand::HangUp => "hang up".to_owned(),
        EngineCommand::Opened => "opened".to_owned(),
        EngineCommand::Release(run) => format!("release {run}"),
        EngineCommand::Renew => "renew the journal".to_owned(),
        EngineCommand::Start(token, _) => format!("start {}", token.index),
        EngineCommand::Stop(token, urgency, cause) => {
            let verb = if *urgency == StopUrgency::Kill { "kill" } else { "terminate" };
            let why = match cause {
                StopCause::ContactLost => "contact lost",
                StopCause::Leaving => "leaving",
                _ => "cancelled",
            };
            format!("{verb} {}: {why}", token.index)
        }
        EngineCommand::Write(_) => unreachable!("shown as a record"),
    }
}

fn attempt_label(attempt: &pb::Attempt) -> String {
    attempt.token.map_or_else(String::new, |token| token.index.to_string())
}

/// Shows what the leader is told, without heartbeats.
fn format_message(message: &pb::FromWorker) -> Vec<String> {
    let mut all: Vec<String> = message
        .grant_requests
        .iter()
        .map(|attempt| format!("ask for {}", attempt_label(attempt)))
        .collect();

    for completed in &message.completed {
        let number = completed.attempt.as_ref().map(attempt_label).unwrap_or_default();
        let verdict =
            completed.result.as_ref().map_or(pb::Verdict::Unspecified, pb::Result::verdict);
        all.push(format!(
            "report {number} {}",
            verdict.as_str_name().trim_start_matches("VERDICT_")
        ));
    }

    // A script can fill the whole table.
    let many = message.nacks.len() > 10;
    if many {
        all.push(format!("refuse {} attempts", message.nacks.len()));
    } else {
        for nack in &message.nacks {
            let number = nack.attempt.as_ref().map(attempt_label).unwrap_or_default();
            all.push(format!("refuse {number}: {}", nack.reason));
        }
    }

    all.extend(message.goodbye.as_ref().map(|_| "goodbye".to_owned()));
    all
}
