//! Pairs of features that have met on one task, in accepted commands.
//!
//! Two verbs meet during the life of a task, and so do a verb and a kind of schedule. A policy
//! meets what happens while the task states it. A verb for the whole cluster counts for each task
//! that has not ended.
//! The verbs for steps are too rare for all pairs: each must only have had an effect.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::policy_names;
use crate::history::{History, JOB_POLICY_VALUES, JOB_VERBS, SCHEDULES, STEP_VERBS, Timing, VERBS};
use crate::world::{Event, Trace};

type Pair = (&'static str, &'static str);

/// Ways in which a client's command arrives. They count as verbs.
const TIMINGS: [(Timing, &str); 2] =
    [(Timing::Overtaken, "overtaken"), (Timing::Repeated, "repeated")];

/// A gather whose subtasks have all finished.
const JOIN: Pair = ("step-gather", "join");

const NOT_FOR_JOBS: [&str; 6] = ["rename", "now", "at", "before", "after", "after_each"];

/// Verbs and policies that are refused for some kinds of schedule, or with others.
const IMPOSSIBLE: [(&str, &[&str]); 4] = [
    ("rate", &["each_worker", "parallel", "stop_after"]),
    ("needs", &["now", "at", "before", "manual", "after", "after_each"]),
    ("backfill", &["now", "at", "before", "manual", "after", "after_each"]),
    ("move", &["now", "cron", "manual", "after_each"]),
];

pub(crate) struct Coverage {
    pub(crate) missing: BTreeSet<Pair>,
    pub(crate) possible: usize,
}

fn pair(a: &'static str, b: &'static str) -> Pair {
    (a.min(b), a.max(b))
}

impl Coverage {
    pub(crate) fn new() -> Self {
        let verbs = VERBS.iter().map(|(verb, _)| *verb).chain(TIMINGS.map(|(_, name)| name));
        let features: Vec<_> = verbs.chain(policy_names()).collect();
        let mut missing = BTreeSet::new();
        for a in &features {
            missing
                .extend(features.iter().chain(&SCHEDULES).filter(|b| a != *b).map(|b| pair(a, b)));
        }

        let job_features = JOB_POLICY_VALUES.iter().map(|(name, _)| *name).chain(JOB_VERBS);
        let impossible_for_jobs = job_features.map(|feature| (feature, &NOT_FOR_JOBS[..]));
        for (verb, schedules) in IMPOSSIBLE.into_iter().chain(impossible_for_jobs) {
            missing.retain(|found| schedules.iter().all(|schedule| pair(verb, schedule) != *found));
        }
        missing.extend(STEP_VERBS.iter().map(|(verb, _)| (*verb, "effect")).chain([JOIN]));
        let possible = missing.len();
        Self { missing, possible }
    }

    /// Whether a history has both features of a missing pair on one task. This guess costs much
    /// less than to play it.
    pub(crate) fn is_promising(&self, history: &History) -> bool {
        let mut tasks: BTreeMap<u64, BTreeSet<&str>> = BTreeMap::new();
        for step in &history.steps {
            let features = tasks.entry(step.slot).or_default();
            features.extend([step.verb, "effect", JOIN.1]);
            features.extend(step.schedule.keys().chain(step.policies.keys()));
            features.extend(
                TIMINGS.iter().filter(|(timing, _)| *timing == step.timing).map(|(_, name)| name),
            );
        }
        tasks.values().any(|features| {
            self.missing.iter().any(|(a, b)| features.contains(a) && features.contains(b))
        })
    }

    pub(crate) fn add(&mut self, trace: &Trace) {
        let mut lives: BTreeMap<u64, BTreeSet<&'static str>> = BTreeMap::new();
        for event in
            trace.events.iter().filter(|event| !event.verb.is_empty() && !event.effects.is_refused)
        {
            if let Some(key) = event.run()
                && event.before.runs.get(&key) != event.after.runs.get(&key)
            {
                self.missing.remove(&(event.verb, "effect"));
            }
            if event
                .after
                .steps()
                .any(|(.., step)| step.value.is_some() && !step.subtasks.is_empty())
            {
                self.missing.remove(&JOIN);
            }
            let is_concerned = |id: u64| match event.task {
                Some(named) => named == id,
                None if event.verb == "retention" => {
                    event.line.split(' ').any(|word| word == id.to_string())
                }
                None => event.before.tasks.get(&id).is_some_and(|task| !task.has_ended()),
            };
            for (id, task) in event.after.tasks.iter().filter(|(id, _)| is_concerned(**id)) {
                let life = lives.entry(*id).or_default();
                let mut present = vec![event.verb];
                present.extend(timing_name(event));
                life.extend(present.iter().copied().chain(schedule_name(event)));
                present
                    .extend(life.iter().copied().filter(|name| schedule_name(event) == Some(name)));
                let policies: Vec<_> =
                    policy_names().filter(|name| task.definition.states(name)).collect();
                let changed = if matches!(event.command(), "submit" | "update") {
                    &policies[..]
                } else {
                    &[]
                };
                for a in &present {
                    life.iter().chain(&policies).for_each(|b| _ = self.missing.remove(&pair(a, b)));
                }
                for a in changed {
                    for b in policies.iter() {
                        _ = self.missing.remove(&pair(a, b))
                    }
                }
            }
        }
    }
}

fn timing_name(event: &Event) -> Option<&'static str> {
    let is_call = event.task.is_some()
        && !matches!(event.command(), "assign" | "grant" | "expand" | "complete" | "explain");
    let found = TIMINGS.into_iter().find(|(timing, _)| *timing == event.timing && is_call);
    found.map(|(_, name)| name)
}

/// Returns the kind of schedule that a line states.
fn schedule_name(event: &Event) -> Option<&'static str> {
    let has = |key: &&str| event.line.split(' ').any(|word| word.split('=').next() == Some(key));
    // `before` comes with `at`.
    SCHEDULES.into_iter().rev().find(has)
}
