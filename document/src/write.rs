//! Writes a task as a document, which gives the same task when it is read again.

use crate::document::Document;
use crate::field::{Form, field};
use crate::secret;
use sched_core::Timestamp;
use sched_core::ids::TaskRef;
use sched_core::schedule::{Bounds, DstPolicy, Ending, OnClosed, Schedule, format_duration};
use sched_core::task::TaskSpec;
use sched_proto::action::{Action, ContainerAction, Header, PullPolicy, SecretRef};
use std::collections::BTreeMap;

impl Document {
    /// Writes a task. An action that only a newer release knows is left out.
    pub fn of(task: &TaskSpec) -> Self {
        let mut document = Self::default();
        if task.namespace != "default" {
            document.write("namespace", [&task.namespace]);
        }
        document.write("name", &task.name);
        document.write_map("labels", &task.labels);
        document.write("owner", Some(&task.owner).filter(|owner| !owner.is_empty()));
        document.write("description", Some(&task.description).filter(|text| !text.is_empty()));
        document.write("schedule.tz", task.time_zone().filter(|zone| *zone != "UTC"));
        document.write_schedule(&task.schedule);
        document.write_bounds(&task.bounds);
        if let Ok(action) = Action::decode(&task.action.bytes) {
            document.write_action(action);
        }
        let mut policies: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (name, text) in task.policy.pairs() {
            policies.entry(name).or_default().push(text);
        }
        for (name, texts) in policies {
            document.write(&format!("policy.{name}"), texts);
        }
        document
    }

    /// Writes a field; without items it is left out.
    fn write<T: ToString>(&mut self, name: &str, items: impl IntoIterator<Item = T>) {
        let field = field(name);
        debug_assert!(field.is_some(), "{name} is a field");
        if let Some(field) = field {
            self.set(field, items.into_iter().map(|item| item.to_string()).collect());
        }
    }

    fn write_map(&mut self, name: &str, map: &BTreeMap<String, String>) {
        self.write(name, map.iter().map(|(key, value)| format!("{key}={value}")));
    }

    fn write_secrets(&mut self, name: &str, map: &BTreeMap<String, SecretRef>) {
        let pair = |(key, secret): (&String, &SecretRef)| format!("{key}={}", secret::write(secret));
        self.write(name, map.iter().map(pair));
    }

    fn write_duration(&mut self, name: &str, ms: Option<u64>) {
        self.write(name, ms.map(format_duration));
    }

    /// Writes content, which may be no text.
    fn write_content(&mut self, name: &str, bytes: &[u8]) {
        if let Some(field) = field(name).filter(|_| !bytes.is_empty()) {
            let json = serde_json::from_slice::<serde_json::Value>(bytes).map(|value| value.to_string());
            match json {
                // JSON in its one form is written as JSON.
                Ok(text) if field.form == Form::Json && text.as_bytes() == bytes => self.set(field, vec![text]),
                _ => self.set_bytes(field, bytes.to_vec()),
            }
        }
    }

    fn write_headers(&mut self, name: &str, headers: &[Header]) {
        self.write(
            name,
            headers
                .iter()
                .map(|header| format!("{}: {}", header.name, header.value)),
        );
    }

    fn write_schedule(&mut self, schedule: &Schedule) {
        let mut write_dst = |dst: DstPolicy| {
            let word = Some(dst.as_str()).filter(|_| dst != DstPolicy::default());
            self.write("schedule.dst", word);
        };
        match schedule {
            Schedule::Now => {}
            Schedule::At(at) => self.write("schedule.at", [at]),
            Schedule::In { delay_ms } => self.write_duration("schedule.in", Some(*delay_ms)),
            Schedule::Every { every_ms, anchor } => {
                self.write_duration("schedule.every", Some(*every_ms));
                self.write(
                    "schedule.anchor",
                    Some(anchor).filter(|anchor| **anchor != Timestamp::EPOCH),
                );
            }
            Schedule::Cron { expr, zone: _, dst } => {
                write_dst(*dst);
                self.write("schedule.cron", [expr]);
            }
            Schedule::Rrule {
                rules,
                dtstart,
                rdates,
                exdates,
                zone: _,
                dst,
            } => {
                write_dst(*dst);
                self.write("schedule.rrule", rules);
                self.write("schedule.dtstart", [dtstart]);
                self.write("schedule.rdate", rdates);
                self.write("schedule.exdate", exdates);
            }
            Schedule::Manual => self.write("schedule.manual", [true]),
            Schedule::After { parents, on, each } => {
                let name = |parent: &TaskRef| match parent {
                    TaskRef::Id(id) => id.to_string(),
                    TaskRef::Name { name, .. } => name.clone(),
                };
                let form = if *each { "schedule.after_each" } else { "schedule.after" };
                self.write(form, parents.iter().map(name));
                self.write("schedule.on", Some(on.as_str()).filter(|_| *on != Ending::Success));
            }
            Schedule::Before { event, before_ms } => {
                self.write("schedule.at", [event]);
                self.write_duration("schedule.before", Some(*before_ms));
            }
        }
    }

    fn write_bounds(&mut self, bounds: &Bounds) {
        self.write("schedule.not_before", bounds.not_before);
        self.write("schedule.until", bounds.until);
        self.write("schedule.expires", bounds.expires);
        self.write("schedule.count", bounds.count);
        self.write_duration("schedule.jitter", bounds.jitter.map(|jitter| jitter.ms));
        self.write("schedule.calendars", &bounds.calendars);
        let on_closed = bounds.on_closed;
        self.write(
            "schedule.on_closed",
            Some(on_closed.as_str()).filter(|_| on_closed != OnClosed::Skip),
        );
    }

    fn write_action(&mut self, action: Action) {
        match action {
            Action::Command(command) => {
                let limits = command.limits.unwrap_or_default();
                self.write("action.command", command.argv);
                self.write("action.dir", command.dir);
                self.write_map("action.env", &command.env);
                self.write_content("action.stdin", &command.stdin);
                self.write("action.success_code", command.success_codes);
                self.write("action.user", command.user);
                self.write_duration(
                    "action.limit_cpu",
                    limits.cpu_s.map(|seconds| seconds.saturating_mul(1000)),
                );
                self.write("action.limit_memory", limits.memory_bytes);
                self.write("action.limit_files", limits.files);
                self.write("action.keep_processes", command.keep_processes.then_some(true));
                self.write_secrets("action.secret_env", &command.secret_env);
                self.write("action.secret_input", command.secret_input.as_ref().map(secret::write));
            }
            Action::Http(http) => {
                self.write("action.http", [format!("{} {}", http.method, http.url)]);
                self.write_headers("action.header", &http.headers);
                self.write_content("action.body", &http.body);
                self.write("action.http_status", http.success_statuses);
                self.write_duration("action.http_timeout", http.timeout_ms);
                self.write("action.expect", http.expect);
                self.write_headers("action.expect_header", &http.expect_headers);
                self.write_secrets("action.secret_header", &http.secret_headers);
                self.write("action.secret_input", http.secret_input.as_ref().map(secret::write));
            }
            Action::Container(container) => self.write_container(container),
            Action::Kubernetes(kubernetes) => self.write_content("action.kubernetes", &kubernetes.job),
            Action::Sample(sample) => {
                let word = if sample.succeed { "ok" } else { "fail" };
                let text = match sample.duration_ms {
                    0 => word.to_owned(),
                    ms => format!("{word},{ms}"),
                };
                self.write("action.sample", [text]);
            }
            Action::Mail(mail) => {
                self.write("action.mail.to", mail.to);
                self.write("action.mail.cc", mail.cc);
                self.write("action.mail.from", mail.from);
                self.write("action.mail.subject", [mail.subject]);
                self.write_content("action.mail.text", mail.text.as_bytes());
            }
            Action::Worker(worker) => {
                self.write("action.queue", [worker.queue]);
                self.write_content("action.payload", &worker.payload);
                self.write_duration("action.progress_timeout", worker.progress_timeout_ms);
            }
        }
    }

    fn write_container(&mut self, container: ContainerAction) {
        let pull = match container.pull() {
            PullPolicy::Unspecified | PullPolicy::Missing => None,
            PullPolicy::Always => Some("always"),
            PullPolicy::Never => Some("never"),
        };
        let limits = container.limits.unwrap_or_default();
        let volumes = container.volumes.iter().map(|volume| {
            let mode = if volume.read_only { ":ro" } else { "" };
            format!("{}:{}{mode}", volume.source, volume.target)
        });
        self.write("action.volume", volumes);
        self.write("action.image", [container.image]);
        self.write("action.command", container.command);
        self.write("action.entrypoint", container.entrypoint);
        self.write("action.dir", container.dir);
        self.write_map("action.env", &container.env);
        self.write_secrets("action.secret_env", &container.secret_env);
        self.write("action.success_code", container.success_codes);
        self.write("action.user", container.user);
        self.write("action.limit_memory", limits.memory_bytes);
        self.write("action.cpus", limits.millicpus.map(processors));
        self.write("action.pull", pull);
        self.write("action.network", container.network);
        self.write("action.privileged", container.privileged.then_some(true));
    }
}

/// Writes a number of processors: 500 thousandths are 0.5.
fn processors(thousandths: u32) -> String {
    let text = format!("{}.{:03}", thousandths / 1000, thousandths % 1000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}
