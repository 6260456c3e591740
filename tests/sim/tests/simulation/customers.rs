//! The jobs of the simulated application whose calls have group keys, and what must hold for them
//! under all faults: the keys take turns, and the limits of job and key hold at once.

use std::collections::BTreeMap;

use sched_core::ids::{AttemptToken, RunId};
use sched_core::run::Run;
use sched_proto::v1::{NewCall, Param};
use sched_sim::{Environment, Mutant, SeededRng, env};

use crate::jobs::{find_excess_starts, new_call};

/// The job without limits.
const FAIR: &str = "fair";
/// The job with a limit of its own, and limits for each key.
const LIMITED: &str = "limited";
pub(crate) const CUSTOMER_JOBS: [&str; 2] = [FAIR, LIMITED];

const JOB_CONCURRENCY: usize = 2;
const KEY_RATE_PER_SECOND: usize = 2;

/// Number of new calls of other keys that may start before a waiting call, beyond the attempts of
/// its own key. Fair queueing is off by one call of each key, and the call waits for one round.
const PASSING_CALLS_MAX: usize = 3;

/// Returns the policies of a job. Only [`LIMITED`] has any.
pub(crate) fn customer_policies(job: &str) -> Vec<Param> {
    if job != LIMITED {
        return Vec::new();
    }

    let factor = |mutant| if env().has_mutant(mutant) { 10 } else { 1 };
    let job_concurrency = JOB_CONCURRENCY * factor(Mutant::JobConcurrencyRaised);
    let key_concurrency = factor(Mutant::GroupKeyConcurrencyRaised);
    let key_rate = KEY_RATE_PER_SECOND * factor(Mutant::GroupKeyRateRaised);
    vec![
        Param::new("concurrency", job_concurrency.to_string()),
        Param::new("group_key_concurrency", key_concurrency.to_string()),
        Param::new("group_key_rate", format!("{key_rate}/s")),
    ]
}

/// Returns the calls of one request, in which a busy customer comes before the others.
pub(crate) fn random_customer_calls(chance: &mut SeededRng) -> Vec<NewCall> {
    let (job, customers) = if chance.chance_permille(500) {
        (FAIR, ["ann", "ann", "ann", "ann", "ann", "bob"])
    } else {
        (LIMITED, ["ann", "ann", "ann", "bob", "bob", "eve"])
    };

    let drops_keys = job == FAIR && env().has_mutant(Mutant::GroupKeyDropped);
    let call_of = |customer: &str| NewCall {
        args: format!("\"{job}/{customer}\"").into(),
        group_key: if drops_keys { None } else { Some(customer.to_owned()) },
        ..new_call(job)
    };
    customers.map(call_of).into()
}

/// Whether a call of [`LIMITED`] would exceed a limit on calls at once. Each call is given by its
/// arguments, which are `JOB/CUSTOMER`.
pub(crate) fn exceeds_concurrency<'a>(
    starting: &str,
    running: impl Iterator<Item = &'a String>,
) -> bool {
    if !starting.starts_with(LIMITED) {
        return false;
    }

    let of_job: Vec<_> = running.filter(|other| other.starts_with(LIMITED)).collect();
    of_job.len() >= JOB_CONCURRENCY || of_job.iter().any(|other| *other == starting)
}

/// Checks the rates and the turns of the keys, by the attempts that the cluster has recorded.
pub(crate) fn check_customers(env: &Environment, calls: &[Run]) {
    let mut limited_starts: BTreeMap<_, Vec<i64>> = BTreeMap::new();
    let mut fair_calls = Vec::new();
    for call in calls {
        match job_and_customer(call) {
            Some((LIMITED, customer)) => {
                let times = call.attempts.iter().map(|attempt| attempt.assigned_at.as_millis());
                limited_starts.entry(customer).or_default().extend(times);
            }
            Some((FAIR, customer)) => fair_calls.push((customer, call)),
            _ => {}
        }
    }

    for (customer, times) in limited_starts {
        if let Some(starts) = find_excess_starts(times, KEY_RATE_PER_SECOND) {
            env.record_finding(format!("the starts at {starts:?} exceed the rate of {customer}"));
        }
    }

    for (customer, call) in &fair_calls {
        if let Some(passing) = find_unfair_starts(customer, call, &fair_calls) {
            env.record_finding(format!("call {} of {customer} waits for {passing:?}", call.id));
        }
    }
}

fn job_and_customer(call: &Run) -> Option<(&str, &str)> {
    let arguments = str::from_utf8(&call.call.as_ref()?.arguments).ok()?;
    arguments.trim_matches('"').split_once('/')
}

/// Returns the calls of other customers that have started while `call` waited for its first
/// attempt, if they are more than the turns allow.
fn find_unfair_starts(customer: &str, call: &Run, all: &[(&str, &Run)]) -> Option<Vec<RunId>> {
    let start: AttemptToken = call.attempts.first()?.token;

    let mut own_attempts = 0;
    let mut passing = Vec::new();
    for (other_customer, other) in all {
        for (position, attempt) in other.attempts.iter().enumerate() {
            let is_meanwhile = attempt.assigned_at > call.scheduled_at && attempt.token < start;
            if is_meanwhile && *other_customer == customer {
                own_attempts += 1;
            } else if is_meanwhile && position == 0 {
                passing.push(other.id);
            }
        }
    }

    if passing.len() > own_attempts + PASSING_CALLS_MAX { Some(passing) } else { None }
}
