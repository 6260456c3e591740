//! Formats the jobs of applications for display.
//!
//! A job is a task that an application defines, and its runs are *calls*. `v1::Job` is the part of
//! such a task that counts its calls. A *sweep* retries, cancels or dismisses many of them in the
//! background.

use sched_proto::show::decode_task_spec;
use sched_proto::v1::{self, CallChange};

use super::time::{format_age, format_duration};
use super::{format_key_values, format_section};

/// Returns the calls of a job. Returns `None` for a dequeued job, and for a periodic job without
/// calls, because verbs treat these like any other task.
pub(crate) fn calls_of(task: &v1::Task) -> Option<&v1::Job> {
    let job = task.job.as_ref()?;
    if task.state() == v1::TaskState::Terminated {
        return None;
    }
    if has_open_calls(job) || job.finished > 0 {
        return Some(job);
    }

    let is_periodic = decode_task_spec(task)?.schedule.is_periodic();
    if is_periodic { None } else { Some(job) }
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
            ", {} skipped (use `resolve RUN` if LOST, `retry RUN` if the key was reused or the \
             parent has finished; with --from, calls need that step and no approvers)",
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
    let causes = job
        .causes
        .iter()
        .map(|cause| (cause.id.clone(), format!("{} × {}", cause.count, cause.title)));
    let sweeps = job.sweeps.iter().map(|sweep| (sweep.number.to_string(), format_sweep(sweep)));
    let overrides = job.overrides.iter().map(|policy| {
        let in_code = policy.in_code.as_deref().unwrap_or("not set");
        (policy.name.clone(), format!("{} (in the code: {in_code})", policy.value))
    });

    let mut text = format!("\n{}", format_job_summary(job));
    text += &format_section("failures, by the id for --cause", causes.collect());
    text += &format_section("sweeps", sweeps.collect());
    text += &format_section("overrides, until `update --unset`", overrides.collect());
    text
}

/// Formats the `key  value` lines about a job's calls, backlog and workers.
fn format_job_summary(job: &v1::Job) -> String {
    let calls = format!("{}, {} finished", format_counts(job), job.finished);
    let rates = format!("{} arrive, {} end", job.arrivals_per_minute, job.ends_per_minute);

    let outlook = match job.drained_in_ms {
        Some(ms) => format!("gone in {}", format_duration(ms)),
        None if job.paused_group_keys > 0 => "no end in sight".to_owned(),
        None => "not shrinking".to_owned(),
    };
    let backlog = job.oldest_unix_ms.map(|due| format!("{} old, {outlook}", format_age(due)));
    let versions =
        (job.versions > 1).then(|| format!("{}; new options hold once they agree", job.versions));
    let group_keys = (job.configured_group_keys > 0).then(|| {
        let v1::Job { configured_group_keys: all, paused_group_keys: paused, .. } = job;
        format!("{all} with settings, {paused} of them paused; `schedcli group-keys` lists them")
    });

    format_key_values(&[
        ("calls", Some(calls)),
        ("per minute", Some(rates)),
        ("backlog", backlog),
        ("waits", job.waits.map(format_percentiles)),
        ("durations", job.durations.map(format_percentiles)),
        ("group keys", group_keys),
        ("workers", Some(job.workers.to_string())),
        ("versions", versions),
    ])
}

fn format_percentiles(percentiles: v1::Percentiles) -> String {
    let v1::Percentiles { p50_ms, p95_ms, p99_ms } = percentiles;
    let [p50, p95, p99] = [p50_ms, p95_ms, p99_ms].map(format_duration);
    format!("p50 {p50}, p95 {p95}, p99 {p99}, in the last hour")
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
