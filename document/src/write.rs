//! Writes a task as a document. Reading that document back gives the same task.
//!
//! Exports and updates rely on that round trip. Most values that equal their default are left out,
//! to keep documents short.

use std::collections::BTreeMap;

use sched_core::Timestamp;
use sched_core::ids::TaskRef;
use sched_core::schedule::{
    Bounds, ClosedTimePolicy, DstPolicy, RequiredOutcome, Schedule, format_duration,
};
use sched_core::task::{PolicySpec, TaskSpec};
use sched_proto::action::Action;

use crate::document::Document;
use crate::field::{ValueKind, field, fields, name};

impl Document {
    /// Converts a task to a document. The action is omitted if only a newer release can decode it.
    pub fn from_spec(task: &TaskSpec) -> Self {
        let mut document = Self::default();

        if task.namespace != "default" {
            document.write_field(name::NAMESPACE, [&task.namespace]);
        }
        document.write_field(name::NAME, &task.name);
        document.write_map(name::LABELS, &task.labels);
        if !task.owner.is_empty() {
            document.write_field(name::OWNER, [&task.owner]);
        }
        if !task.description.is_empty() {
            document.write_field(name::DESCRIPTION, [&task.description]);
        }
        document.write_field(name::PARAMS, crate::params::write(&task.params));

        // Omit the time zone of a cron or rrule schedule if it is UTC, because these schedules
        // store UTC even if the user gave no zone. Other schedules store a zone only if the user
        // stated it, so their zone is always written.
        let zone = task.time_zone().filter(|zone| *zone != "UTC" || task.zone.is_some());
        document.write_field(name::SCHEDULE_TZ, zone);
        document.write_schedule(&task.schedule);
        document.write_schedule_bounds(&task.bounds);

        if let Ok(action) = Action::decode(&task.action.bytes) {
            document.write_action(action);
        }
        document.write_policy(&task.policy);

        document
    }

    /// Sets a field. If `items` is empty, the field is omitted.
    pub(crate) fn write_field<T: ToString>(
        &mut self,
        name: &str,
        items: impl IntoIterator<Item = T>,
    ) {
        let field = field(name);
        debug_assert!(field.is_some(), "{name} is a field");
        if let Some(field) = field {
            self.set(field, items.into_iter().map(|item| item.to_string()).collect());
        }
    }

    pub(crate) fn write_map(&mut self, name: &str, map: &BTreeMap<String, String>) {
        self.write_field(name, sched_core::text::format_pairs(map));
    }

    pub(crate) fn write_duration(&mut self, name: &str, ms: Option<u64>) {
        self.write_field(name, ms.map(format_duration));
    }

    /// Writes a field from bytes, which need not be UTF-8.
    pub(crate) fn write_content(&mut self, name: &str, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let Some(field) = field(name) else { return };

        // Store the content as JSON text only if it is already normalized. JSON text that is not
        // normalized would yield different bytes when the document is parsed again.
        let normalized =
            serde_json::from_slice::<serde_json::Value>(bytes).map(|value| value.to_string());
        match normalized {
            Ok(text) if field.form == ValueKind::Json && text.as_bytes() == bytes => {
                self.set(field, vec![text])
            }
            _ => self.set_bytes(field, bytes.to_vec()),
        }
    }

    fn write_schedule(&mut self, schedule: &Schedule) {
        match schedule {
            Schedule::Now => {}
            Schedule::At(at) => self.write_field(name::SCHEDULE_AT, [at]),
            Schedule::In { delay_ms } => self.write_duration(name::SCHEDULE_IN, Some(*delay_ms)),
            Schedule::Every { every_ms, anchor } => {
                self.write_duration(name::SCHEDULE_EVERY, Some(*every_ms));
                if *anchor != Timestamp::EPOCH {
                    self.write_field(name::SCHEDULE_ANCHOR, [anchor]);
                }
            }
            Schedule::Cron { expr, zone: _, dst } => {
                self.write_dst_policy(*dst);
                self.write_field(name::SCHEDULE_CRON, [expr]);
            }
            Schedule::Rrule { rules, dtstart, rdates, exdates, zone: _, dst } => {
                self.write_dst_policy(*dst);
                self.write_field(name::SCHEDULE_RRULE, rules);
                self.write_field(name::SCHEDULE_DTSTART, [dtstart]);
                self.write_field(name::SCHEDULE_RDATE, rdates);
                self.write_field(name::SCHEDULE_EXDATE, exdates);
            }
            Schedule::Manual => self.write_field(name::SCHEDULE_MANUAL, [true]),
            Schedule::After { parents, on, each } => {
                let form = if *each { name::SCHEDULE_AFTER_EACH } else { name::SCHEDULE_AFTER };
                self.write_field(form, parents.iter().map(id_or_name));
                if *on != RequiredOutcome::Success {
                    self.write_field(name::SCHEDULE_ON, [on.as_str()]);
                }
            }
            Schedule::Before { event, before_ms } => {
                self.write_field(name::SCHEDULE_AT, [event]);
                self.write_duration(name::SCHEDULE_BEFORE, Some(*before_ms));
            }
        }
    }

    fn write_dst_policy(&mut self, dst: DstPolicy) {
        if dst != DstPolicy::default() {
            self.write_field(name::SCHEDULE_DST, [dst.as_str()]);
        }
    }

    fn write_schedule_bounds(&mut self, bounds: &Bounds) {
        self.write_field(name::SCHEDULE_NOT_BEFORE, bounds.not_before);
        self.write_field(name::SCHEDULE_UNTIL, bounds.until);
        self.write_field(name::SCHEDULE_EXPIRES, bounds.expires);
        self.write_field(name::SCHEDULE_COUNT, bounds.count);
        self.write_duration(name::SCHEDULE_JITTER, bounds.jitter.map(|jitter| jitter.ms));
        self.write_field(name::SCHEDULE_CALENDARS, &bounds.calendars);
        if bounds.on_closed != ClosedTimePolicy::Skip {
            self.write_field(name::SCHEDULE_ON_CLOSED, [bounds.on_closed.as_str()]);
        }
    }

    fn write_action(&mut self, mut action: Action) {
        // The table of fields maps most members of an action to their fields.
        for field in fields() {
            if let Some(slot) = (field.slot)(&mut action) {
                slot.write(self, &field.name);
            }
        }

        // The other members need their own conversion.
        match action {
            Action::Command(_) | Action::Container(_) => {}
            Action::Http(http) => {
                self.write_field(name::ACTION_HTTP, [format!("{} {}", http.method, http.url)])
            }
            Action::Kubernetes(kubernetes) => {
                self.write_content(name::ACTION_KUBERNETES, &kubernetes.job)
            }
            Action::Sample(sample) => {
                let word = if sample.succeed { "ok" } else { "fail" };
                let text = match sample.duration_ms {
                    0 => word.to_owned(),
                    ms => format!("{word},{ms}"),
                };
                self.write_field(name::ACTION_SAMPLE, [text]);
            }
            Action::Mail(mail) => {
                self.write_field(name::ACTION_MAIL_SUBJECT, [mail.subject]);
                self.write_content(name::ACTION_MAIL_TEXT, mail.text.as_bytes());
            }
            Action::Watched(watched) => {
                let fields = serde_json::json!({
                    "id": watched.id,
                    "user": watched.user,
                    "command": watched.command,
                    "hides_exit_code": watched.hides_exit_code,
                });
                self.write_content(name::ACTION_WATCHED, fields.to_string().as_bytes());
            }
            Action::Worker(worker) => self.write_content(name::ACTION_PAYLOAD, &worker.payload),
        }
    }

    /// Writes the policies that a task sets. A policy with several values becomes a list.
    fn write_policy(&mut self, policy: &PolicySpec) {
        let mut texts_by_name: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (name, text) in policy.pairs() {
            texts_by_name.entry(name).or_default().push(text);
        }

        for (name, texts) in texts_by_name {
            self.write_field(&format!("policy.{name}"), texts);
        }
    }
}

/// Returns the id of a task, or its name without the namespace.
fn id_or_name(task: &TaskRef) -> String {
    match task {
        TaskRef::Id(id) => id.to_string(),
        TaskRef::Name { name, .. } => name.clone(),
    }
}
