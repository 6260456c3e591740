//! Turns a document into a task. Every value is parsed and checked here, and each error names its
//! field. A field that would have no effect is rejected instead of ignored. Checks that need the
//! cluster's state are left to the node.
//!
//! A task has one *form* of schedule, such as `schedule.cron`, and one *kind* of action, such as
//! `action.http`. A document *selects* each by setting that field ([`SCHEDULE_FIELDS`],
//! [`ACTION_FIELDS`]), and runs at once if it selects no schedule. Most other fields apply only to
//! some forms or kinds. [`Document::to_task`] first checks that the fields fit together, then
//! parses each of them, and finally validates the task as a whole.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::str::FromStr;

use jiff::tz::TimeZone;
use sched_core::ids::TaskRef;
use sched_core::schedule::{
    Bounds, ClosedTimePolicy, DstPolicy, Jitter, Recurrence, RequiredOutcome, Schedule, Zones,
    parse_duration,
};
use sched_core::task::{Policy, PolicySpec, TaskSpec, validate};
use sched_core::{Rejection, Timestamp};
use sched_proto::action::{
    Action, HttpAction, KubernetesAction, MailAction, SampleAction, WatchedAction, WorkerAction,
};
use sched_proto::convert::from_wire::ceil_to_second;
use sched_proto::convert::{from_wire, to_wire};
use sched_proto::{params, redact, v1};

use crate::document::Document;
use crate::field::{ACTION_FIELDS, Field, NO_SCHEDULE, SCHEDULE_FIELDS, fields, name};
use crate::instant::parse_instant;
use crate::yaml::{self, AliasPolicy};

/// Size limit for `is_quick_to_read`. A document of this size is parsed within microseconds.
const QUICK_BYTES_MAX: usize = 4096;

/// Context for reading documents.
pub struct Context<'a> {
    /// Time zone data.
    pub zones: &'a dyn Zones,
    /// The current time. Recurrence rules without a `dtstart` start at this time.
    pub now: Timestamp,
    /// Namespace for tasks that do not specify a namespace.
    pub namespace: &'a str,
    /// Base folder against which a relative `action.dir` is resolved.
    pub folder: &'a Path,
}

impl<'a> Context<'a> {
    /// Returns the context for a document that arrived over the network. It has no base folder for
    /// relative paths.
    pub fn for_network_document(zones: &'a dyn Zones, now: Timestamp, namespace: &'a str) -> Self {
        let folder = Path::new("");
        Self { zones, now, namespace, folder }
    }
}

/// A task as a document describes it.
#[derive(Clone, PartialEq, Debug)]
pub struct Task {
    /// The task.
    pub spec: TaskSpec,
    /// Accept an instant in the past, and run at once.
    pub late_ok: bool,
    /// The caller's own request id.
    pub request_id: Option<String>,
    /// Whether the recurrence rules start at the time when the task is accepted. If so, the
    /// `dtstart` in `spec` is only a placeholder.
    pub starts_when_accepted: bool,
}

impl Task {
    /// Converts a task definition from its protobuf message. Recurrence rules without a `dtstart`
    /// get `now` as a placeholder.
    ///
    /// # Errors
    /// The error names the invalid field.
    pub fn from_message(message: v1::TaskSpec, now: Timestamp) -> Result<Self, Rejection> {
        let form = message.schedule.as_ref().and_then(|schedule| schedule.form.as_ref());
        let starts_when_accepted = match form {
            Some(v1::schedule::Form::Rrule(rule)) => rule.dtstart_unix_ms.is_none(),
            _ => false,
        };

        Ok(Self {
            starts_when_accepted,
            spec: from_wire::task_spec(message, now)?,
            late_ok: false,
            request_id: None,
        })
    }

    /// Converts the task definition to the protobuf message for submitting it.
    pub fn to_message(&self) -> v1::TaskSpec {
        to_wire::task_spec_for_submit(&self.spec, self.starts_when_accepted)
    }
}

impl Document {
    /// Parses the document into a task, and validates all fields.
    ///
    /// # Errors
    /// The error names the invalid field and says what would be accepted.
    pub fn to_task(&self, context: &Context<'_>) -> Result<Task, Rejection> {
        self.check()?;

        let spec = self.task_spec(context)?;
        validate::validate_task_spec(&spec, &Policy::default())?;
        let action = Action::decode(&spec.action.bytes)?;
        redact::check_not_redacted(&action, &spec.policy)?;
        params::check_declarations(&spec)?;

        let starts_when_accepted =
            self.has(name::SCHEDULE_RRULE) && !self.has(name::SCHEDULE_DTSTART);
        Ok(Task {
            spec,
            late_ok: self.has(name::LATE_OK),
            request_id: self.text(name::REQUEST_ID).map(str::to_owned),
            starts_when_accepted,
        })
    }

    /// Parses the fields that define the task. The caller validates the result as a whole.
    fn task_spec(&self, context: &Context<'_>) -> Result<TaskSpec, Rejection> {
        let labels = self.parse_key_value_field(name::LABELS)?;
        let policy = self.policy()?;
        let params = crate::params::read(&self.field_bytes(name::PARAMS))?;
        let bounds = self.bounds(context)?;
        let schedule = self.schedule(context)?;
        let action = self.action(context)?.check_and_encode()?;

        // The task has a zone only for `at` and `every` schedules. A cron or rrule schedule
        // contains its own time zone.
        let has_task_zone = self.has(name::SCHEDULE_AT) || self.has(name::SCHEDULE_EVERY);
        let zone = if has_task_zone { self.text(name::SCHEDULE_TZ) } else { None };

        Ok(TaskSpec {
            namespace: self.text(name::NAMESPACE).unwrap_or(context.namespace).to_owned(),
            name: self.text(name::NAME).map(str::to_owned),
            labels,
            owner: self.text(name::OWNER).unwrap_or_default().to_owned(),
            description: self.text(name::DESCRIPTION).unwrap_or_default().to_owned(),
            policy,
            params,
            bounds,
            zone: zone.map(str::to_owned),
            ..TaskSpec::new(schedule, action)
        })
    }

    /// Whether the document is small, sets `action.queue`, and has no field that is slow to parse.
    /// For such a document, calling [`to_task`](Self::to_task) directly is faster than handing the
    /// work to another thread.
    pub fn is_quick_to_read(&self) -> bool {
        let slow_fields =
            [name::SCHEDULE_CRON, name::SCHEDULE_RRULE, name::SCHEDULE_TZ, name::PARAMS];
        self.has(name::ACTION_QUEUE)
            && !slow_fields.iter().any(|name| self.has(name))
            && self.text_bytes() <= QUICK_BYTES_MAX
    }

    /// Returns the policies that the document sets.
    pub(crate) fn policy(&self) -> Result<PolicySpec, Rejection> {
        let policies =
            fields().iter().filter_map(|field| Some((field, field.name.strip_prefix("policy.")?)));
        let pairs = policies
            .flat_map(|(field, name)| self.list(&field.name).iter().map(move |text| (name, text)));
        PolicySpec::parse(pairs)
    }

    /// Rejects input that would otherwise be silently ignored: an unknown keyword, a second
    /// schedule or action, or a field that does not apply to the chosen schedule or action.
    ///
    /// # Errors
    /// The error names the field.
    pub fn check(&self) -> Result<(), Rejection> {
        for field in fields() {
            if let Some(text) = self.text(&field.name) {
                field.form.check(text).map_err(|error| Rejection::invalid(&field.name, error))?;
            }
        }

        self.check_exclusive(&SCHEDULE_FIELDS)?;
        self.check_exclusive(&ACTION_FIELDS)?;

        for field in fields() {
            if self.has(&field.name) && !self.is_applicable(field) {
                return Err(inapplicable_field_error(field));
            }
        }
        Ok(())
    }

    /// Rejects a document that selects more than one of `alternatives`.
    fn check_exclusive(&self, alternatives: &[&str]) -> Result<(), Rejection> {
        let mut selected = alternatives.iter().filter(|name| self.selects(name));
        let Some(first) = selected.next() else { return Ok(()) };
        let Some(second) = selected.next() else { return Ok(()) };

        let section = first.split('.').next().unwrap_or_default();
        let message = format!("`{first}` is given too; a task has one {section}");
        Err(Rejection::invalid(*second, message))
    }

    /// Whether the document selects the form of schedule or the kind of action that `name` stands
    /// for.
    fn selects(&self, name: &str) -> bool {
        match name {
            NO_SCHEDULE => !SCHEDULE_FIELDS.iter().any(|form| self.has(form)),
            // If the document also names an image, the command runs in that container, so it does
            // not count as a separate command action.
            name::ACTION_COMMAND => self.has(name::ACTION_COMMAND) && !self.has(name::ACTION_IMAGE),
            _ => self.has(name),
        }
    }

    /// Whether `field` has a meaning for the document's schedule and action.
    fn is_applicable(&self, field: &Field) -> bool {
        if field.with.is_empty() || field.with.iter().any(|name| self.selects(name)) {
            return true;
        }

        // Allow the mail fields in a document that names no action, so that the error is about the
        // missing `action.mail.to`.
        let is_mail_field = field.with == [name::ACTION_MAIL_TO];
        is_mail_field && !ACTION_FIELDS.iter().any(|kind| self.has(kind))
    }

    /// Parses the field `name` with the function `parse`. Returns `None` if the field is absent.
    pub(crate) fn read<T>(
        &self,
        name: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, Rejection> {
        let Some(text) = self.text(name) else { return Ok(None) };
        let value = parse(text).map_err(|error| Rejection::invalid(name, error))?;
        Ok(Some(value))
    }

    /// Reads a duration, in milliseconds.
    pub(crate) fn duration(&self, name: &str) -> Result<Option<u64>, Rejection> {
        self.read(name, |text| parse_duration(text).map_err(|error| error.to_string()))
    }

    /// Reads whole numbers.
    pub(crate) fn numbers<T: FromStr>(&self, name: &str) -> Result<Vec<T>, Rejection> {
        let mut numbers = Vec::new();
        for text in self.list(name) {
            let Ok(number) = text.parse::<T>() else {
                let message =
                    format!("{text:?} is not a whole number in range; expected for example 10");
                return Err(Rejection::invalid(name, message));
            };
            numbers.push(number);
        }
        Ok(numbers)
    }

    /// Reads a mapping from its `KEY=VALUE` items. An empty or repeated key is an error.
    pub(crate) fn parse_key_value_field(
        &self,
        name: &str,
    ) -> Result<BTreeMap<String, String>, Rejection> {
        let mut map = BTreeMap::new();
        for item in self.list(name) {
            let Some((key, value)) = item.split_once('=').filter(|(key, _)| !key.is_empty()) else {
                let example = match name {
                    name::ACTION_SECRET_ENV => "PGPASSWORD=db-password",
                    name::ACTION_SECRET_HEADER => "Authorization=Bearer {api}",
                    _ => "gpu=yes",
                };
                let message = format!("{item:?} is not KEY=VALUE, for example {example}");
                return Err(Rejection::invalid(name, message));
            };

            let earlier_value = map.insert(key.to_owned(), value.to_owned());
            if earlier_value.is_some() {
                return Err(Rejection::invalid(name, format!("{key:?} is given twice")));
            }
        }
        Ok(map)
    }

    fn zone(&self, context: &Context<'_>) -> Result<Option<TimeZone>, Rejection> {
        self.read(name::SCHEDULE_TZ, |name| {
            context.zones.zone(name).ok_or_else(|| {
                format!(
                    "{name:?} is not a known time zone; expected an IANA name such as \
                     Europe/Zurich"
                )
            })
        })
    }

    /// Reads instants. Local times are in the zone `schedule.tz`.
    fn instants(&self, name: &str, context: &Context<'_>) -> Result<Vec<Timestamp>, Rejection> {
        let zone = self.zone(context)?;
        let parse = |text: &String| {
            parse_instant(text, zone.as_ref()).map_err(|error| Rejection::invalid(name, error))
        };
        self.list(name).iter().map(parse).collect()
    }

    fn instant(&self, name: &str, context: &Context<'_>) -> Result<Option<Timestamp>, Rejection> {
        Ok(self.instants(name, context)?.pop())
    }

    /// Parses the schedule. It is also compiled, so that a schedule without any occurrence is
    /// rejected here.
    pub fn schedule(&self, context: &Context<'_>) -> Result<Schedule, Rejection> {
        let form = SCHEDULE_FIELDS.into_iter().find(|form| self.has(form));
        let schedule = self.parse_schedule(form, context)?;

        let task_name = self.text(name::NAME).unwrap_or_default();
        Recurrence::compile(&schedule, task_name, context.zones)
            .map_err(|error| Rejection::invalid(form.unwrap_or("schedule"), error.to_string()))?;
        Ok(schedule)
    }

    /// Parses the fields of the schedule. `form` is the one of [`SCHEDULE_FIELDS`] that the
    /// document sets. Absent fields fall back to default values.
    fn parse_schedule(
        &self,
        form: Option<&str>,
        context: &Context<'_>,
    ) -> Result<Schedule, Rejection> {
        let zone = self.text(name::SCHEDULE_TZ).unwrap_or("UTC");
        let dst = self.read(name::SCHEDULE_DST, str::parse::<DstPolicy>)?.unwrap_or_default();
        // The arm for a form runs only if the document sets that field, so the fallbacks for `at`,
        // `in`, `every` and `cron` are never used.
        let at = self.instant(name::SCHEDULE_AT, context)?.unwrap_or(Timestamp::EPOCH);

        let schedule = match form {
            Some(name::SCHEDULE_AT) => match self.duration(name::SCHEDULE_BEFORE)? {
                Some(before_ms) => Schedule::Before { event: at, before_ms },
                None => Schedule::At(at),
            },
            Some(name::SCHEDULE_IN) => {
                Schedule::In { delay_ms: self.duration(name::SCHEDULE_IN)?.unwrap_or(0) }
            }
            Some(name::SCHEDULE_EVERY) => Schedule::Every {
                every_ms: self.duration(name::SCHEDULE_EVERY)?.unwrap_or(0),
                anchor: self.instant(name::SCHEDULE_ANCHOR, context)?.unwrap_or(Timestamp::EPOCH),
            },
            Some(name::SCHEDULE_CRON) => {
                let expr = self.text(name::SCHEDULE_CRON).unwrap_or_default().to_owned();
                Schedule::Cron { expr, zone: zone.to_owned(), dst }
            }
            Some(name::SCHEDULE_RRULE) => Schedule::Rrule {
                rules: self.list(name::SCHEDULE_RRULE).to_vec(),
                dtstart: self
                    .instant(name::SCHEDULE_DTSTART, context)?
                    .unwrap_or_else(|| ceil_to_second(context.now)),
                rdates: self.instants(name::SCHEDULE_RDATE, context)?,
                exdates: self.instants(name::SCHEDULE_EXDATE, context)?,
                zone: zone.to_owned(),
                dst,
            },
            Some(name::SCHEDULE_MANUAL) => Schedule::Manual,
            Some(after @ (name::SCHEDULE_AFTER | name::SCHEDULE_AFTER_EACH)) => Schedule::After {
                each: after == name::SCHEDULE_AFTER_EACH,
                parents: self.upstream_tasks(after, context)?,
                on: match self.text(name::SCHEDULE_ON) {
                    Some("failure") => RequiredOutcome::Failure,
                    Some("any") => RequiredOutcome::Any,
                    _ => RequiredOutcome::Success,
                },
            },
            _ => Schedule::Now,
        };
        Ok(schedule)
    }

    /// Parses the ids and names of the upstream tasks. Each string may list several tasks,
    /// separated by commas.
    fn upstream_tasks(
        &self,
        field: &str,
        context: &Context<'_>,
    ) -> Result<Vec<TaskRef>, Rejection> {
        let namespace = self.text(name::NAMESPACE).unwrap_or(context.namespace);

        let mut tasks = Vec::new();
        for text in self.list(field).iter().flat_map(|item| item.split(',')) {
            let id_or_name = text.trim();
            if id_or_name.is_empty() {
                let message = "names no task; expected ids or names separated by commas, for \
                               example 42,nightly";
                return Err(Rejection::invalid(field, message));
            }
            tasks.push(TaskRef::parse(id_or_name, namespace));
        }
        Ok(tasks)
    }

    /// Reads the *bounds* of the schedule: the fields that limit or shift its occurrences, such as
    /// an end, a jitter or calendars. The jitter's seed stays 0, because the cluster chooses it.
    ///
    /// # Errors
    /// The error names the invalid field and says what would be accepted.
    pub fn bounds(&self, context: &Context<'_>) -> Result<Bounds, Rejection> {
        Ok(Bounds {
            not_before: self.instant(name::SCHEDULE_NOT_BEFORE, context)?,
            until: self.instant(name::SCHEDULE_UNTIL, context)?,
            expires: self.instant(name::SCHEDULE_EXPIRES, context)?,
            count: self.numbers(name::SCHEDULE_COUNT)?.pop(),
            jitter: self.duration(name::SCHEDULE_JITTER)?.map(|ms| Jitter { ms, seed: 0 }),
            calendars: self.list(name::SCHEDULE_CALENDARS).to_vec(),
            on_closed: match self.text(name::SCHEDULE_ON_CLOSED) {
                Some("before") => ClosedTimePolicy::Before,
                Some("after") => ClosedTimePolicy::After,
                _ => ClosedTimePolicy::Skip,
            },
        })
    }

    /// Parses the action.
    pub(crate) fn action(&self, context: &Context<'_>) -> Result<Action, Rejection> {
        let mut action = self.base_action()?;

        // The table of fields maps the other fields to their members of the action.
        for field in fields() {
            if let Some(slot) = (field.slot)(&mut action) {
                slot.read(self, &field.name)?;
            }
        }

        // Only a command's folder is resolved against the caller's folder. A container's folder is
        // a path inside the container.
        if let Action::Command(command) = &mut action {
            command.dir =
                self.read(name::ACTION_DIR, |dir| to_absolute_dir(context.folder, dir))?;
        }
        Ok(action)
    }

    /// Returns an action of the kind that the document selects. Only the members that need their
    /// own conversion are set.
    fn base_action(&self) -> Result<Action, Rejection> {
        let kind = ACTION_FIELDS.into_iter().find(|kind| self.has(kind));
        let action = match kind {
            Some(name::ACTION_IMAGE) => Action::Container(Default::default()),
            Some(name::ACTION_KUBERNETES) => {
                Action::Kubernetes(KubernetesAction { job: self.job_template()?.into() })
            }
            Some(name::ACTION_COMMAND) => Action::Command(Default::default()),
            Some(name::ACTION_HTTP) => Action::Http(self.http_action()),
            Some(name::ACTION_QUEUE) => {
                let payload = self.payload()?;
                Action::Worker(WorkerAction { payload: payload.into(), ..Default::default() })
            }
            Some(name::ACTION_SAMPLE) => {
                let sample = self.read(name::ACTION_SAMPLE, parse_sample_action)?;
                Action::Sample(sample.unwrap_or_default())
            }
            Some(name::ACTION_WATCHED) => Action::Watched(self.watched_action()?),
            // Any mail field selects a mail, even if `action.mail.to` is missing.
            _ if self.has_section("action.mail") => Action::Mail(self.mail_action()?),
            _ => {
                let message = "is missing; expected one of command, http, image, kubernetes, \
                               mail, queue, sample";
                return Err(Rejection::invalid("action", message));
            }
        };
        Ok(action)
    }

    /// Reads what a machine has published about a job. The cluster refuses every change of it.
    fn watched_action(&self) -> Result<WatchedAction, Rejection> {
        let name = name::ACTION_WATCHED;
        let fields: serde_json::Value = serde_json::from_slice(&self.field_bytes(name))
            .map_err(|error| Rejection::invalid(name, format!("is not JSON: {error}")))?;

        let text = |key: &str| fields[key].as_str().unwrap_or_default().to_owned();
        Ok(WatchedAction {
            id: text("id"),
            user: text("user"),
            command: text("command"),
            hides_exit_code: fields["hides_exit_code"] == true,
        })
    }

    /// Reads the method and the URL of an HTTP action. A URL alone means `GET`.
    fn http_action(&self) -> HttpAction {
        let request = self.text(name::ACTION_HTTP).unwrap_or_default().trim();
        let (method, url) = request.split_once(char::is_whitespace).unwrap_or(("GET", request));
        HttpAction {
            method: method.to_ascii_uppercase(),
            url: url.trim().to_owned(),
            ..Default::default()
        }
    }

    /// Reads the subject and the text of a mail.
    fn mail_action(&self) -> Result<MailAction, Rejection> {
        let Some(subject) = self.text(name::ACTION_MAIL_SUBJECT) else {
            let message = "is missing; a mail has one, for example \"Backup is due\"";
            return Err(Rejection::invalid(name::ACTION_MAIL_SUBJECT, message));
        };

        let text = String::from_utf8(self.field_bytes(name::ACTION_MAIL_TEXT))
            .map_err(|_| Rejection::invalid(name::ACTION_MAIL_TEXT, "is not UTF-8"))?;
        Ok(MailAction { subject: subject.to_owned(), text, ..Default::default() })
    }

    /// Reads the template of a Kubernetes Job from YAML or JSON. A full manifest is accepted if its
    /// `kind` is `Job`.
    fn job_template(&self) -> Result<Vec<u8>, Rejection> {
        let name = name::ACTION_KUBERNETES;
        let text = String::from_utf8(self.field_bytes(name))
            .map_err(|_| Rejection::invalid(name, "is not UTF-8"))?;

        let mut template = parse_single_document(&text).map_err(|error| {
            let message = format!(
                "is neither YAML nor JSON ({error}); expected the template of a Job, or @FILE"
            );
            Rejection::invalid(name, message)
        })?;

        // Reduce a full manifest to a template.
        if let Some(manifest) = template.as_object_mut() {
            if let Some(kind) = manifest.get("kind").filter(|kind| *kind != "Job") {
                let message = format!(
                    "is a {kind}; expected a Job (`schedcli import kubernetes` reads CronJobs)"
                );
                return Err(Rejection::invalid(name, message));
            }
            for key in ["apiVersion", "kind", "status"] {
                manifest.remove(key);
            }
        }

        Ok(template.to_string().into_bytes())
    }

    /// Returns the content of a field, whether it was set as bytes or as text. The result is empty
    /// if the field is absent.
    pub(crate) fn field_bytes(&self, name: &str) -> Vec<u8> {
        match self.bytes(name) {
            Some(bytes) => bytes.to_vec(),
            None => self.text(name).unwrap_or_default().as_bytes().to_vec(),
        }
    }

    /// Returns the payload. JSON is normalized, so that its formatting does not make two tasks
    /// differ.
    fn payload(&self) -> Result<Vec<u8>, Rejection> {
        match self.read(name::ACTION_PAYLOAD, parse_json_payload)? {
            Some(value) => Ok(value.to_string().into_bytes()),
            None => Ok(self.field_bytes(name::ACTION_PAYLOAD)),
        }
    }
}

/// Returns the error for a field that is set without any of the fields that it needs.
fn inapplicable_field_error(field: &Field) -> Rejection {
    let needed_fields: Vec<String> = field
        .with
        .iter()
        .filter(|name| **name != NO_SCHEDULE)
        .map(|name| format!("`{name}`"))
        .collect();
    let message = format!("means something only together with {}", needed_fields.join(" or "));
    Rejection::invalid(&field.name, message)
}

/// Parses a YAML or JSON text that must hold exactly one document.
fn parse_single_document(text: &str) -> Result<serde_json::Value, String> {
    let documents = yaml::parse_documents::<serde_json::Value>(text, AliasPolicy::Refused);
    let count = documents.len();

    match documents.into_iter().next() {
        Some(Err(error)) => Err(error),
        Some(Ok(document)) if count == 1 => Ok(document),
        _ => Err("it is not one document".to_owned()),
    }
}

fn parse_json_payload(text: &str) -> Result<serde_json::Value, String> {
    serde_json::from_str(text).map_err(|error| {
        format!(
            "{text:.80} is not JSON ({error}); expected for example '{{\"width\": 640}}', or @FILE"
        )
    })
}

/// Resolves a relative `dir` against the caller's folder. A task without `dir` does not default to
/// the caller's folder, because the worker may not see the same files.
fn to_absolute_dir(folder: &Path, dir: &str) -> Result<String, String> {
    // Leave `..` in the path. It may come after a symbolic link, which only the worker can resolve.
    let joined = folder.join(dir);
    let path: PathBuf = joined.components().filter(|part| *part != Component::CurDir).collect();
    path.into_os_string().into_string().map_err(|_| "is not UTF-8".to_owned())
}

/// Parses `ok` or `fail`, with an optional duration in milliseconds after a comma.
fn parse_sample_action(text: &str) -> Result<SampleAction, String> {
    let invalid = || {
        format!(
            "{text:?} is not ok or fail, with a number of milliseconds if any, for example ok,500"
        )
    };

    let (outcome, duration) = text.split_once(',').unwrap_or((text, "0"));
    let succeed = match outcome.trim() {
        "ok" => true,
        "fail" => false,
        _ => return Err(invalid()),
    };
    let duration_ms: u64 = duration.trim().parse().map_err(|_| invalid())?;

    Ok(SampleAction { succeed, duration_ms, ..SampleAction::default() })
}
