//! Formats the jobs of applications for display.

use sched_proto::show::decode_task_spec;
use sched_proto::v1::{self, CallChange};

use super::time::{format_age, format_duration};
use super::{format_key_values, format_section};

/// Returns the calls of a job, or `None` for a dequeued job, and for a periodic job that nobody
/// calls: verbs treat these like any task.
pub(crate) fn calls_of(task: &v1::Task) -> Option<&v1::Job> {
    let job = task.job.as_ref().filter(|_| task.state() != v1::TaskState::Terminated)?;
    (has_open_calls(job) || job.finished > 0 || !decode_task_spec(task)?.schedule.is_periodic())
        .then_some(job)
}

/// Whether any call is unfinished, or has failed and needs attention.
pub(crate) fn has_open_calls(job: &v1::Job) -> bool {
    [job.scheduled, job.waiting, job.running, job.failed] != [0; 4]
}

pub(crate) fn format_counts(job: &v1::Job) -> String {
    format!(
        "{} scheduled, {} waiting, {} running, {} failed",
        job.scheduled, job.waiting, job.running, job.failed
    )
}

/// Formats the result of a sweep, or its progress: `412 retried, 1000 of 5000 examined`.
pub(crate) fn format_sweep(sweep: &v1::Sweep) -> String {
    let verb = match sweep.change() {
        CallChange::Retry => "retried",
        CallChange::Dismiss => "dismissed",
        _ => "cancelled",
    };
    let mut text = format!("{} {verb}", sweep.changed);
    if sweep.skipped > 0 {
        text += &format!(
            ", {} skipped (use `resolve RUN` if LOST, `retry RUN` if the key was reused)",
            sweep.skipped
        );
    }
    if !sweep.done {
        text += &format!(", {} of {} examined", sweep.examined, sweep.total);
    }
    text
}

/// Formats the sections that `get` adds for a job.
pub(super) fn job_details(job: &v1::Job) -> String {
    let outlook = job
        .drained_in_ms
        .map_or("not shrinking".into(), |ms| format!("gone in {}", format_duration(ms)));
    let summary = format_key_values(&[
        ("calls", Some(format!("{}, {} finished", format_counts(job), job.finished))),
        (
            "per minute",
            Some(format!("{} arrive, {} end", job.arrivals_per_minute, job.ends_per_minute)),
        ),
        ("backlog", job.oldest_unix_ms.map(|due| format!("{} old, {outlook}", format_age(due)))),
        ("workers", Some(job.workers.to_string())),
        (
            "versions",
            (job.versions > 1)
                .then(|| format!("{}; new options hold once they agree", job.versions)),
        ),
    ]);
    let overrides = job.overrides.iter().map(|policy| {
        let in_code = policy.in_code.as_deref().unwrap_or("not set");
        (policy.name.clone(), format!("{} (in the code: {in_code})", policy.value))
    });
    let causes = job
        .causes
        .iter()
        .map(|cause| (cause.id.clone(), format!("{} × {}", cause.count, cause.title)));
    let sweeps = job.sweeps.iter().map(|sweep| (sweep.number.to_string(), format_sweep(sweep)));
    format!("\n{summary}")
        + &format_section("failures, by the id for --cause", causes.collect())
        + &format_section("sweeps", sweeps.collect())
        + &format_section("overrides, until `update --unset`", overrides.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sweep_with_skipped_calls_names_the_next_step() {
        let text = format_sweep(&v1::Sweep { skipped: 1, done: true, ..Default::default() });
        assert!(text.contains("`resolve RUN`") && text.contains("`retry RUN`"), "{text}");
    }
}
