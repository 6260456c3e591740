//! JSON properties that are derived from the fields marked `(json) = COMPUTED`.
//!
//! These properties only restate a message's data in a more convenient form, so nodes do not send
//! them over gRPC. They are computed from the message alone, so they cannot reveal anything that
//! the node has hidden from a viewer.

use sched_core::text::hex;

use super::properties::Properties;
use crate::show::{
    Instant, State, decode_result, decode_task_spec, format_epoch_day, next_run_time,
};
use crate::v1;

impl v1::Task {
    pub(super) fn add_computed(&self, out: &mut impl Properties) {
        let empty = v1::TaskSpec::default();
        let spec = self.spec.as_ref().unwrap_or(&empty);
        out.add("name", "Its name, which is unique in the namespace.", &spec.name);
        out.add("namespace", "Its namespace.", &spec.namespace);
        out.add("labels", "Its labels.", &spec.labels);
        out.add("owner", "Its owner.", &spec.owner);
        out.add("description", "Free text.", &spec.description);

        let decoded_spec = decode_task_spec(self);
        let zone = decoded_spec.as_ref().and_then(|spec| spec.time_zone());
        add_zone(out, zone.unwrap_or_default());
        let schedule = decoded_spec.map(|spec| spec.schedule.to_string());
        out.add("schedule", "Its schedule in one line.", schedule.unwrap_or_default());
        out.add("action", "Its action in one line.", self.action_line());

        out.add("paused", "Whether it is paused.", self.pause.is_some());
        out.add("next_run", "When it is due next.", next_run_time(self.next_run));
        out.add(
            "searched_again_at",
            "When a search for the next run that gave up continues.",
            self.searched_again_at(),
        );
        out.add("live", "Its runs that are alive.", self.run_names(&self.live));
        out.add(
            "deferred",
            "Its runs that wait for the live ones to end.",
            self.run_names(&self.deferred),
        );
    }
}

impl v1::TaskReply {
    pub(super) fn add_computed(&self, out: &mut impl Properties) {
        out.add("next_run", "When it is due next.", next_run_time(self.next_run));
    }
}

impl v1::Run {
    pub(super) fn add_computed(&self, out: &mut impl Properties) {
        let id = self.id.unwrap_or_default();
        out.add("run", "Its id.", id);
        out.add("task", "Id of its task.", id.task);
        add_zone(out, &self.zone);
        add_usage(out, self.usage);
    }
}

impl v1::Attempt {
    pub(super) fn add_computed(&self, out: &mut impl Properties) {
        out.add("token", "Log position of its assignment.", self.token());
        add_usage(out, self.usage);
    }
}

impl v1::GetRunReply {
    pub(super) fn add_computed(&self, out: &mut impl Properties) {
        let attempts = self.run.as_ref().map(|run| run.attempts.as_slice());
        out.add("attempt_list", "The newest attempts, oldest first.", attempts.unwrap_or_default());
        out.add(
            "output_tail",
            "The end of the output, as text.",
            String::from_utf8_lossy(&self.output_tail),
        );
        out.add(
            "result",
            "Its result: the value if it is JSON, otherwise a string.",
            decode_result(&self.result),
        );
        out.add_if_some(
            "args",
            "The arguments of a call, while they are stored.",
            decode_result(&self.args),
        );
    }
}

impl v1::WatchGone {
    pub(super) fn add_computed(&self, out: &mut impl Properties) {
        // The run number 0 means that the task itself was deleted.
        let run_id = v1::RunId { task: self.task, number: self.run };
        out.add("run", "Absent for the task itself.", (self.run > 0).then_some(run_id));
    }
}

impl v1::StatusReply {
    pub(super) fn add_computed(&self, out: &mut impl Properties) {
        let state =
            if self.confirmed { State(self.state()).to_string() } else { "NO QUORUM".to_owned() };
        out.add(
            "state",
            "`RUNNING`, `SHUTDOWN`, or `NO QUORUM`: then only local tasks start.",
            state,
        );
    }
}

impl v1::Node {
    pub(super) fn add_computed(&self, out: &mut impl Properties) {
        let reason = self.worker_fault.as_ref().map(|fault| &fault.reason);
        out.add("worker_fault", "Why its own worker takes no runs.", reason);
    }
}

impl v1::CheckReply {
    pub(super) fn add_computed(&self, out: &mut impl Properties) {
        out.add("ok", "No error was found.", self.is_ok());
        out.add("findings", "What was found, the worst first.", &self.findings);
    }
}

impl v1::Finding {
    pub(super) fn add_computed(&self, out: &mut impl Properties) {
        out.add("severity", "How serious it is.", State(self.severity_or_error()));
    }
}

impl v1::Problem {
    pub(super) fn add_computed(&self, out: &mut impl Properties) {
        out.add("text", "What is wrong.", self.sentence());
    }
}

impl v1::Calendar {
    pub(super) fn add_computed(&self, out: &mut impl Properties) {
        let days: Vec<String> = self.days.iter().copied().map(format_epoch_day).collect();
        out.add("days", "Closed days, such as `2027-12-24`.", days);
    }
}

impl v1::Worker {
    pub(super) fn add_computed(&self, out: &mut impl Properties) {
        let drain = self.drain.as_ref();
        let since = drain.map(|drain| Instant::from(drain.since_unix_ms));
        let note = drain.map(|drain| &drain.note).filter(|note| !note.is_empty());

        out.add("drained", "Whether it gets no new runs.", drain.is_some());
        out.add("drained_since", "When it was drained.", since);
        out.add("drain_note", "Why it was drained.", note);
    }
}

impl v1::AuditLine {
    pub(super) fn add_computed(&self, out: &mut impl Properties) {
        out.add("previous_sha256", "SHA-256 of the previous line.", hex(&self.previous_sha256));
    }
}

fn add_zone(out: &mut impl Properties, zone: &str) {
    let zone = if zone.is_empty() { "UTC" } else { zone };
    out.add("time_zone", "IANA name of the zone of the task's times.", zone);
}

fn add_usage(out: &mut impl Properties, usage: Option<v1::ResourceUsage>) {
    let cpu_ms = usage.map(|usage| usage.cpu_ms);
    out.add_if_some("cpu_ms", "Processor time of all processes of a command.", cpu_ms);

    let peak = usage.map(|usage| usage.memory_peak_bytes);
    out.add_if_some("memory_peak_bytes", "Peak resident memory of its largest process.", peak);
}
