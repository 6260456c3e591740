//! Random histories: what users, workers and time do to a cluster.
//!
//! A step names its task by a slot, its run by a position and its times from now. So it keeps a
//! meaning when earlier steps are removed.

use std::collections::BTreeMap;

use crate::rng::Rng;

/// Words of a script, `key=value`, or `key` for an empty value. `+N` is N ms from now, and `#1,#2`
/// are the tasks in these slots.
pub(crate) type Words = BTreeMap<&'static str, String>;

/// Number of tasks at a time. Few, so that verbs meet.
const SLOTS: u64 = 5;
pub(crate) const WORKERS: [&str; 3] =
    ["w1 labels=gpu:yes at_record=1", "w2 at_record=1", "w3 labels=gpu:yes"];

pub(crate) fn namespace_of(slot: u64) -> &'static str {
    if slot < 3 { "default" } else { "other" }
}

/// Values of each policy. `Nu` is N units of the history's time.
pub(crate) const POLICY_VALUES: &[(&str, &[&str])] = &[
    ("overlap", &["allow", "skip", "queue-one", "queue-all", "replace"]),
    ("missed", &["skip", "latest", "all:2", "all:5", "all:5"]),
    ("catch_up_every", &["5s", "1u"]),
    ("grace", &["20s", "2u", "30u"]),
    ("tries", &["1", "2", "3", "5"]),
    ("retry_delay", &["1s", "1u", "4u"]),
    ("retry_factor", &["1", "3"]),
    ("retry_delay_max", &["30s", "6u"]),
    ("snooze_max", &["5s", "4u"]),
    ("delivery", &["at-most-once", "at-most-once", "at-least-once"]),
    ("lease", &["10s", "5m"]),
    ("time_limit", &["30s", "2u"]),
    ("finish_within", &["2u", "9u"]),
    ("priority", &["-5", "7"]),
    ("group", &["g:1", "g:1", "g:2", "g:3", "h:1"]),
    ("rate", &["1/2s", "2/2s"]),
    ("require", &["gpu=yes"]),
    ("prefer", &["gpu=yes"]),
    ("each_worker", &["true"]),
    ("parallel", &["1", "2"]),
    ("stop_after", &["1", "2"]),
    ("keep_finished", &["0", "2"]),
    ("alert_after", &["1", "2"]),
    ("keep_failed", &["0", "2"]),
    ("keep_for", &["2s", "3u"]),
    ("keep_failed_for", &["2s", "6u"]),
    ("notify", &["http://h/", "none", "end=http://h/"]),
    ("ping_url", &["http://h/"]),
    ("approvers", &["admin", "ann"]),
    ("no_self_approval", &["true"]),
    ("needs_all", &["true"]),
    ("needs", &["#0,#3", "#0", "#1", "#0,#1", "#0,#1,#4", "#1,#2,#4"]),
];

/// Values of the policies that only jobs can have.
pub(crate) const JOB_POLICY_VALUES: &[(&str, &[&str])] = &[
    ("concurrency", &["1", "2", "3"]),
    ("group_key_concurrency", &["1", "1", "2"]),
    ("group_key_rate", &["1/2s", "2/2s"]),
    ("group_key_ordered", &["true"]),
];

/// The verbs that only apply to jobs.
pub(crate) const JOB_VERBS: [&str; 5] =
    ["call", "retry-calls", "cancel-calls", "dismiss-calls", "update-group-key"];

pub(crate) const SCHEDULES: [&str; 9] =
    ["now", "at", "before", "every", "cron", "rrule", "manual", "after", "after_each"];

/// Units of time, from seconds to months, each with a cron expression and a rule of about that
/// period.
const SCALES: [(i64, &str, &str); 5] = [
    (10_000, "*/10_*_*_*_*_*", "FREQ=SECONDLY;INTERVAL=20"),
    (60_000, "*_*_*_*_*", "FREQ=MINUTELY;INTERVAL=2"),
    (3_600_000, "H_*_*_*_*", "FREQ=HOURLY;COUNT=40"),
    (86_400_000, "0_0_*_*_*", "FREQ=WEEKLY;BYDAY=MO,TU,FR"),
    (30 * 86_400_000, "0_0_1_*_*", "FREQ=MONTHLY;BYMONTHDAY=-1"),
];

/// All verbs, each with its weight.
pub(crate) const VERBS: &[(&str, u64)] = &[
    ("submit", 14),
    ("submit-again", 3),
    ("update-schedule", 4),
    ("update-policy", 7),
    ("rename", 3),
    ("restore", 3),
    ("move", 4),
    ("pause", 3),
    ("resume", 5),
    ("run", 7),
    ("call", 24),
    ("retry-calls", 4),
    ("cancel-calls", 3),
    ("dismiss-calls", 3),
    ("update-group-key", 8),
    ("cancel", 4),
    ("cancel-all", 2),
    ("cancel-backfills", 2),
    ("retry", 5),
    ("resolve", 6),
    ("backfill", 6),
    ("delete-history", 2),
    ("dequeue", 2),
    ("explain", 3),
    ("shutdown", 1),
    ("start", 14),
    ("clear-spool", 1),
    ("set-calendar", 2),
    ("delete-calendar", 1),
    ("worker-comes", 8),
    ("worker-leaves", 1),
    ("worker-is-lost", 3),
    ("drain-worker", 1),
    ("undrain-worker", 2),
    ("forget-worker", 2),
    ("dispatch", 14),
    ("finish", 10),
    ("fail", 10),
    ("snooze", 4),
    ("lose", 5),
    ("retention", 8),
    ("leader-change", 3),
    ("wait", 9),
];

/// Verbs for the steps of runs, each with its weight. A third of the histories have them.
pub(crate) const STEP_VERBS: &[(&str, u64)] = &[
    ("step-start", 4),
    ("step-finish", 10),
    ("step-fail", 5),
    ("step-sleep", 5),
    ("step-wait", 5),
    ("step-gather", 16),
    ("suspend", 10),
    ("answer", 6),
    ("retry-from", 6),
];

/// Steps that give a verb its object. They come before every second one, because chance seldom puts
/// them in a row. `key=value` changes a policy.
const PREPARATIONS: &[(&str, &[&str])] = &[
    ("submit-again", &["wait", "wait", "retention"]),
    ("resume", &["pause", "wait"]),
    ("restore", &["update-policy"]),
    ("cancel", &["run"]),
    ("cancel-calls", &["call"]),
    ("retry-calls", &["tries=1", "call", "dispatch", "fail"]),
    ("dismiss-calls", &["tries=1", "call", "dispatch", "fail"]),
    ("update-group-key", &["call", "call"]),
    ("cancel-backfills", &["backfill"]),
    ("retry", &["run", "dispatch", "fail"]),
    ("resolve", &["delivery=at-most-once", "run", "dispatch", "lose"]),
    ("delete-history", &["run", "cancel"]),
    ("clear-spool", &["shutdown", "run"]),
    ("delete-calendar", &["set-calendar"]),
    ("forget-worker", &["worker-comes", "worker-leaves"]),
    ("finish", &["dispatch"]),
    ("fail", &["dispatch", "update-policy"]),
    ("lose", &["run", "dispatch", "update-policy"]),
    ("worker-is-lost", &["dispatch", "update-policy"]),
    ("snooze", &["run", "dispatch"]),
    ("step-finish", &["run", "dispatch", "step-start"]),
    ("step-gather", &["run", "dispatch"]),
    ("suspend", &["run", "dispatch", "step-gather"]),
    ("answer", &["dispatch", "step-wait", "suspend"]),
    ("retry-from", &["dispatch", "step-finish", "step-fail", "fail"]),
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Timing {
    Plain,
    /// The command is planned just before the next `Fire`, and applied after it.
    Overtaken,
    /// The command arrives twice.
    Repeated,
    /// The next step comes before the leader's duties.
    Hurried,
}

/// One verb with its arguments. A verb ignores those that it does not need.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Step {
    pub(crate) verb: &'static str,
    pub(crate) timing: Timing,
    pub(crate) slot: u64,
    /// Selects among runs, workers or variants.
    pub(crate) choice: usize,
    pub(crate) flag: bool,
    pub(crate) duration_ms: i64,
    pub(crate) name: &'static str,
    /// Schedule and bounds.
    pub(crate) schedule: Words,
    /// In an update, an empty value removes the policy.
    pub(crate) policies: Words,
}

impl Step {
    /// Returns the group key of a verb for calls. One key is much busier than the others.
    pub(crate) fn group_key(&self) -> Option<&'static str> {
        match self.name {
            "a" | "b" | "c" | "d" => Some("ann"),
            "e" | "f" => Some("bob"),
            "g" => Some("eve"),
            _ => None,
        }
    }
}

#[derive(Clone)]
pub(crate) struct History {
    pub(crate) unit_ms: i64,
    /// Whether the tasks are jobs of an application, which also get calls.
    pub(crate) has_jobs: bool,
    pub(crate) steps: Vec<Step>,
}

/// Returns the history of a seed. Each prefers some verbs and policies and leaves out others, so
/// that rare sequences become likely.
pub(crate) fn generate(seed: u64) -> History {
    let mut rng = Rng(seed);
    let mut verbs = Vec::new();
    let has_jobs = rng.one_in(4);
    let step_verbs = if seed.is_multiple_of(3) { STEP_VERBS } else { &[] };
    let is_possible = |(verb, _): &&(&str, u64)| has_jobs || !JOB_VERBS.contains(verb);
    for (verb, weight) in VERBS.iter().chain(step_verbs).filter(is_possible) {
        let is_needed =
            ["submit", "worker-comes", "dispatch", "start", "wait", "call"].contains(verb);
        let factor = rng.one_of([0, 1, 1, 1, 3]).max(is_needed.into());
        verbs.extend((0..weight * factor).map(|_| *verb));
    }
    let share = rng.one_of([2, 4, 8]);
    let together: &[&str] = rng.one_of([
        &[][..],
        &[],
        &["group", "require"],
        &["each_worker", "parallel", "stop_after"],
        &["keep_for"],
        &["group", "rate"],
        &["needs", "needs_all"],
        &["needs", "keep_for", "keep_finished"],
    ]);
    let job_policies = if has_jobs { JOB_POLICY_VALUES } else { &[] };
    let policies = POLICY_VALUES.iter().chain(job_policies).filter(|(name, _)| {
        let is_for_jobs = job_policies.iter().any(|(policy, _)| policy == name);
        let is_central = is_for_jobs || ["overlap", "tries", "group", "delivery"].contains(name);
        together.contains(name) || rng.one_in(if is_central { 2 } else { share })
    });
    let mut generator = Generator {
        has_jobs,
        is_about_needs: together.contains(&"needs"),
        policies: policies.copied().collect(),
        scale: rng.one_of(SCALES),
        slots: rng.one_of([1, 2, 2, 3, 3, SLOTS]).max(1 + u64::from(together.contains(&"needs"))),
        rng,
    };
    let mut steps =
        Vec::from(["worker-comes", "submit", "submit"].map(|verb| generator.step(verb)));
    if generator.is_about_needs {
        steps[1].slot = 0;
        steps[2].slot = 1;
    }
    for _ in 0..generator.rng.one_of([30, 60, 100]) {
        // Needs are met only where work is done.
        if generator.is_about_needs && generator.rng.one_in(6) {
            steps.push(Step { flag: true, ..generator.step("wait") });
        }
        let verb = generator.rng.pick(&verbs).expect("verbs");
        let step = generator.step(verb);
        if generator.rng.one_in(2) {
            steps.extend(generator.prepare(&step));
        }
        steps.push(step);
    }
    let unit_ms = generator.scale.0;
    History { unit_ms, has_jobs, steps }
}

struct Generator {
    rng: Rng,
    scale: (i64, &'static str, &'static str),
    slots: u64,
    has_jobs: bool,
    /// Whether most tasks recur, so that they can need each other.
    is_about_needs: bool,
    policies: Vec<(&'static str, &'static [&'static str])>,
}

impl Generator {
    fn step(&mut self, verb: &'static str) -> Step {
        let slot = self.rng.below(self.slots);
        let timings = [Timing::Overtaken, Timing::Repeated, Timing::Hurried];
        Step {
            verb,
            timing: *timings.get(self.rng.below(10) as usize).unwrap_or(&Timing::Plain),
            slot,
            choice: self.rng.below(60) as usize,
            flag: self.rng.one_in(3),
            duration_ms: self.duration_ms(),
            name: self.rng.one_of(["a", "b", "c", "d", "e", "f", "g", "-"]),
            schedule: match verb {
                "submit" | "update-schedule" => self.schedule(slot),
                _ => Words::new(),
            },
            policies: match verb {
                "submit" => self.all_policies(),
                "update-policy" => self.changed_policy(),
                _ => Words::new(),
            },
        }
    }

    fn prepare(&mut self, last: &Step) -> Vec<Step> {
        let verbs = PREPARATIONS
            .iter()
            .filter(|(verb, _)| *verb == last.verb)
            .flat_map(|(_, verbs)| *verbs);
        let step = |verb: &&'static str| {
            let policy = verb.split_once('=');
            Step {
                slot: last.slot,
                choice: last.choice,
                policies: policy
                    .map(|(name, value)| (name, value.to_owned()))
                    .into_iter()
                    .collect(),
                ..self.step(if policy.is_some() { "update-policy" } else { verb })
            }
        };
        verbs.map(step).collect()
    }

    fn duration_ms(&mut self) -> i64 {
        let unit = self.scale.0;
        self.rng.one_of([1000, 16_000, unit / 2, unit, unit, 2 * unit, 3 * unit + 1000, 8 * unit])
    }

    fn schedule(&mut self, slot: u64) -> Words {
        let (unit, cron, rule) = self.scale;
        let others: Vec<_> = (0..self.slots)
            .filter(|s| *s != slot && namespace_of(*s) == namespace_of(slot))
            .collect();
        let kind = match self.rng.below(8) {
            _ if self.has_jobs => self.rng.one_of(["manual", "manual", "every", "cron", "rrule"]),
            0 => "every",
            2.. if self.is_about_needs && !self.rng.one_in(6) => {
                self.rng.one_of(["every", "every", "cron", "rrule"])
            }
            1 => "after_each",
            2 => "after",
            _ => self.rng.one_of(SCHEDULES),
        };
        let mut words = match (kind, self.rng.pick(&others)) {
            ("now" | "manual", _) => Words::from([(kind, String::new())]),
            ("at", _) => Words::from([("at", format!("+{}", self.duration_ms()))]),
            ("before", _) => {
                Words::from([("at", format!("+{}", 4 * unit)), ("before", unit.to_string())])
            }
            ("cron", _) => Words::from([("cron", cron.into())]),
            ("rrule", _) => Words::from([("rrule", rule.into())]),
            ("after" | "after_each", Some(parent)) => {
                let second = self.rng.pick(&others).filter(|second| *second != parent);
                let parents =
                    format!("#{parent}{}", second.map(|s| format!(",#{s}")).unwrap_or_default());
                let on = self.rng.one_of(["success", "success", "failure", "any"]);
                Words::from([(kind, parents), ("on", on.into())])
            }
            _ => Words::from([("every", (unit * self.rng.one_of([1, 1, 2, 3])).to_string())]),
        };
        if self.has_jobs {
            words.extend([("job", "yes".into()), ("queue", "q".into())]);
        }
        let bounds = match kind {
            "every" | "cron" | "rrule" => vec![
                ("count", self.rng.one_of(["1", "3", "8"]).into()),
                ("until", format!("+{}", 9 * unit)),
                ("not_before", format!("+{}", 2 * unit)),
                ("jitter", (unit / 2).to_string()),
                ("calendars", "closed".into()),
            ],
            "now" | "at" | "after" => {
                vec![("expires", format!("+{}", 4 * unit)), ("calendars", "closed".into())]
            }
            _ => Vec::new(),
        };
        words.extend(bounds.into_iter().filter(|_| self.rng.one_in(6)));
        words
    }

    fn value(&mut self, values: &[&str]) -> String {
        let value = self.rng.pick(values).expect("values");
        match value.strip_suffix('u').and_then(|units| units.parse::<i64>().ok()) {
            Some(units) => format!("{}s", units * self.scale.0 / 1000),
            None => value.to_owned(),
        }
    }

    /// Returns policies that do not contradict each other.
    fn all_policies(&mut self) -> Words {
        let mut words = Words::new();
        for (name, values) in self.policies.clone() {
            if name == "needs" && self.is_about_needs || !self.rng.one_in(4) {
                words.insert(name, self.value(values));
            }
        }
        let has = |words: &Words, name, start| {
            words.get(name).is_some_and(|value: &String| value.starts_with(start))
        };
        if !words.contains_key("each_worker") {
            words.retain(|name, _| !["parallel", "stop_after"].contains(name));
        } else if has(&words, "overlap", "queue") {
            words.remove("overlap");
        }
        if words.contains_key("each_worker") || !words.contains_key("group") {
            words.remove("rate");
        }
        if has(&words, "delivery", "at-most") && !has(&words, "tries", "1") {
            words.remove(self.rng.one_of(["tries", "delivery"]));
        }
        if words.contains_key("group_key_ordered") && has(&words, "group_key_concurrency", "2") {
            words.remove(self.rng.one_of(["group_key_ordered", "group_key_concurrency"]));
        }
        if !has(&words, "missed", "all") && words.contains_key("catch_up_every") {
            words.remove("missed");
        }
        words
    }

    fn changed_policy(&mut self) -> Words {
        let preferred = self.rng.pick(&self.policies).filter(|_| !self.rng.one_in(5));
        let (name, values) = preferred.or_else(|| self.rng.pick(POLICY_VALUES)).expect("policies");
        let value = if self.rng.one_in(5) { String::new() } else { self.value(values) };
        Words::from([(name, value)])
    }
}
