//! Turns a document into a task. Every value is parsed and checked here, and each error names its
//! field. A field that would have no effect is rejected instead of ignored. Checks that need the
//! cluster's state are left to the node.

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
    Action, HttpAction, KubernetesAction, MailAction, SampleAction, WorkerAction,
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
        Ok(Self {
            starts_when_accepted: matches!(
                form,
                Some(v1::schedule::Form::Rrule(rule)) if rule.dtstart_unix_ms.is_none()
            ),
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
        let text = |name: &str| self.text(name).unwrap_or_default().to_owned();
        let spec = TaskSpec {
            namespace: self.text(name::NAMESPACE).unwrap_or(context.namespace).to_owned(),
            name: self.text(name::NAME).map(str::to_owned),
            labels: self.parse_key_value_field(name::LABELS)?,
            owner: text(name::OWNER),
            description: text(name::DESCRIPTION),
            policy: self.policy()?,
            params: crate::params::read(&self.field_bytes(name::PARAMS))?,
            bounds: self.bounds(context)?,
            // Set this field only for `at` and `every` schedules. A cron or rrule schedule contains
            // its own time zone.
            zone: self
                .text(name::SCHEDULE_TZ)
                .filter(|_| self.has(name::SCHEDULE_AT) || self.has(name::SCHEDULE_EVERY))
                .map(str::to_owned),
            ..TaskSpec::new(self.schedule(context)?, self.action(context)?.check_and_encode()?)
        };
        validate::validate_task_spec(&spec, &Policy::default())?;
        redact::check_not_redacted(&Action::decode(&spec.action.bytes)?, &spec.policy)?;
        params::check_declarations(&spec)?;
        Ok(Task {
            spec,
            late_ok: self.has(name::LATE_OK),
            request_id: self.text(name::REQUEST_ID).map(str::to_owned),
            starts_when_accepted: self.has(name::SCHEDULE_RRULE)
                && !self.has(name::SCHEDULE_DTSTART),
        })
    }

    /// Whether the document is small and describes a simple task in a queue. For such a document,
    /// calling [`to_task`](Self::to_task) directly is faster than handing the work to another
    /// thread.
    pub fn is_quick_to_read(&self) -> bool {
        let slow = [name::SCHEDULE_CRON, name::SCHEDULE_RRULE, name::SCHEDULE_TZ, name::PARAMS];
        self.has(name::ACTION_QUEUE)
            && !slow.iter().any(|name| self.has(name))
            && self.text_bytes() <= QUICK_BYTES_MAX
    }

    /// Returns the policies that the document sets.
    pub(crate) fn policy(&self) -> Result<PolicySpec, Rejection> {
        let policies =
            fields().iter().filter_map(|field| Some((field, field.name.strip_prefix("policy.")?)));
        PolicySpec::parse(
            policies.flat_map(|(field, name)| {
                self.list(&field.name).iter().map(move |text| (name, text))
            }),
        )
    }

    /// Rejects input that would otherwise be silently ignored: an unknown keyword, a second
    /// schedule or action, or a field that does not apply to the chosen schedule or action.
    ///
    /// # Errors
    /// The error names the field.
    pub fn check(&self) -> Result<(), Rejection> {
        for field in fields() {
            let checked = self.text(&field.name).map_or(Ok(()), |text| field.form.check(text));
            checked.map_err(|problem| Rejection::invalid(&field.name, problem))?;
        }
        for leaders in [&SCHEDULE_FIELDS[..], &ACTION_FIELDS] {
            let is_part = |name: &str| name == name::ACTION_COMMAND && self.has(name::ACTION_IMAGE);
            let mut given = leaders.iter().filter(|name| self.has(name) && !is_part(name));
            if let (Some(first), Some(second)) = (given.next(), given.next()) {
                let part = first.split('.').next().unwrap_or_default();
                let problem = format!("`{first}` is given too; a task has one {part}");
                return Err(Rejection::invalid(*second, problem));
            }
        }
        let has = |name: &&&str| match **name {
            NO_SCHEDULE => !SCHEDULE_FIELDS.iter().any(|form| self.has(form)),
            // If the document also names an image, the command runs in that container, so it does
            // not count as a separate command action.
            name::ACTION_COMMAND => self.has(name::ACTION_COMMAND) && !self.has(name::ACTION_IMAGE),
            name => self.has(name),
        };
        // Allow the mail fields in a document that names no action, so that the error is about the
        // missing `action.mail.to`.
        let is_mail = |with: &[&str]| {
            with == [name::ACTION_MAIL_TO] && !ACTION_FIELDS.iter().any(|kind| self.has(kind))
        };
        let stray = |field: &&Field| {
            let with = field.with;
            self.has(&field.name)
                && !with.is_empty()
                && !with.iter().any(|name| has(&name))
                && !is_mail(with)
        };
        match fields().iter().find(stray) {
            None => Ok(()),
            Some(field) => {
                let with = field.with.iter().filter(|name| **name != NO_SCHEDULE);
                let names: Vec<String> = with.map(|name| format!("`{name}`")).collect();
                let problem = format!("means something only together with {}", names.join(" or "));
                Err(Rejection::invalid(&field.name, problem))
            }
        }
    }

    /// Parses the field `name` with the function `read`. Returns `None` if the field is absent.
    pub(crate) fn read<T>(
        &self,
        name: &str,
        read: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, Rejection> {
        let read = self.text(name).map(read).transpose();
        read.map_err(|problem| Rejection::invalid(name, problem))
    }

    pub(crate) fn duration(&self, name: &str) -> Result<Option<u64>, Rejection> {
        self.read(name, |text| parse_duration(text).map_err(|error| error.to_string()))
    }

    /// Reads whole numbers.
    pub(crate) fn numbers<T: FromStr>(&self, name: &str) -> Result<Vec<T>, Rejection> {
        let number = |text: &String| {
            let problem =
                || format!("{text:?} is not a whole number in range; expected for example 10");
            text.parse().map_err(|_| Rejection::invalid(name, problem()))
        };
        self.list(name).iter().map(number).collect()
    }

    pub(crate) fn parse_key_value_field(
        &self,
        name: &str,
    ) -> Result<BTreeMap<String, String>, Rejection> {
        let mut map = BTreeMap::new();
        for item in self.list(name) {
            let pair = item.split_once('=').filter(|(key, _)| !key.is_empty());
            let example = match name {
                name::ACTION_SECRET_ENV => "PGPASSWORD=db-password",
                name::ACTION_SECRET_HEADER => "Authorization=Bearer {api}",
                _ => "gpu=yes",
            };
            let problem = || format!("{item:?} is not KEY=VALUE, for example {example}");
            let (key, value) = pair.ok_or_else(|| Rejection::invalid(name, problem()))?;
            if map.insert(key.to_owned(), value.to_owned()).is_some() {
                return Err(Rejection::invalid(name, format!("{key:?} is given twice")));
            }
        }
        Ok(map)
    }

    fn zone(&self, context: &Context<'_>) -> Result<Option<TimeZone>, Rejection> {
        self.read(name::SCHEDULE_TZ, |name| {
            let problem = || {
                format!(
                    "{name:?} is not a known time zone; expected an IANA name such as \
                     Europe/Zurich"
                )
            };
            context.zones.zone(name).ok_or_else(problem)
        })
    }

    fn instants(&self, name: &str, context: &Context<'_>) -> Result<Vec<Timestamp>, Rejection> {
        let zone = self.zone(context)?;
        let read = |text: &String| {
            parse_instant(text, zone.as_ref()).map_err(|problem| Rejection::invalid(name, problem))
        };
        self.list(name).iter().map(read).collect()
    }

    fn instant(&self, name: &str, context: &Context<'_>) -> Result<Option<Timestamp>, Rejection> {
        Ok(self.instants(name, context)?.pop())
    }

    /// Parses the schedule. It is also compiled, so that a schedule without any occurrence is
    /// rejected here.
    pub fn schedule(&self, context: &Context<'_>) -> Result<Schedule, Rejection> {
        let form = SCHEDULE_FIELDS.into_iter().find(|form| self.has(form));
        let text = |name: &str| self.text(name).unwrap_or_default().to_owned();
        let zone = || self.text(name::SCHEDULE_TZ).unwrap_or("UTC").to_owned();
        let dst = self.read(name::SCHEDULE_DST, str::parse::<DstPolicy>)?.unwrap_or_default();
        // Absent fields fall back to default values.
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
                Schedule::Cron { expr: text(name::SCHEDULE_CRON), zone: zone(), dst }
            }
            Some(name::SCHEDULE_RRULE) => Schedule::Rrule {
                rules: self.list(name::SCHEDULE_RRULE).to_vec(),
                dtstart: self
                    .instant(name::SCHEDULE_DTSTART, context)?
                    .unwrap_or_else(|| ceil_to_second(context.now)),
                rdates: self.instants(name::SCHEDULE_RDATE, context)?,
                exdates: self.instants(name::SCHEDULE_EXDATE, context)?,
                zone: zone(),
                dst,
            },
            Some(name::SCHEDULE_MANUAL) => Schedule::Manual,
            Some(after @ (name::SCHEDULE_AFTER | name::SCHEDULE_AFTER_EACH)) => Schedule::After {
                each: after == name::SCHEDULE_AFTER_EACH,
                parents: self.parents(after, context)?,
                on: match self.text(name::SCHEDULE_ON) {
                    Some("failure") => RequiredOutcome::Failure,
                    Some("any") => RequiredOutcome::Any,
                    _ => RequiredOutcome::Success,
                },
            },
            _ => Schedule::Now,
        };
        let name = self.text(name::NAME).unwrap_or_default();
        Recurrence::compile(&schedule, name, context.zones)
            .map_err(|error| Rejection::invalid(form.unwrap_or("schedule"), error.to_string()))?;
        Ok(schedule)
    }

    /// Parses the ids and names of the upstream tasks. Each string may list several tasks,
    /// separated by commas.
    fn parents(&self, field: &str, context: &Context<'_>) -> Result<Vec<TaskRef>, Rejection> {
        let parent = |text: &str| match text.trim() {
            "" => {
                let problem = "names no task; expected ids or names separated by commas, for \
                               example 42,nightly";
                Err(Rejection::invalid(field, problem))
            }
            text => {
                Ok(TaskRef::parse(text, self.text(name::NAMESPACE).unwrap_or(context.namespace)))
            }
        };
        self.list(field).iter().flat_map(|texts| texts.split(',')).map(parent).collect()
    }

    /// Reads the bounds of the schedule.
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

    pub(crate) fn action(&self, context: &Context<'_>) -> Result<Action, Rejection> {
        let mut action = match ACTION_FIELDS.into_iter().find(|kind| self.has(kind)) {
            Some(name::ACTION_IMAGE) => Action::Container(Default::default()),
            Some(name::ACTION_KUBERNETES) => {
                Action::Kubernetes(KubernetesAction { job: self.job_template()?.into() })
            }
            Some(name::ACTION_COMMAND) => Action::Command(Default::default()),
            Some(name::ACTION_HTTP) => {
                let request = self.text(name::ACTION_HTTP).unwrap_or_default().trim();
                let (method, url) =
                    request.split_once(char::is_whitespace).unwrap_or(("GET", request));
                Action::Http(HttpAction {
                    method: method.to_ascii_uppercase(),
                    url: url.trim().to_owned(),
                    ..Default::default()
                })
            }
            Some(name::ACTION_QUEUE) => Action::Worker(WorkerAction {
                payload: self.payload()?.into(),
                ..Default::default()
            }),
            Some(name::ACTION_SAMPLE) => Action::Sample(
                self.read(name::ACTION_SAMPLE, parse_sample_action)?.unwrap_or_default(),
            ),
            _ if self.has_section("action.mail") => Action::Mail(MailAction {
                subject: self.text(name::ACTION_MAIL_SUBJECT).map(str::to_owned).ok_or_else(
                    || {
                        let problem = "is missing; a mail has one, for example \"Backup is due\"";
                        Rejection::invalid(name::ACTION_MAIL_SUBJECT, problem)
                    },
                )?,
                text: String::from_utf8(self.field_bytes(name::ACTION_MAIL_TEXT))
                    .map_err(|_| Rejection::invalid(name::ACTION_MAIL_TEXT, "is not UTF-8"))?,
                ..Default::default()
            }),
            _ => {
                let problem = "is missing; expected one of command, http, image, kubernetes, \
                               mail, queue, sample";
                return Err(Rejection::invalid("action", problem));
            }
        };
        for field in fields() {
            if let Some(slot) = (field.slot)(&mut action) {
                slot.read(self, &field.name)?;
            }
        }
        if let Action::Command(command) = &mut action {
            command.dir =
                self.read(name::ACTION_DIR, |dir| to_absolute_dir(context.folder, dir))?;
        }
        Ok(action)
    }

    /// Reads the template of a Kubernetes Job from YAML or JSON. A full manifest is accepted if its
    /// `kind` is `Job`.
    fn job_template(&self) -> Result<Vec<u8>, Rejection> {
        let name = name::ACTION_KUBERNETES;
        let text = String::from_utf8(self.field_bytes(name))
            .map_err(|_| Rejection::invalid(name, "is not UTF-8"))?;
        let mut documents =
            yaml::parse_documents::<serde_json::Value>(&text, AliasPolicy::Refused).into_iter();
        let read = match (documents.next(), documents.next()) {
            (Some(read), None) | (Some(read @ Err(_)), _) => read,
            _ => Err("it is not one document".to_owned()),
        };
        let mut job = read.map_err(|error| {
            let problem = format!(
                "is neither YAML nor JSON ({error}); expected the template of a Job, or @FILE"
            );
            Rejection::invalid(name, problem)
        })?;
        if let Some(parts) = job.as_object_mut() {
            if let Some(kind) = parts.get("kind").filter(|kind| *kind != "Job") {
                let problem = format!(
                    "is a {kind}; expected a Job (`schedcli import kubernetes` reads CronJobs)"
                );
                return Err(Rejection::invalid(name, problem));
            }
            for part in ["apiVersion", "kind", "status"] {
                parts.remove(part);
            }
        }
        Ok(job.to_string().into_bytes())
    }

    pub(crate) fn field_bytes(&self, name: &str) -> Vec<u8> {
        let text = || self.text(name).unwrap_or_default().as_bytes();
        self.bytes(name).unwrap_or_else(text).to_vec()
    }

    /// Returns the payload. JSON is normalized, so that its formatting does not make two tasks
    /// differ.
    fn payload(&self) -> Result<Vec<u8>, Rejection> {
        let json = self.read(name::ACTION_PAYLOAD, |text| {
            let value = serde_json::from_str::<serde_json::Value>(text);
            let shown: String = text.chars().take(80).collect();
            value.map_err(|error| {
                format!(
                    "{shown} is not JSON ({error}); expected for example '{{\"width\": 640}}', \
                     or @FILE"
                )
            })
        })?;
        Ok(match json {
            Some(value) => value.to_string().into_bytes(),
            None => self.field_bytes(name::ACTION_PAYLOAD),
        })
    }
}

/// Resolves a relative `dir` against the caller's folder. A task without `dir` does not default to
/// the caller's folder, because the worker may not see the same files.
fn to_absolute_dir(folder: &Path, dir: &str) -> Result<String, String> {
    // Leave `..` in the path. It may come after a symbolic link, which only the worker can resolve.
    let parts = folder.join(dir);
    let path: PathBuf = parts.components().filter(|part| *part != Component::CurDir).collect();
    path.into_os_string().into_string().map_err(|_| "is not UTF-8".to_owned())
}

fn parse_sample_action(text: &str) -> Result<SampleAction, String> {
    let (word, duration) = text.split_once(',').unwrap_or((text, "0"));
    let succeed = match word.trim() {
        "ok" => Some(true),
        "fail" => Some(false),
        _ => None,
    };
    let action = succeed.zip(duration.trim().parse().ok()).map(|(succeed, duration_ms)| {
        SampleAction { succeed, duration_ms, ..SampleAction::default() }
    });
    action.ok_or_else(|| {
        format!(
            "{text:?} is not ok or fail, with a number of milliseconds if any, for example ok,500"
        )
    })
}
