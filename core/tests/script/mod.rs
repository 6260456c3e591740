//! Golden scripts: commands first, their results below the line.
//!
//! A script runs `apply_entry` on tables in memory and checks all invariants after every line.

mod access;
mod jobs;
mod needs;
mod problems;
mod recent;
mod show;
mod steps;
mod words;

use std::collections::BTreeMap;
use std::fmt::Write;

use sched_core::access::AuditLine;
use sched_core::apply::{LogPosition, apply_entry};
use sched_core::calendar::SourceStatus;
use sched_core::command::AssignItem;
use sched_core::config::{Config, setting_keys};
use sched_core::history::ledger::LedgerLine;
use sched_core::history::lineage::{Epoch, Lineage, Witness};
use sched_core::run::reason::RunReason;
use sched_core::run::{LostRunOutcome, Run, RunResult, Verdict};
use sched_core::tables::codec::{Kind, decode, encode};
use sched_core::tables::{
    Change, Key, MemTables, ReadyPosition, SchedulerMetadata, StagedView, Table, View, decode_run,
    keys, read_record,
};
use sched_core::task::{Task, TaskStatus};
use sched_core::workers::session::Session;
use sched_core::{
    AttemptToken, Command, CommandWithOrigin, Entry, Reply, RequestKey, RunId, SessionId, TaskId,
    Timestamp,
};
use serde::de::DeserializeOwned;
use show::{show_effect, show_next, show_reply, show_state};
use words::*;

pub(crate) struct ScriptRunner {
    /// All entries so far, as far as they are text.
    log: String,
    tables: MemTables,
    index: u64,
    term: u64,
    now: Timestamp,
    sessions: BTreeMap<String, SessionId>,
    releaser: needs::Releaser,
    /// Outcomes of the last entry.
    outcomes: Vec<sched_core::command::Outcome>,
}

#[allow(dead_code, reason = "only the generator of tests/properties looks behind the output")]
impl ScriptRunner {
    pub(crate) fn tables(&self) -> &MemTables {
        &self.tables
    }

    pub(crate) fn take_outcomes(&mut self) -> Vec<sched_core::command::Outcome> {
        std::mem::take(&mut self.outcomes)
    }

    pub(crate) fn planned_releases(&self) -> Vec<RunId> {
        self.releaser.planned.iter().map(|(run, _)| *run).collect()
    }

    /// Parses the words that follow `submit`.
    pub(crate) fn parse_spec(words: &str) -> sched_core::task::TaskSpec {
        let line = Line::parse(words);
        spec(&line, line.verb)
    }
}

/// A line has the form `verb plain… key=value…`.
impl ScriptRunner {
    pub(crate) fn new() -> Self {
        let now = Timestamp::from_millis(1000);
        Self {
            log: String::new(),
            tables: MemTables::new(),
            index: 0,
            term: 1,
            now,
            sessions: BTreeMap::new(),
            releaser: needs::Releaser::default(),
            outcomes: Vec::new(),
        }
    }

    /// Runs a script and returns its output.
    pub(crate) fn run(&mut self, script: &str) -> String {
        let mut out = String::new();
        let mut batch: Vec<CommandWithOrigin> = Vec::new();
        let mut workers: Vec<Option<String>> = Vec::new();
        let mut stale_term = false;
        for text in script.lines().map(str::trim).filter(|l| !l.is_empty() && !l.starts_with('#')) {
            let (text, joined) = match text.strip_suffix('&') {
                Some(text) => (text, true),
                None => (text, false),
            };
            let line = Line::parse(text);
            match line.verb {
                "at" => self.now = parse_timestamp(line.plain[0]),
                "unconfirmed-time" => self.now = Timestamp::MIN,
                "payload" => self.show_payload(&mut out, line.plain[0]),
                "term" => self.term = line.plain[0].parse().expect("term"),
                "old-leader" => stale_term = true,
                "show" => self.show(&mut out),
                "queues" => self.show_queues(&mut out),
                "sweeps" => self.show_sweeps(&mut out, line.plain[0]),
                "steps" => steps::show(
                    &self.tables,
                    &mut out,
                    &self.read(&Key::Run(run_id(line.plain[0]))).expect("run exists"),
                ),
                "ready" => self.show_ready_list(&mut out),
                "run-key" => self.show_key(&mut out, line.plain[0]),
                "inputs" => self.show_inputs(&mut out, line.plain[0]),
                "settings" => self.show_settings(&mut out),
                "sources" => self.show_sources(&mut out),
                "ledger" => self.show_ledger(&mut out, line.plain[0]),
                "revisions" => self.show_revisions(&mut out, line.plain[0]),
                "explain" => self.explain(&mut out, line.plain[0]),
                "access" => access::show(&self.tables, &mut out),
                "audit" => access::show_audit(&self.tables, &mut out),
                "problems" => problems::show(&self.tables, &mut out),
                "lists" => recent::show(&self.tables, &mut out),
                "outcomes" => recent::show_outcomes(&self.tables, &mut out, line.plain[0]),
                "minutes" => recent::show_minutes(&self.tables, &mut out),
                "selected" => self.show_selected_workers(&mut out, line.plain[0]),
                "release" | "plan-release" | "new-releaser" | "needs" | "work" => {
                    self.run_needs_verb(&mut out, &line)
                }
                "group-keys" => jobs::show_group_keys(&self.tables, &mut out),
                "serve" => self.serve_calls(&mut out, &line),
                "come-and-go" => self.open_and_close_sessions(&line),
                _ => {
                    workers.push((line.verb == "open").then(|| line.plain[0].to_owned()));
                    batch.push(self.item(&line));
                    if !joined {
                        let proposer = if stale_term { self.term - 1 } else { self.term };
                        self.apply(
                            &mut out,
                            proposer,
                            std::mem::take(&mut batch),
                            std::mem::take(&mut workers),
                        );
                        stale_term = false;
                    }
                }
            }
        }
        out
    }

    /// Lets many workers with journals come and go under a token, without output:
    /// `come-and-go PREFIX count=N as=TOKEN`.
    fn open_and_close_sessions(&mut self, line: &Line<'_>) {
        let prefix = line.plain[0];
        let token = line.number("as").expect("as=");
        let numbers = 0..line.number("count").expect("count=");
        // One entry for each verb, because the invariants are checked after each entry.
        for verb in ["open", "close"] {
            let command = |number| format!("{verb} {prefix}{number:04} at_record=1 as={token}");
            let out = self.run(&numbers.clone().map(command).collect::<Vec<_>>().join(" &\n"));
            assert!(!out.contains("refused"), "{out}");
        }
    }

    fn show_payload(&self, out: &mut String, id: &str) {
        let task: Task = self.read(&Key::Task(TaskId(id.parse().expect("task id")))).expect("task");
        let _ = writeln!(out, "  payload {}", String::from_utf8_lossy(&task.spec.action.bytes));
    }

    /// Shows the idempotency key of a run that is not a child.
    fn show_key(&self, out: &mut String, id: &str) {
        let run: Run = self.read(&Key::Run(run_id(id))).expect("run exists");
        let _ = writeln!(out, "  key {}", run.derived_key(None).as_deref().unwrap_or(id));
    }

    /// Shows what the executor of a run gets.
    fn show_inputs(&self, out: &mut String, run: &str) {
        let run: Run = self.read(&Key::Run(run_id(run))).expect("run exists");
        let text = |(task, result): &(String, Vec<u8>)| {
            format!("{task}={}", String::from_utf8_lossy(result))
        };
        let inputs: Vec<String> = run.inputs.iter().map(text).collect();
        let follows = run.upstream_run().map_or("-".to_owned(), |run| run.to_string());
        let time = run.occurrence_time().as_millis();
        let params = &run.params;
        let _ =
            writeln!(out, "  follows={follows} time={time} params={params:?} inputs={inputs:?}");
    }

    /// Shows the workers that would get a child of a run.
    fn show_selected_workers(&self, out: &mut String, run: &str) {
        let parent: Run = self.read(&Key::Run(run_id(run))).expect("run exists");
        let names =
            sched_core::workers::fleet::select_workers(&self.tables, &parent).expect("readable");
        let _ = writeln!(out, "  {} workers, the first is {:?}", names.len(), names.first());
    }

    fn apply(
        &mut self,
        out: &mut String,
        proposer: u64,
        items: Vec<CommandWithOrigin>,
        workers: Vec<Option<String>>,
    ) {
        self.index += 1;
        let entry = Entry { term: proposer, epoch: 0, now: self.now, items };
        let mut staged = StagedView::new(&self.tables);
        let position = LogPosition { index: self.index, term: self.term };
        let outcomes =
            apply_entry(&mut staged, position, &entry).expect("tables in memory have no faults");
        let changes = staged.into_changes();
        self.log += &String::from_utf8_lossy(&encode(Kind::Entry, &entry));
        for change in &changes {
            if let Change::Put { value, .. } = change {
                assert_no_sentence_composed(value, &self.log);
            }
        }
        self.tables.write(changes);
        for (outcome, worker) in outcomes.iter().zip(workers) {
            self.releaser.note_effects(&outcome.effects);
            if let (Some(worker), Ok(Reply::Session { id, .. })) = (worker, &outcome.reply) {
                self.sessions.insert(worker, *id);
            }
            let reply = match &outcome.reply {
                Ok(reply) => format!("ok {}", show_reply(reply)),
                Err(reject) => format!("refused: {reject}"),
            };
            let mut effects: Vec<String> = outcome.effects.iter().filter_map(show_effect).collect();
            if effects.len() > 1000 {
                effects.dedup();
            }
            let _ = writeln!(out, "{reply} [{}]", effects.join(", "));
        }
        self.outcomes = outcomes;
        let mut findings = sched_core::check::check(&self.tables).expect("readable");
        findings.extend(sched_core::check::check_audit(&self.tables).expect("readable"));
        assert!(findings.is_empty(), "after {entry:?}:\n{findings:#?}");
    }

    fn read<T: DeserializeOwned>(&self, key: &Key<'_>) -> Option<T> {
        read_record(&self.tables, key).expect("readable")
    }

    fn session(&self, worker: &str) -> SessionId {
        *self.sessions.get(worker).unwrap_or_else(|| panic!("worker {worker} has no session"))
    }

    /// Returns the session of a worker, and the opening in the line or else the latest one.
    fn session_and_open_token(&self, line: &Line<'_>, worker: &str) -> (SessionId, AttemptToken) {
        let session = self.session(worker);
        if let Some(word) = line.options.get("bound") {
            return (session, token(word));
        }
        let record: Option<Session> = self.read(&Key::Session(session));
        (session, record.map_or(session.0, |session| session.opened_at_position))
    }

    /// Returns the token in the line, or the run's current one.
    fn attempt_token(&self, line: &Line<'_>, run: RunId) -> AttemptToken {
        if let Some(word) = line.options.get("token") {
            return token(word);
        }
        let record: Run = self.read(&Key::Run(run)).expect("run exists");
        let (token, _) =
            record.state.current_attempt_and_session().expect("run has a holder; name the token");
        token
    }

    /// Returns the reporting session: of the worker in the line, else of the run's holder, else of
    /// the last worker of the attempt.
    fn reporting_session(&self, line: &Line<'_>, run: RunId) -> SessionId {
        if let Some(worker) = line.options.get("from") {
            return self.session(worker);
        }
        let Some(record) = self.read::<Run>(&Key::Run(run)) else {
            return *self.sessions.values().next().expect("some worker has a session");
        };
        let named = line.options.get("token").map(|word| token(word));
        let attempt =
            record.attempts.iter().rev().find(|a| named.is_none_or(|named| a.token == named));
        match (record.state.current_attempt_and_session(), attempt) {
            (Some((token, session)), _) if named.is_none_or(|named| named == token) => session,
            (_, Some(attempt)) => self.session(&attempt.worker),
            _ => panic!("no worker had that attempt; name the reporting worker with from="),
        }
    }

    fn item(&self, line: &Line<'_>) -> CommandWithOrigin {
        let request = line.options.get("req").map(|key| match key.split_once('/') {
            Some((expires, nonce)) => RequestKey::Client {
                expires_at: parse_timestamp(expires),
                nonce: nonce.parse().expect("nonce"),
            },
            None => RequestKey::Caller {
                namespace: line.options.get("namespace").copied().unwrap_or("default").into(),
                key: (*key).into(),
            },
        });
        let command = match access::parse_access_change(line) {
            Some(change) => Command::Access(Box::new(change)),
            None => self.command(line),
        };
        CommandWithOrigin {
            request,
            content: line.number("content").unwrap_or(0),
            principal: access::principal(line, &command),
            address: None,
            trace: None,
            command,
        }
    }

    fn command(&self, line: &Line<'_>) -> Command {
        let word = |i: usize| {
            *line.plain.get(i).unwrap_or_else(|| panic!("{} needs more arguments", line.verb))
        };
        let nth_task = || task_ref(word(0));
        let generation = line.number("gen").unwrap_or(1);
        match line.verb {
            "submit" => submit(line, word(0)),
            "dequeue" => Command::Dequeue { task: nth_task(), kill: line.has("kill") },
            "move" => Command::Move {
                task: nth_task(),
                generation,
                schedule: schedule(line),
                next: parse_next_run(line.options.get("next")),
                due: due_occurrences(line),
            },
            "update" => update(line, word(0), generation),
            "review" => problems::plan_review(&self.tables, self.now),
            "dismiss" => Command::DismissProblem(
                sched_core::alerts::problem::ProblemId::parse("default", word(0)).expect("an id"),
            ),
            "retry-queue" | "dismiss-queue" => Command::SettleQueue {
                namespace: "default".into(),
                queue: word(0).into(),
                retry: line.verb == "retry-queue",
                until: line.timestamp("until").unwrap_or(self.now),
            },
            "configure" => configure(line),
            "delete-history" => Command::DeleteHistory {
                task: nth_task(),
                runs: line.plain[1..].iter().map(|word| word.parse().expect("number")).collect(),
                lines_before: line.timestamp("lines_before"),
            },
            "run" => Command::Trigger {
                task: nth_task(),
                params: Vec::from_iter(
                    line.options.get("param").map(|value| ("P".into(), (*value).into())),
                ),
            },
            "retry" => Command::Retry {
                run: run_id(word(0)),
                from: line.plain.get(1).map(|name| (*name).into()),
            },
            "step" => {
                let run = run_id(word(0));
                let action = steps::parse_action(line);
                Command::Step {
                    run,
                    token: self.attempt_token(line, run),
                    name: word(1).into(),
                    action,
                }
            }
            "answer" => Command::Answer {
                run: run_id(word(0)),
                name: word(1).into(),
                value: word(2).into(),
            },
            "answer-call" => Command::AnswerCall {
                task: nth_task(),
                key: word(1).into(),
                name: word(2).into(),
                value: word(3).into(),
            },
            "end-sleep" => Command::EndSleep { run: run_id(word(0)), name: word(1).into() },
            "cancel" => Command::Cancel { run: run_id(word(0)) },
            "cancel-pending" => Command::CancelPending { run: run_id(word(0)) },
            "delete-call" => Command::DeleteCall { run: run_id(word(0)) },
            "cancel-all" => {
                Command::CancelAll { task: nth_task(), only_backfills: line.has("backfills") }
            }
            "pause" => Command::Pause {
                task: nth_task(),
                until: line.timestamp("until"),
                note: "note".into(),
            },
            "resume" => Command::Resume {
                task: nth_task(),
                generation,
                next: parse_next_run(line.options.get("next")),
                paused: line.options.get("paused").map(|range| paused_range(range)),
            },
            "backfill" => Command::Backfill {
                task: nth_task(),
                generation,
                times: times(line, "times"),
                at_once: line.has("at-once"),
                repeat: line.has("repeat"),
            },
            "clear-spool" => Command::ClearSpool { upto: line.number("upto").unwrap_or(u64::MAX) },
            "shutdown" => Command::Shutdown { message: "maintenance".into() },
            "restored" => Command::Restored { message: "restored".into(), at: self.now },
            "remembered" => {
                // A worker remembers an epoch of this number, which lasted until now.
                let number = line.number("epoch").expect("epoch");
                let epoch =
                    Epoch { number, id: 0, first_at: None, last_index: 1, last_at: self.now };
                Command::Remembered {
                    witness: Witness::Worker("w".into()),
                    lineage: Lineage(vec![epoch]),
                }
            }
            "start" => Command::Start,
            "beat" => Command::Beat,
            "drain" => Command::Drain {
                items: line.plain.iter().map(|word| drain_item(word, generation)).collect(),
            },
            "fire" => Command::Fire {
                leader_since: Timestamp::from_millis(
                    line.number("leader_since").unwrap_or(0) as i64
                ),
                items: vec![fire_item(line, word(0), generation)],
            },
            "due" => Command::Due { runs: line.plain.iter().map(|word| run_id(word)).collect() },
            "assign" => Command::Assign {
                items: line.plain.iter().map(|word| self.assign_item(word)).collect(),
            },
            "assign-submitted" => {
                Command::AssignSubmitted { session: self.session(word(0)), grant: false }
            }
            "grant" => {
                let run = run_id(word(0));
                Command::Grant {
                    run,
                    token: self.attempt_token(line, run),
                    session: self.session(word(1)),
                    position: position(line),
                }
            }
            "complete" => {
                let run = run_id(word(0));
                let token = self.attempt_token(line, run);
                Command::Complete {
                    run,
                    token,
                    session: self.reporting_session(line, run),
                    position: position(line),
                    result: Box::new(self.result(line, word(1))),
                }
            }
            "nack" => {
                let run = run_id(word(0));
                Command::Nack {
                    run,
                    token: self.attempt_token(line, run),
                    session: self.reporting_session(line, run),
                    reason: "no room".into(),
                }
            }
            "not-started" => {
                let run = run_id(word(0));
                Command::NotStarted {
                    run,
                    token: self.attempt_token(line, run),
                    session: self.reporting_session(line, run),
                    position: position(line),
                    reason: "contact was lost before the start".into(),
                }
            }
            "resolve" => Command::Resolve {
                run: run_id(word(0)),
                resolution: match word(1) {
                    "failed" => LostRunOutcome::Failed,
                    "finished" => LostRunOutcome::Finished,
                    "retry" => LostRunOutcome::Retry,
                    other => panic!("unknown resolution {other}"),
                },
            },
            "zone-data" => Command::SetZoneData { version: word(0).to_owned() },
            "reset-clock" => Command::ResetClock { to: parse_timestamp(word(0)) },
            "open" => Command::SessionOpen {
                worker: word(0).into(),
                journal: line
                    .number("journal")
                    .map_or_else(|| default_journal_id(word(0)), u128::from),
                node: None,
                slots: 4,
                labels: jobs::worker_labels(line),
                held: line.plain[1..]
                    .iter()
                    .map(|held| held.split_once('@').expect("RUN@TOKEN"))
                    .map(|(run, held)| (run_id(run), token(held)))
                    .collect(),
                queues: line.list("queues").map(str::to_owned).collect(),
                position: position(line),
                openings: parse_openings(line),
                dedicated: line.options.contains_key("dedicated"),
                temporary: line.options.contains_key("temporary"),
            },
            "expire" => {
                let (session, opened_at_position) = self.session_and_open_token(line, word(0));
                let silent_ms = line.number("silent").unwrap_or(11_000);
                Command::SessionExpire { session, opened_at_position, silent_ms }
            }
            "abandon" => {
                Command::SessionAbandon { session: self.session_and_open_token(line, word(0)).0 }
            }
            "searched-again" => Command::SearchedAgain {
                task: TaskId(word(0).parse().expect("task id")),
                generation,
                next: parse_next_run(line.options.get("next")),
            },
            "set-calendar" => Command::SetCalendar {
                namespace: line.options.get("namespace").copied().unwrap_or("default").into(),
                name: word(0).into(),
                calendar: Box::new(calendar(line)),
                generation: line.number("gen"),
            },
            "delete-calendar" => Command::DeleteCalendar {
                namespace: line.options.get("namespace").copied().unwrap_or("default").into(),
                name: word(0).into(),
                generation: line.number("gen"),
            },
            "source-read" => Command::SourceRead {
                namespace: "default".into(),
                name: word(0).into(),
                generation,
                problem: line.options.get("problem").map(|problem| (*problem).to_owned()),
            },
            "drain-worker" => Command::DrainWorker { worker: word(0).into(), note: "disk".into() },
            "undrain-worker" => Command::UndrainWorker { worker: word(0).into() },
            "forget-worker" => Command::ForgetWorker { worker: word(0).into() },
            // The workers are those that the leader would select.
            "expand" => {
                let run = run_id(word(0));
                let parent: Run = self.read(&Key::Run(run)).expect("run exists");
                let workers = sched_core::workers::fleet::select_workers(&self.tables, &parent)
                    .expect("readable");
                let status: TaskStatus = self.read(&Key::Status(run.task)).expect("task exists");
                let generation = line.number("gen").unwrap_or(status.generation);
                Command::Expand { run, generation, workers }
            }
            "close" => {
                let (session, opened_at_position) = self.session_and_open_token(line, word(0));
                let kept = line.list("keep").map(run_id).collect();
                Command::SessionClose { session, opened_at_position, kept }
            }
            "retain" | "retain-oldest" => {
                let tasks = line.plain.iter().map(|w| TaskId(w.parse().expect("id")));
                let (expired, oldest) = tasks.partition(|_| line.verb == "retain");
                Command::Retain {
                    expired,
                    oldest,
                    requests_until: line.timestamp("requests").unwrap_or(Timestamp::EPOCH),
                }
            }
            other => jobs::parse_command(line, self.now)
                .unwrap_or_else(|| panic!("unknown verb {other}")),
        }
    }

    fn result(&self, line: &Line<'_>, verdict: &str) -> RunResult {
        let verdict = match verdict {
            "ok" => Verdict::Success,
            "printed" => Verdict::Printed,
            "unverified" => Verdict::Unverified { has_printed: false },
            "fail" => {
                // Words are separated by `_`.
                let reason = line.options.get("reason").unwrap_or(&"exit code 1");
                Verdict::Failure { reason: reason.replace('_', " ") }
            }
            "stopping" => Verdict::Abandoned {
                reason: "killed: the worker is stopping".into(),
                stopping: true,
            },
            "cut-off" => Verdict::Abandoned {
                reason: "killed: the worker lost contact with the leader".into(),
                stopping: false,
            },
            "unfit" => Verdict::Unfit { reason: "unknown argument".into() },
            "retry" => Verdict::Retry { delay_ms: 7, reason: "busy".into() },
            "terminated" => Verdict::Terminated { reason: "killed: the worker is stopping".into() },
            "give-up" => Verdict::GiveUp { reason: "no such order".into() },
            "vanished" => Verdict::Unknown { reason: "it is not there".into() },
            "unknown" => Verdict::Lost { reason: "its worker was restarted while it ran".into() },
            "snooze" => {
                Verdict::Snooze { delay_ms: line.number("by").expect("by="), reason: "busy".into() }
            }
            "cancelled" => Verdict::Cancelled,
            other => panic!("unknown verdict {other}"),
        };
        let text = |key: &str| line.options.get(key).copied().unwrap_or_default();
        let ended_at =
            line.number("ended").map_or(self.now, |ms| Timestamp::from_millis(ms as i64));
        let started_at = ended_at.plus_millis(-(line.number("ran").unwrap_or(1) as i64));
        RunResult {
            verdict,
            exit_code: line.number("code").and_then(|code| i32::try_from(code).ok()),
            started_at,
            ended_at,
            // Lines are separated by `|`.
            output_tail: text("output").replace('|', "\n").into_bytes(),
            result: text("result").as_bytes().repeat(line.number("repeat").unwrap_or(1) as usize),
            usage: None,
            error: sched_core::run::reason::RaisedError::new(text("type"), text("place")),
        }
    }

    fn assign_item(&self, word: &str) -> AssignItem {
        let (run, worker) = word.split_once('>').expect("RUN>WORKER");
        // `RUN>>WORKER` prefetches.
        let prefetch = worker.starts_with('>');
        // `RUN>WORKER!` includes the grant.
        let grant = worker.ends_with('!');
        let worker = worker.trim_matches(['>', '!']);
        AssignItem { prefetch, grant, ..AssignItem::new(run_id(run), self.session(worker)) }
    }

    /// Shows the status of each calendar's source.
    fn show_sources(&self, out: &mut String) {
        let (from, to) = keys::SourceStatus::all();
        for (key, value) in self.tables.scan(Table::Calendars, &from, &to, 1000).expect("readable")
        {
            let (_, name) = keys::SourceStatus::decode(&key).expect("a calendar");
            let status: SourceStatus = decode(Kind::SourceStatus, &value).expect("status");
            let read = status.read_at.as_millis();
            let next = status.next_at.as_millis();
            let line = format!(
                "  {name} read={read} next={next} failures={} {}",
                status.failures, status.problem
            );
            let _ = writeln!(out, "{}", line.trim_end());
        }
    }

    /// Shows every task and every run.
    fn show(&self, out: &mut String) {
        let to = [0xff; 32];
        for (key, value) in self.tables.scan(Table::Status, &[], &to, 1000).expect("readable") {
            let id = keys::Task::decode(&key).expect("task key");
            let status: TaskStatus = decode(Kind::TaskStatus, &value).expect("status");
            let task: Task = self.read(&Key::Task(id)).expect("task");
            let name = task.spec.name.unwrap_or_default();
            let paused = if status.pause.is_some() { " paused" } else { "" };
            let _ = writeln!(
                out,
                "  task {id} {name} {}{paused} gen={} next={} live={:?} deferred={:?}",
                status.state.as_str(),
                status.generation,
                show_next(status.next),
                status.live,
                status.deferred,
            );
        }
        for (key, value) in self.tables.scan(Table::Runs, &[], &to, 1000).expect("readable") {
            let id = decode_run(&key).expect("run key");
            let run: Run = decode(Kind::Run, &value).expect("run");
            let _ = writeln!(
                out,
                "  run {id}{} {} at={} tries={} losses={} stale={}{}{}",
                run.required_worker().map(|worker| format!(" for {worker}")).unwrap_or_default(),
                show_state(run.state),
                run.scheduled_at.as_millis(),
                run.tries.count,
                run.tries.losses,
                run.stale_reports,
                if run.result.is_empty() {
                    String::new()
                } else {
                    format!(" result={}", String::from_utf8_lossy(&run.result))
                },
                if run.reason == RunReason::None {
                    String::new()
                } else {
                    format!(" ({})", run.reason)
                },
            );
        }
        let meta: SchedulerMetadata = self.read(&Key::Meta).unwrap_or_default();
        let _ = writeln!(
            out,
            "  spooled={} waiting={} ready={} delayed={} running={} lost={} finished={} \
             failed={} missed={} skipped={} stale={}",
            meta.spool_len(),
            meta.waiting,
            meta.ready,
            meta.delayed,
            meta.running,
            meta.lost,
            meta.finished,
            meta.failed,
            meta.missed,
            meta.skipped,
            meta.stale_reports,
        );
    }

    fn show_sweeps(&self, out: &mut String, id: &str) {
        let status: TaskStatus =
            self.read(&Key::Status(TaskId(id.parse().expect("task id")))).expect("task");
        for sweep in status.job.expect("a job").sweeps {
            let _ = writeln!(
                out,
                "  sweep {} changed={} complete={}",
                sweep.number,
                sweep.changed,
                sweep.next.is_none()
            );
        }
    }

    fn show_queues(&self, out: &mut String) {
        let (from, to) = keys::Queue::all();
        for (key, value) in self.tables.scan(Table::Groups, &from, &to, 1000).expect("readable") {
            let (_, name) = sched_core::tables::keys::Queue::decode(&key).expect("a queue");
            let [scheduled, waiting, running, failed]: [u64; 4] =
                decode(Kind::QueueCounts, &value).expect("counts");
            let _ = writeln!(
                out,
                "  {name} scheduled={scheduled} waiting={waiting} running={running} \
                 failed={failed}"
            );
        }
    }

    /// Shows the ready list in its order.
    fn show_ready_list(&self, out: &mut String) {
        let ready = self.tables.scan(Table::Ready, &[], &[0xff; 34], 1000);
        for (key, _) in ready.expect("readable") {
            let ReadyPosition { priority, due: at, run, .. } =
                keys::Ready::decode(&key).expect("ready key");
            let _ = writeln!(out, "  {run} priority={priority} at={}", at.as_millis());
        }
    }

    /// Shows every setting that is set.
    fn show_settings(&self, out: &mut String) {
        let config = Config::read(&self.tables).expect("readable");
        for key in setting_keys().filter(|key| config.is_set(key)) {
            let _ = writeln!(out, "  {key} = {}", config.value(key));
        }
        let meta: SchedulerMetadata = self.read(&Key::Meta).unwrap_or_default();
        let _ =
            writeln!(out, "  ended tasks: {} of {}", meta.ended_tasks, config.ended_tasks_max());
    }

    fn explain(&self, out: &mut String, what: &str) {
        let lines = match what.parse::<RunId>() {
            Ok(run) => sched_core::explain::explain_run(&self.tables, run),
            Err(_) => {
                let ahead = sched_core::explain::NextOccurrenceFacts::default();
                let id = TaskId(what.parse().expect("task id"));
                let status: Option<TaskStatus> =
                    read_record(&self.tables, &Key::Status(id)).expect("readable");
                let state = status.as_ref().map_or("", |status| {
                    let is_waiting = sched_core::explain::is_waiting(&self.tables, id, status)
                        .expect("readable");
                    if is_waiting { "WAITING" } else { status.state.as_str() }
                });
                sched_core::explain::explain_task(&self.tables, id, state, &ahead)
            }
        };
        for line in lines.expect("readable").unwrap_or_else(|| vec!["there is none".into()]) {
            let _ = writeln!(out, "  {line}");
        }
    }

    /// Shows the definitions of a task, newest first.
    fn show_revisions(&self, out: &mut String, id: &str) {
        let id = TaskId(id.parse().expect("task id"));
        let task: Task = self.read(&Key::Task(id)).expect("task");
        let earlier = sched_core::history::revisions::read_revisions(&self.tables, id, &task)
            .expect("readable");
        for task in std::iter::once(task).chain(earlier.into_iter().map(|(task, _)| task)) {
            let change = task.last_change();
            let at = change.at.as_millis();
            let since = change.schedule_set_at.as_millis();
            let number = change.revision;
            let schedule = task.spec.schedule;
            let _ = writeln!(out, "  {number} at={at} by={} {schedule} since={since}", change.by);
        }
    }

    fn show_ledger(&self, out: &mut String, id: &str) {
        let (from, to) = keys::Ledger::with(TaskId(id.parse().expect("task id"))).all();
        for (_, value) in self.tables.scan(Table::Ledger, &from, &to, 1000).expect("readable") {
            let line: LedgerLine = decode(Kind::LedgerLine, &value).expect("ledger line");
            let _ = writeln!(out, "  {} {:?}", line.at.as_millis(), line.fact);
        }
    }
}

/// Fails if a record contains words in a row that did not arrive in the log: another release could
/// word them differently.
fn assert_no_sentence_composed(record: &[u8], log: &str) {
    const CHECKSUM_BYTES: usize = 4;

    // Now and then, a checksum or a hash reads as a space and three letters.
    let record = match decode::<AuditLine>(Kind::AuditLine, record) {
        Ok(line) => &encode(Kind::AuditLine, &AuditLine { previous: [0; 32], ..line }),
        Err(_) => record,
    };

    let text = String::from_utf8_lossy(&record[..record.len().saturating_sub(CHECKSUM_BYTES)]);
    for phrase in text.split(|c: char| !c.is_ascii_lowercase() && c != ' ') {
        // A length beside a string can look like a letter, so only those around each space count.
        for (space, _) in phrase.match_indices(' ') {
            let words = space.checked_sub(3).and_then(|from| phrase.get(from..space + 4));
            assert!(
                words.is_none_or(|words| log.contains(words)),
                "`apply` has composed {phrase:?}; store a value"
            );
        }
    }
}
