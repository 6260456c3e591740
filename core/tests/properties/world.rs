//! Plays a history: turns each step into lines of a golden script, as clients, workers and the
//! leader would, and records what they do.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use crate::cluster::{self, Effects};
use crate::history::{History, Step, Timing, WORKERS, Words, namespace_of};
use crate::script::ScriptRunner;
use crate::state::{Kind, Origin, Outcome, OutcomeKind, Phase, Run, RunKey, State, Task, run_word};

/// Rounds after which a duty of the leader counts as endless. A history has fewer occurrences and
/// runs than this.
const ROUNDS_MAX: usize = 2000;
/// Rounds at the end of a history. Recurring tasks keep it busy for ever while a run does not end.
const ENDING_ROUNDS_MAX: usize = 1000;
/// Due times at which one `wait` stops. The leader handles later ones late, as after a stall.
const STOPS_MAX: usize = 8;
/// Mark after which the leader has assigned all that it can.
pub(crate) const DISPATCHED: &str = "# dispatched";
/// Mark after which the leader has released all that it can.
pub(crate) const RELEASED: &str = "# released";
/// Mark after which all runs have had workers and time to end.
pub(crate) const ENDED: &str = "# ended";

/// What the verb `update-group-key` can change.
const GROUP_KEY_CHANGES: [&str; 10] = [
    "paused=true",
    "paused=false",
    "paused=false",
    "weight=2",
    "weight=3",
    "concurrency=1",
    "concurrency=2",
    "rate=1/2s",
    "weight=- concurrency=- rate=-",
    "weight=- concurrency=- rate=- paused=false",
];

/// One line of the script, with the states around it.
pub(crate) struct Event {
    /// Verb of the step; empty for the leader's duties.
    pub(crate) verb: &'static str,
    pub(crate) timing: Timing,
    pub(crate) line: String,
    /// Task that the line names or creates.
    pub(crate) task: Option<u64>,
    pub(crate) is_repetition: bool,
    pub(crate) effects: Effects,
    pub(crate) before: Arc<State>,
    pub(crate) after: Arc<State>,
}

impl Event {
    /// Returns the first word of the line.
    pub(crate) fn command(&self) -> &str {
        self.line.split(' ').next().unwrap_or_default()
    }

    pub(crate) fn is_accepted(&self, verb: &str) -> bool {
        self.verb == verb && !self.effects.is_refused && !self.is_repetition
    }

    /// Returns the run that the line names.
    pub(crate) fn run(&self) -> Option<RunKey> {
        let (task, number) = self.line.split(' ').nth(1)?.split_once(':')?;
        task.parse().ok().zip(number.parse().ok())
    }

    /// Returns the value of an option of the line.
    pub(crate) fn option(&self, name: &str) -> Option<&str> {
        self.line.split(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
    }

    /// Returns the tasks that exist before and after.
    pub(crate) fn tasks(&self) -> impl Iterator<Item = (u64, &Task, &Task)> {
        let both = |(id, before): (&u64, _)| Some((*id, before, self.after.tasks.get(id)?));
        self.before.tasks.iter().filter_map(both)
    }

    /// Returns the runs that get an attempt, or children.
    pub(crate) fn started_runs(&self) -> impl Iterator<Item = (RunKey, &Run)> {
        let was_waiting =
            |key| self.before.runs.get(key).is_none_or(|run| run.phase != Phase::Executing);
        let runs = self
            .after
            .runs
            .iter()
            .filter(move |(key, run)| run.phase == Phase::Executing && was_waiting(*key));
        runs.filter(|_| matches!(self.command(), "assign" | "expand")).map(|(key, run)| (*key, run))
    }

    /// Returns the new runs of a task, without children.
    pub(crate) fn new_runs(&self, task: u64) -> impl Iterator<Item = (RunKey, &Run)> {
        self.after.runs_of(task).filter(|(key, _)| !self.before.runs.contains_key(key))
    }

    /// Returns the number of runs that a `Fire` creates, replaces and deletes in one step.
    pub(crate) fn unseen_runs(&self, task: u64) -> u64 {
        let is_unseen = |key: &RunKey| {
            key.0 == task
                && !self.before.runs.contains_key(key)
                && !self.after.runs.contains_key(key)
        };
        let ended = self.effects.ended.iter().filter(|_| self.command() == "fire");
        ended.filter(|(key, _)| is_unseen(key)).count() as u64
    }

    /// Returns the outcomes that occurrences of a task get: runs and ledger lines.
    pub(crate) fn new_outcomes(&self, task: u64) -> Vec<Outcome> {
        let runs = self.new_runs(task).filter(|(_, run)| run.origin == Origin::Schedule);
        let of_run = |(_, run): (_, &Run)| Outcome {
            first: run.scheduled_at,
            last: run.scheduled_at,
            count: 1,
            kind: OutcomeKind::Run,
        };
        let mut outcomes: Vec<_> = runs.map(of_run).collect();
        for (number, line) in self.after.tasks.get(&task).into_iter().flat_map(|task| &task.ledger)
        {
            match self.before.tasks.get(&task).and_then(|task| task.ledger.get(number)) {
                None => outcomes.push(line.clone()),
                Some(old) if old == line => {}
                Some(old) => outcomes.push(Outcome {
                    first: old.last + 1,
                    count: line.count - old.count,
                    ..line.clone()
                }),
            }
        }
        outcomes
    }
}

/// What a history has done.
pub(crate) struct Trace {
    pub(crate) events: Vec<Event>,
    /// Line and message of the panic that has ended it.
    pub(crate) panic: Option<(String, String)>,
}

/// A task as its owner has written it down.
#[derive(Clone)]
struct File {
    id: u64,
    namespace: &'static str,
    name: &'static str,
    schedule: Words,
    policies: Words,
    is_dequeued: bool,
}

impl File {
    /// Returns the words of the definition, without the name.
    fn words(&self) -> String {
        let namespace =
            (self.namespace != "default").then(|| format!(" namespace={}", self.namespace));
        format!(
            "{}{}",
            join(self.schedule.iter().chain(&self.policies)),
            namespace.unwrap_or_default()
        )
    }
}

fn join<'a>(words: impl IntoIterator<Item = (&'a &'static str, &'a String)>) -> String {
    let word = |(key, value): (&&str, &String)| {
        if value.is_empty() { (*key).to_owned() } else { format!("{key}={value}") }
    };
    words.into_iter().map(word).collect::<Vec<_>>().join(" ")
}

fn worker_name(words: &str) -> &str {
    &words[..2]
}

struct World {
    runner: ScriptRunner,
    state: Arc<State>,
    now: i64,
    unit_ms: i64,
    has_jobs: bool,
    term: u64,
    leader_since: i64,
    files: BTreeMap<u64, File>,
    /// Earlier files, by task and revision.
    revisions: BTreeMap<(u64, u64), File>,
    events: Vec<Event>,
    /// The line that is being applied.
    line: String,
    timing: Timing,
}

pub(crate) fn play(history: &History) -> Trace {
    let mut world = World {
        runner: ScriptRunner::new(),
        state: Arc::default(),
        // Leaves a past to backfill.
        now: 20 * history.unit_ms + 500,
        unit_ms: history.unit_ms,
        has_jobs: history.has_jobs,
        term: 1,
        leader_since: 0,
        files: BTreeMap::new(),
        revisions: BTreeMap::new(),
        events: Vec::new(),
        line: String::new(),
        timing: Timing::Plain,
    };
    let played = catch_unwind(AssertUnwindSafe(|| {
        history.steps.iter().for_each(|step| world.step(step));
        world.let_everything_end();
    }));
    let panic = played.err().map(|panic| {
        let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
        let text = text.or_else(|| panic.downcast_ref::<String>().cloned());
        (format!("at {}\n{}", world.now, world.line), text.unwrap_or_default())
    });
    let events = world.events;
    Trace { events, panic }
}

impl World {
    fn apply(&mut self, verb: &'static str, task: Option<u64>, line: String) -> bool {
        self.line.clone_from(&line);
        // `plan_releases` has run this line.
        if line != "plan-release" {
            self.runner.run(&format!("at {}\n{line}", self.now));
        }
        self.line.clear();
        let effects = cluster::take_effects(&mut self.runner);
        let is_accepted = !effects.is_refused;
        let before = self.state.clone();
        if !line.starts_with('#') && !["plan-release", "new-releaser"].contains(&&*line) {
            self.state = Arc::new(cluster::read_state(&self.runner, self.now));
        }
        let created = self.state.tasks.keys().find(|id| !before.tasks.contains_key(id));
        self.events.push(Event {
            verb,
            timing: self.timing,
            line,
            task: task.or(created.copied()),
            is_repetition: false,
            effects,
            before,
            after: self.state.clone(),
        });
        is_accepted
    }

    /// Applies a line, twice if the step says so.
    fn send(&mut self, verb: &'static str, task: Option<u64>, line: String) -> bool {
        let is_accepted = self.apply(verb, task, line.clone());
        if self.timing == Timing::Repeated && is_accepted {
            self.apply(verb, task, line);
            self.events.last_mut().expect("an event").is_repetition = true;
        }
        is_accepted
    }

    fn open_line(&self, worker: &str) -> String {
        format!("open {worker}{}", if self.has_jobs { " queues=q release=v1" } else { "" })
    }

    fn step(&mut self, step: &Step) {
        self.timing = step.timing;
        let worker = WORKERS[step.choice % WORKERS.len()];
        let name = worker_name(worker);
        let verb = step.verb;
        let contact = self.state.workers.get(name).copied();
        let line = match verb {
            "dispatch" => return self.dispatch(verb),
            "finish" | "fail" | "snooze" | "lose" => {
                self.report(step);
                None
            }
            "suspend" => {
                if let Some((key, _)) =
                    self.choose_run(step, |run| run.must_suspend && run.attempt.is_some())
                {
                    self.complete(verb, key, "snooze by=1");
                }
                None
            }
            _ if verb.starts_with("step-") => {
                if let Some((task, line)) = self.plan_run_step(step) {
                    self.send(verb, Some(task), line);
                }
                None
            }
            "wait" => return self.wait(step),
            "leader-change" => {
                self.now += step.duration_ms;
                self.term += 1;
                self.leader_since = self.now;
                self.apply(verb, None, format!("term {}", self.term));
                Some("new-releaser".to_owned())
            }
            "retention" => self.state.records.plan_retention(self.now),
            "worker-comes" => (contact != Some(true)).then(|| self.open_line(worker)),
            "worker-leaves" => contact.map(|_| format!("close {name}")),
            "worker-is-lost" => contact.map(|_| {
                format!("expire {name} silent={}", if step.flag { 11_000 } else { 900_000 })
            }),
            "explain" => {
                let id = self.files.get(&step.slot).map(|file| file.id);
                if let Some(id) = id.filter(|id| self.state.tasks.contains_key(id)) {
                    self.apply(verb, Some(id), format!("explain {id}"));
                }
                None
            }
            // Several tasks in one command line.
            "backfill" if step.choice >= 36 => {
                for slot in self.files.keys().copied().collect::<Vec<_>>() {
                    self.call(&Step { slot, ..step.clone() });
                }
                None
            }
            _ => {
                self.call(step);
                None
            }
        };
        if let Some(line) = line {
            self.apply(verb, None, line);
        }
        if step.timing != Timing::Hurried {
            self.tick();
        } else if step.flag {
            // The next step overtakes these plans.
            self.plan_releases();
        }
    }

    /// Plans and sends the command of a client.
    fn call(&mut self, step: &Step) {
        let due = self.state.records.next_due();
        let due = due
            .filter(|due| step.timing == Timing::Overtaken && *due <= self.now + 8 * self.unit_ms);
        if let Some(due) = due {
            self.now = self.now.max(due - 1);
        }
        let Some((task, mut line, file)) = self.plan_call(step) else {
            return;
        };
        if let Some(due) = due {
            self.now = self.now.max(due);
            self.tick();
        } else if step.timing == Timing::Overtaken {
            self.timing = Timing::Plain;
        }
        if step.timing == Timing::Repeated {
            line += &format!(" req=k{}", self.events.len());
        }
        let first = self.events.len();
        if let Some(old) = self.read_file(step.slot)
            && let Some(task) = self.state.tasks.get(&old.id)
        {
            self.revisions.insert((old.id, task.revision), old);
        }
        if self.send(step.verb, task, line)
            && let (Some(file), Some(id)) = (file, self.events[first].task)
        {
            self.files.insert(step.slot, File { id, ..file });
            if self.has_jobs && self.events[first].command() == "submit" {
                self.apply("", Some(id), format!("publish {id} v1"));
            }
        }
    }

    /// Returns the task and the line of a client's command, and the owner's file if the command
    /// changes it. Returns `None` if the step has no object, or if the API refuses it before the
    /// log.
    fn plan_call(&self, step: &Step) -> Option<(Option<u64>, String, Option<File>)> {
        let now = self.now;
        let namespace = namespace_of(step.slot);
        let worker = worker_name(WORKERS[step.choice % WORKERS.len()]);
        let line = match step.verb {
            "submit" => {
                let old =
                    self.files.get(&step.slot).and_then(|file| self.state.tasks.get(&file.id));
                if old.is_some_and(|task| !task.has_ended()) {
                    return None;
                }
                let mut policies = self.resolve_needs(step);
                let recurs =
                    ["every", "cron", "rrule"].iter().any(|key| step.schedule.contains_key(key));
                policies.retain(|name, value| !value.is_empty() && (recurs || *name != "needs"));
                // The task in the slot before may start this one as a subtask.
                let starter = step.slot.checked_sub(1).and_then(|slot| self.files.get(&slot));
                policies.extend(
                    starter
                        .filter(|file| file.name != "-")
                        .map(|file| ("subtask_of", file.name.to_owned())),
                );
                return self.plan_submit(File {
                    id: 0,
                    namespace,
                    name: step.name,
                    schedule: self.resolve(&step.schedule)?,
                    policies,
                    is_dequeued: false,
                });
            }
            "shutdown" => "shutdown".to_owned(),
            "start" => self.state.is_shut_down.then(|| "start".to_owned())?,
            "clear-spool" => self.state.is_shut_down.then(|| "clear-spool".to_owned())?,
            "set-calendar" => {
                let from = now + (step.choice as i64 % 4 - 1) * self.unit_ms;
                format!(
                    "set-calendar closed intervals={from}..{} namespace={namespace}",
                    from + step.duration_ms
                )
            }
            "delete-calendar" => format!("delete-calendar closed namespace={namespace}"),
            "drain-worker" | "undrain-worker" | "forget-worker" => {
                format!("{} {worker}", step.verb)
            }
            _ => return self.plan_task_call(step),
        };
        Some((None, line, None))
    }

    fn plan_task_call(&self, step: &Step) -> Option<(Option<u64>, String, Option<File>)> {
        let records = &self.state.records;
        let now = self.now;
        let mut file = self.read_file(step.slot)?;
        let id = file.id;
        if step.verb == "submit-again" && (file.name == "-" || file.is_dequeued) {
            return None;
        }
        let Some(task) = self.state.tasks.get(&id) else {
            return self.plan_submit(file).filter(|_| step.verb == "submit-again");
        };
        let run =
            |fits: fn(&Run) -> bool| self.choose_run(step, fits).map(|(key, _)| run_word(key));
        let flag = |word: &str| if step.flag { format!(" {word}") } else { String::new() };
        let group_key = step.group_key().map(|key| format!(" group_key={key}")).unwrap_or_default();
        let line = match step.verb {
            "submit-again" | "update-schedule" | "update-policy" | "rename" => {
                match step.verb {
                    "update-schedule" => file.schedule = self.resolve(&step.schedule)?,
                    "rename" => file.name = step.name,
                    _ => file.policies.extend(self.resolve_needs(step)),
                }
                file.policies.retain(|_, value| !value.is_empty());
                let planned =
                    records.plan_update(id, &format!("{} {}", file.name, file.words()), now)?;
                format!("update {id} name={} {} {planned}", file.name, file.words())
            }
            "restore" => {
                let kept = records.revisions(id);
                let (number, _) = kept.get(step.choice % kept.len().max(1))?;
                file = File {
                    is_dequeued: file.is_dequeued,
                    ..self.revisions.get(&(id, *number))?.clone()
                };
                let planned =
                    records.plan_update(id, &format!("{} {}", file.name, file.words()), now)?;
                format!(
                    "update {id} name={} {} {planned} revision={number}",
                    file.name,
                    file.words()
                )
            }
            "move" => {
                let has = |key| file.schedule.contains_key(key);
                let (key, to) = match (now + step.duration_ms, has("every"), has("rrule")) {
                    _ if has("cron") || has("manual") || has("after_each") => return None,
                    (to, true, _) => ("anchor", to),
                    (to, _, true) => ("dtstart", to - to % 1000),
                    (to, ..) => ("at", to),
                };
                file.schedule.retain(|key, _| !["now", "after", "on"].contains(key));
                file.schedule.insert(key, to.to_string());
                let planned =
                    records.plan_move(id, &format!("{} {}", file.name, file.words()), now)?;
                format!("move {id} {} {planned}", join(&file.schedule))
            }
            "pause" => format!("pause {id}{}", flag(&format!("until={}", now + step.duration_ms))),
            "resume" => records.plan_resume(id, now).filter(|_| task.is_paused)?,
            "run" | "cancel-all" | "retry-calls" | "dismiss-calls" => format!("{} {id}", step.verb),
            "cancel-calls" if step.flag => format!("cancel-calls {id}{group_key}"),
            "cancel-calls" => format!("cancel-calls {id}"),
            "update-group-key" => {
                let change = GROUP_KEY_CHANGES[step.choice % GROUP_KEY_CHANGES.len()];
                format!("group-key {id} {} {change}", step.group_key()?)
            }
            // The name of a dequeued job may belong to another one by now.
            "call" if file.is_dequeued => return None,
            "call" => {
                let options = ["count=1", "count=4", "key=k", "key=k replace"][step.choice % 4];
                let due = flag(&format!("at={}", now + step.duration_ms));
                format!("call {} namespace={} {options}{due}{group_key}", file.name, file.namespace)
            }
            "cancel-backfills" => format!("cancel-all {id} backfills"),
            "cancel" => format!("cancel {}", run(|run| !run.has_ended())?),
            "retry" => format!(
                "retry {}",
                run(|run| matches!(run.phase, Phase::Failed | Phase::Delayed(_)))?
            ),
            "retry-from" => {
                let (key, run) =
                    self.choose_run(step, |run| !run.steps.is_empty() && run.attempt.is_none())?;
                format!(
                    "retry {} {}",
                    run_word(key),
                    run.steps.keys().nth(step.choice % run.steps.len())?
                )
            }
            "answer" => format!(
                "answer {} wait{} {}",
                run(|run| !run.has_ended())?,
                step.choice % 2,
                step.choice
            ),
            "resolve" => {
                let run = run(|run| run.phase == Phase::Lost)
                    .or_else(|| run(|run| run.attempt.is_some()))?;
                format!("resolve {run} {}", ["finished", "failed", "retry"][step.choice % 3])
            }
            "backfill" => {
                let to = now - (step.choice as i64 % 3) * 2 * self.unit_ms;
                let repeat = if step.choice % 4 == 1 { " repeat" } else { "" };
                records.plan_backfill(id, to - 3 * self.unit_ms, to, now)?
                    + &flag("at-once")
                    + repeat
            }
            "delete-history" => {
                format!("delete-history {id} {}", self.choose_run(step, Run::has_ended)?.0.1)
            }
            "dequeue" => {
                file.is_dequeued = true;
                format!("dequeue {id}{}", flag("kill"))
            }
            other => panic!("unknown verb {other}"),
        };
        Some((Some(id), line, Some(file)))
    }

    /// Returns a file with the present names of other tasks: a client changes the definition that
    /// it has read.
    fn read_file(&self, slot: u64) -> Option<File> {
        let mut file = self.files.get(&slot)?.clone();
        let Some(task) = self.state.tasks.get(&file.id) else {
            return Some(file);
        };
        for key in ["after", "after_each"] {
            if let Some((stored, word)) =
                task.definition.parents_word().zip(file.schedule.get_mut(key))
            {
                *word = stored;
            }
        }
        if let Some(word) = file.policies.get_mut("needs") {
            *word = task.needs.join(",");
        }
        Some(file)
    }

    /// Returns the policies of a step, with names for the slots in `needs`.
    fn resolve_needs(&self, step: &Step) -> Words {
        let mut policies = step.policies.clone();
        if let Some(word) = policies.get_mut("needs") {
            let slots =
                word.split(',').filter_map(|slot| slot.strip_prefix('#')?.parse::<u64>().ok());
            let slots = slots.filter(|slot| {
                *slot != step.slot && namespace_of(*slot) == namespace_of(step.slot)
            });
            let names = slots.filter_map(|slot| Some(self.files.get(&slot)?.name));
            *word = names.filter(|name| *name != "-").collect::<Vec<_>>().join(",");
        }
        policies
    }

    fn plan_submit(&self, file: File) -> Option<(Option<u64>, String, Option<File>)> {
        let words = format!("{} {}", file.name, file.words());
        let first = self.state.records.plan_first_run(&words, self.now)?;
        Some((None, format!("submit {words} first={first}"), Some(file)))
    }

    /// Replaces relative times and slots.
    fn resolve(&self, words: &Words) -> Option<Words> {
        let parent = |slot: &str| {
            let file = self.files.get(&slot[1..].parse().expect("a slot"))?;
            Some(match file.name {
                "-" => file.id.to_string(),
                name => format!("{}/{name}", file.namespace),
            })
        };
        let resolved = |value: &String| match value.chars().next() {
            Some('+') => Some((self.now + value.parse::<i64>().expect("a delay")).to_string()),
            Some('#') => Some(value.split(',').filter_map(parent).collect::<Vec<_>>().join(","))
                .filter(|w| !w.is_empty()),
            _ => Some(value.clone()),
        };
        words.iter().map(|(key, value)| Some((*key, resolved(value)?))).collect()
    }

    fn choose_run(&self, step: &Step, fits: fn(&Run) -> bool) -> Option<(RunKey, &Run)> {
        let id = self.files.get(&step.slot)?.id;
        let runs: Vec<_> =
            self.state.runs.iter().filter(|(key, run)| key.0 == id && fits(run)).collect();
        runs.get(step.choice % runs.len().max(1)).map(|(key, run)| (**key, *run))
    }

    /// Returns the task and the line with which an attempt writes a step. The flag selects the
    /// first attempt, which may be over.
    fn plan_run_step(&self, step: &Step) -> Option<(u64, String)> {
        let (key, _) = self
            .choose_run(step, |run| run.attempt.is_some())
            .or_else(|| self.choose_run(step, |run| run.attempts > 0))?;
        let mut attempts =
            self.events.iter().filter_map(|event| event.after.runs.get(&key)?.attempt.as_ref());
        let (token, _) = if step.flag { attempts.next() } else { attempts.next_back() }?;
        let (name, action) = match step.verb {
            "step-start" => ("code", "start".to_owned()),
            "step-finish" => ("code", format!("value={}", step.choice)),
            "step-fail" => ("code", "error=e".to_owned()),
            "step-sleep" => ("sleep", format!("sleep={}", step.duration_ms)),
            "step-wait" => ("wait", format!("wait={}", step.duration_ms)),
            _ => {
                let name = self.files.get(&(step.slot + 1)).filter(|_| !self.has_jobs)?.name;
                ("gather", format!("tasks={}", vec![name; 1 + step.choice % 2].join(",")))
            }
        };
        Some((
            key.0,
            format!("step {} {name}{} {action} token={token}", run_word(key), step.choice % 2),
        ))
    }

    /// Reports the end of an attempt, possibly of one that the cluster has given up.
    fn report(&mut self, step: &Step) {
        let Some((key, run)) = self.choose_run(step, |run| run.attempt.is_some()) else {
            return;
        };
        let verdict = match step.verb {
            _ if run.is_stopping && !step.flag => "cancelled".to_owned(),
            "finish" => "ok".to_owned(),
            "fail" => "fail".to_owned(),
            "snooze" => format!("snooze by={}", step.duration_ms),
            _ => ["unknown", "unknown", "vanished", "cut-off", "stopping"][step.choice / 12]
                .to_owned(),
        };
        self.complete(step.verb, key, &verdict);
    }

    fn complete(&mut self, verb: &'static str, key: RunKey, verdict: &str) {
        let Some((token, worker)) = self.state.runs.get(&key).and_then(|run| run.attempt.clone())
        else {
            return;
        };
        let mut line = format!("complete {} {verdict} token={token} from={worker}", run_word(key));
        if ["ok", "fail"].contains(&verdict) {
            line += &format!(" result=r{token}");
        }
        self.send(verb, Some(key.0), line);
    }

    /// Lets the releaser plan for the effects since its last round, unless it still has plans.
    fn plan_releases(&mut self) {
        if self.runner.planned_releases().is_empty() {
            self.runner.run("plan-release");
            if !self.runner.planned_releases().is_empty() {
                self.apply("", None, "plan-release".to_owned());
            }
        }
    }

    /// Lets the releaser work until it rests.
    fn release(&mut self) {
        for _ in 0..ROUNDS_MAX {
            self.plan_releases();
            let planned = self.runner.planned_releases();
            if planned.is_empty() {
                if self.state.runs.values().any(|run| run.is_needing) {
                    self.apply("", None, RELEASED.to_owned());
                }
                return;
            }
            for run in planned {
                if !self.apply("", Some(run.task.0), format!("release {run}")) {
                    self.apply("", None, "new-releaser".to_owned());
                }
            }
        }
        panic!("the releaser finds the same work again and again");
    }

    /// Lets the leader release the spool and the runs with needs, and handle all that is due.
    fn tick(&mut self) {
        for _ in 0..ROUNDS_MAX {
            self.release();
            let round = self.state.records.plan_round(self.leader_since, self.now);
            if round.is_empty() {
                return;
            }
            for (task, line) in round {
                // The same line can be the right plan for a follower's next run.
                let is_chained =
                    |id| self.state.tasks.get(&id).is_some_and(|task| task.kind == Kind::Follower);
                if line.starts_with("fire") && !task.is_some_and(is_chained) {
                    self.send("", task, line);
                } else {
                    self.apply("", task, line);
                }
            }
        }
        panic!("the ticker finds the same work again and again");
    }

    /// Starts every ready run that has a worker. Workers have enough slots.
    fn dispatch(&mut self, verb: &'static str) {
        self.tick();
        if self.state.is_shut_down {
            return;
        }
        for _ in 0..ROUNDS_MAX {
            let state = self.state.clone();
            let ready = state.runs.iter().filter(|(_, run)| run.phase == Phase::Ready);
            let served = ready.filter(|(_, run)| run.is_parent || !run.workers.is_empty());
            let Some((key, run)) = served.min_by_key(|(key, run)| (key.0, run.turn)) else {
                self.apply("", None, DISPATCHED.to_owned());
                return;
            };
            let word = run_word(*key);
            if run.is_parent {
                self.apply(verb, Some(key.0), format!("expand {word}"));
                continue;
            }
            let worker = &run.workers[(key.1 as usize + run.attempts as usize) % run.workers.len()];
            self.apply(verb, Some(key.0), format!("assign {word}>{worker}"));
            if self.state.runs.get(key).is_some_and(|run| run.needs_grant) {
                self.apply(verb, Some(key.0), format!("grant {word} {worker}"));
            }
        }
        panic!("the dispatcher finds the same work again and again");
    }

    /// Lets time pass under a leader. With the step's flag, workers finish their runs meanwhile.
    fn wait(&mut self, step: &Step) {
        let end = self.now + step.duration_ms;
        for _ in 0..STOPS_MAX {
            let Some(due) = self.state.records.next_due().filter(|due| *due < end) else {
                break;
            };
            self.now = self.now.max(due);
            self.tick();
            if step.flag {
                self.work();
            }
        }
        self.now = end;
        self.apply(step.verb, None, "beat".to_owned());
        self.tick();
    }

    /// Starts what is ready, and finishes what workers have.
    fn work(&mut self) {
        self.dispatch("");
        for (key, run) in &self.state.clone().runs {
            if run.phase == Phase::Executing {
                let verdict = if run.must_suspend { "snooze by=1" } else { "ok" };
                self.complete("", *key, if run.is_stopping { "cancelled" } else { verdict });
            }
        }
    }

    /// Works until no run is ready.
    fn work_off(&mut self) {
        for _ in 0..ROUNDS_MAX {
            self.work();
            self.tick();
            let can_start = |run: &Run| run.phase == Phase::Ready && !run.workers.is_empty();
            if !self.state.runs.values().any(can_start) {
                return;
            }
        }
    }

    /// Removes all obstacles, and gives the runs that exist workers and time for as long as some of
    /// them change.
    fn let_everything_end(&mut self) {
        self.timing = Timing::Plain;
        if self.state.is_shut_down {
            self.apply("", None, "start".to_owned());
        }
        self.tick();
        let start = self.state.clone();
        let open: Vec<_> =
            start.runs.iter().filter(|(_, run)| !run.has_ended()).map(|(key, _)| *key).collect();
        for worker in WORKERS.into_iter().filter(|_| !open.is_empty()) {
            if start.workers.get(worker_name(worker)) != Some(&true) {
                self.apply("", None, self.open_line(worker));
            }
            self.apply("", None, format!("undrain-worker {}", worker_name(worker)));
        }
        for (id, _) in start.tasks.iter().filter(|(_, task)| task.is_paused) {
            let line = self.state.records.plan_resume(*id, self.now).expect("a task");
            self.apply("", Some(*id), line);
        }
        for (id, task) in &start.tasks {
            for (name, _) in task.group_keys.iter().filter(|(_, key)| key.is_paused) {
                self.apply("", Some(*id), format!("group-key {id} {name} paused=false"));
            }
        }
        let mut idle_rounds = 0;
        let mut has_stalled = false;
        for _ in 0..ENDING_ROUNDS_MAX {
            let before = self.state.clone();
            let waiting = || {
                open.iter().filter_map(|key| before.runs.get(key)).filter(|run| !run.has_ended())
            };
            if idle_rounds == 3 || waiting().next().is_none() {
                break;
            }
            for (key, _) in before.runs.iter().filter(|(_, run)| run.phase == Phase::Lost) {
                self.apply("", Some(key.0), format!("resolve {} failed", run_word(*key)));
            }
            self.work();
            self.release();
            let is_same = |key: &RunKey, run: &Run| {
                self.state.runs.get(key).is_some_and(|new| new.phase == run.phase)
            };
            // Later runs can go first, in a group or as children.
            let is_ahead = |key: &RunKey, run: &Run| {
                open.contains(key) || run.parent.is_some() || run.group.is_some()
            };
            if before.runs.iter().any(|(key, run)| is_ahead(key, run) && !is_same(key, run)) {
                idle_rounds = 0;
                continue;
            }
            // Time passes only when no work is left: a backfill waits for the regular runs of its
            // task, also for later ones.
            let is_unchanged = |(key, run): (&RunKey, &Run)| {
                before.runs.get(key).is_some_and(|old| old.phase == run.phase)
            };
            if !self.state.runs.iter().all(is_unchanged) {
                continue;
            }
            let delays = self.state.runs.values().filter_map(|run| match run.phase {
                // A gather has no deadline.
                Phase::Delayed(until)
                    if until > self.now + 100 * self.unit_ms && run.must_suspend =>
                {
                    None
                }
                Phase::Delayed(until) | Phase::Needing(until) | Phase::Absent(until) => Some(until),
                Phase::Blocked | Phase::Waiting => run.rate_timer,
                _ => None,
            });
            let end = delays.max().unwrap_or(self.now).max(self.now);
            // The leader stalls only once. Each stall makes catch-up runs, whose delays would hold
            // up a backfill for ever.
            for _ in (0..STOPS_MAX).filter(|_| has_stalled) {
                let Some(due) = self.state.records.next_due().filter(|due| *due < end) else {
                    break;
                };
                self.now = self.now.max(due);
                // Workers go on meanwhile. Otherwise a task would always have a regular run, to
                // which its backfill yields.
                self.work_off();
            }
            self.now = end;
            has_stalled = true;
            // Catch-up runs that wait one after the other are no standstill: a backfill waits for
            // all of them.
            let is_paced = |run: &Run| {
                run.is_catch_up && matches!(run.phase, Phase::Delayed(_) | Phase::Needing(_))
            };
            if !before.runs.values().any(is_paced) {
                idle_rounds += 1;
            }
        }
        self.tick();
        let words: Vec<_> = open.into_iter().map(run_word).collect();
        self.apply("", None, format!("{ENDED} {}", words.join(" ")));
    }
}
