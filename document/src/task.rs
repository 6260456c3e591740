//! From a document to a task: every field read, every contradiction named by its field.

use crate::document::Document;
use crate::field::{ACTIONS, Field, NOW, SCHEDULES, fields};
use crate::instant::instant;
use crate::secret;
use jiff::tz::TimeZone;
use sched_core::ids::TaskRef;
use sched_core::schedule::{Bounds, DstPolicy, Ending, Jitter, OnClosed, Recurrence, Schedule, Zones, parse_duration};
use sched_core::task::{Policy, PolicySpec, TaskSpec};
use sched_core::text::shortened;
use sched_core::{Reject, Timestamp, validate};
use sched_proto::action::{
    Action, CommandAction, ContainerAction, ContainerLimits, Header, HttpAction, KubernetesAction, MailAction,
    ProcessLimits, PullPolicy, SampleAction, SecretRef, Volume, WorkerAction,
};
use sched_proto::convert::from_wire::next_whole_second;
use sched_proto::convert::{from_wire, to_wire};
use sched_proto::{hidden, v1};
use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::str::FromStr;

/// Context for reading documents.
pub struct Context<'a> {
    /// Time zone data.
    pub zones: &'a dyn Zones,
    /// Stands for the beginning of rules that have none.
    pub now: Timestamp,
    /// Namespace of tasks that name none.
    pub namespace: &'a str,
    /// Relative working folders count from here.
    pub folder: &'a Path,
}

impl<'a> Context<'a> {
    /// Returns the context of a document from the network, which has no folder of its own.
    pub fn remote(zones: &'a dyn Zones, now: Timestamp, namespace: &'a str) -> Self {
        let folder = Path::new("");
        Self {
            zones,
            now,
            namespace,
            folder,
        }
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
    /// The rules begin when the task is accepted; the beginning in `spec` is only a stand-in.
    pub starts_when_accepted: bool,
}

impl Task {
    /// Reads the definition of a call. `now` stands for the beginning of rules that have none.
    ///
    /// # Errors
    /// Names the invalid field.
    pub fn from_message(message: v1::TaskSpec, now: Timestamp) -> Result<Self, Reject> {
        let form = message.schedule.as_ref().and_then(|schedule| schedule.form.as_ref());
        Ok(Self {
            starts_when_accepted: matches!(form, Some(v1::schedule::Form::Rrule(rule)) if rule.dtstart_unix_ms.is_none()),
            spec: from_wire::task_spec(message, now)?,
            late_ok: false,
            request_id: None,
        })
    }

    /// Returns the definition as a call takes it.
    pub fn to_message(&self) -> v1::TaskSpec {
        to_wire::submitted(&self.spec, self.starts_when_accepted)
    }
}

impl Document {
    /// Reads the task, checking all of it.
    ///
    /// # Errors
    /// Names the field and what would be accepted.
    pub fn task(&self, context: &Context<'_>) -> Result<Task, Reject> {
        self.check()?;
        let text = |name: &str| self.text(name).unwrap_or_default().to_owned();
        let spec = TaskSpec {
            namespace: self.text("namespace").unwrap_or(context.namespace).to_owned(),
            name: self.text("name").map(str::to_owned),
            labels: self.map("labels")?,
            owner: text("owner"),
            description: text("description"),
            policy: self.policy()?,
            bounds: self.bounds(context)?,
            // Cron and rules have a zone of their own.
            zone: self
                .text("schedule.tz")
                .filter(|_| self.has("schedule.at") || self.has("schedule.every"))
                .map(str::to_owned),
            ..TaskSpec::new(self.schedule(context)?, self.action(context)?.encoded()?)
        };
        validate::task_spec(&spec, &Policy::default())?;
        hidden::refuse(&Action::decode(&spec.action.bytes)?, &spec.policy)?;
        Ok(Task {
            spec,
            late_ok: self.has("late_ok"),
            request_id: self.text("request_id").map(str::to_owned),
            starts_when_accepted: self.has("schedule.rrule") && !self.has("schedule.dtstart"),
        })
    }

    /// Returns the policies that it asks for.
    pub(crate) fn policy(&self) -> Result<PolicySpec, Reject> {
        let policies = fields()
            .iter()
            .filter_map(|field| Some((field, field.name.strip_prefix("policy.")?)));
        PolicySpec::read(policies.flat_map(|(field, name)| self.list(&field.name).iter().map(move |text| (name, text))))
    }

    /// Refuses input that would be silently ignored: unknown words, a second schedule or action, and fields that have no meaning beside the
    /// others.
    fn check(&self) -> Result<(), Reject> {
        for field in fields() {
            let checked = self.text(&field.name).map_or(Ok(()), |text| field.form.check(text));
            checked.map_err(|problem| Reject::invalid(&field.name, problem))?;
        }
        for leaders in [&SCHEDULES[..], &ACTIONS] {
            let is_part = |name: &str| name == "action.command" && self.has("action.image");
            let mut given = leaders.iter().filter(|name| self.has(name) && !is_part(name));
            if let (Some(first), Some(second)) = (given.next(), given.next()) {
                let part = first.split('.').next().unwrap_or_default();
                let problem = format!("`{first}` is given too; a task has one {part}");
                return Err(Reject::invalid(*second, problem));
            }
        }
        let has = |name: &&&str| match **name {
            NOW => !SCHEDULES.iter().any(|form| self.has(form)),
            // It belongs to the container.
            "action.command" => self.has("action.command") && !self.has("action.image"),
            name => self.has(name),
        };
        // A mail without recipients still counts as a mail.
        let is_mail = |with: &[&str]| with == ["action.mail.to"] && !ACTIONS.iter().any(|kind| self.has(kind));
        let stray = |field: &&Field| {
            let with = field.with;
            self.has(&field.name) && !with.is_empty() && !with.iter().any(|name| has(&name)) && !is_mail(with)
        };
        match fields().iter().find(stray) {
            None => Ok(()),
            Some(field) => {
                let with = field.with.iter().filter(|name| **name != NOW);
                let names: Vec<String> = with.map(|name| format!("`{name}`")).collect();
                let problem = format!("means something only together with {}", names.join(" or "));
                Err(Reject::invalid(&field.name, problem))
            }
        }
    }

    /// Reads a value of any kind.
    fn read<T>(&self, name: &str, read: impl Fn(&str) -> Result<T, String>) -> Result<Option<T>, Reject> {
        let read = self.text(name).map(read).transpose();
        read.map_err(|problem| Reject::invalid(name, problem))
    }

    fn duration(&self, name: &str) -> Result<Option<u64>, Reject> {
        self.read(name, |text| parse_duration(text).map_err(|error| error.to_string()))
    }

    /// Reads whole numbers.
    fn numbers<T: FromStr>(&self, name: &str) -> Result<Vec<T>, Reject> {
        let number = |text: &String| {
            let problem = || format!("{text:?} is not a whole number in range; expected for example 10");
            text.parse().map_err(|_| Reject::invalid(name, problem()))
        };
        self.list(name).iter().map(number).collect()
    }

    fn map(&self, name: &str) -> Result<BTreeMap<String, String>, Reject> {
        let mut map = BTreeMap::new();
        for item in self.list(name) {
            let pair = item.split_once('=').filter(|(key, _)| !key.is_empty());
            let example = match name {
                "action.secret_env" => "PGPASSWORD=db-password",
                "action.secret_header" => "Authorization=Bearer {api}",
                _ => "gpu=yes",
            };
            let problem = || format!("{item:?} is not KEY=VALUE, for example {example}");
            let (key, value) = pair.ok_or_else(|| Reject::invalid(name, problem()))?;
            if map.insert(key.to_owned(), value.to_owned()).is_some() {
                return Err(Reject::invalid(name, format!("{key:?} is given twice")));
            }
        }
        Ok(map)
    }

    fn zone(&self, context: &Context<'_>) -> Result<Option<TimeZone>, Reject> {
        self.read("schedule.tz", |name| {
            let problem = || format!("{name:?} is not a known time zone; expected an IANA name such as Europe/Zurich");
            context.zones.zone(name).ok_or_else(problem)
        })
    }

    fn instants(&self, name: &str, context: &Context<'_>) -> Result<Vec<Timestamp>, Reject> {
        let zone = self.zone(context)?;
        let read = |text: &String| instant(text, zone.as_ref()).map_err(|problem| Reject::invalid(name, problem));
        self.list(name).iter().map(read).collect()
    }

    fn instant(&self, name: &str, context: &Context<'_>) -> Result<Option<Timestamp>, Reject> {
        Ok(self.instants(name, context)?.pop())
    }

    /// Reads the schedule and compiles it, so that one without occurrences is found here.
    pub fn schedule(&self, context: &Context<'_>) -> Result<Schedule, Reject> {
        let form = SCHEDULES.into_iter().find(|form| self.has(form));
        let text = |name: &str| self.text(name).unwrap_or_default().to_owned();
        let zone = || self.text("schedule.tz").unwrap_or("UTC").to_owned();
        let dst = self.read("schedule.dst", str::parse::<DstPolicy>)?.unwrap_or_default();
        // Fields that are not there are read as their defaults.
        let at = self.instant("schedule.at", context)?.unwrap_or(Timestamp::EPOCH);
        let schedule = match form {
            Some("schedule.at") => match self.duration("schedule.before")? {
                Some(before_ms) => Schedule::Before { event: at, before_ms },
                None => Schedule::At(at),
            },
            Some("schedule.in") => Schedule::In {
                delay_ms: self.duration("schedule.in")?.unwrap_or(0),
            },
            Some("schedule.every") => Schedule::Every {
                every_ms: self.duration("schedule.every")?.unwrap_or(0),
                anchor: self.instant("schedule.anchor", context)?.unwrap_or(Timestamp::EPOCH),
            },
            Some("schedule.cron") => Schedule::Cron {
                expr: text("schedule.cron"),
                zone: zone(),
                dst,
            },
            Some("schedule.rrule") => Schedule::Rrule {
                rules: self.list("schedule.rrule").to_vec(),
                dtstart: self
                    .instant("schedule.dtstart", context)?
                    .unwrap_or_else(|| next_whole_second(context.now)),
                rdates: self.instants("schedule.rdate", context)?,
                exdates: self.instants("schedule.exdate", context)?,
                zone: zone(),
                dst,
            },
            Some("schedule.manual") => Schedule::Manual,
            Some(after @ ("schedule.after" | "schedule.after_each")) => Schedule::After {
                each: after == "schedule.after_each",
                parents: self.parents(after, context)?,
                on: match self.text("schedule.on") {
                    Some("failure") => Ending::Failure,
                    Some("any") => Ending::Any,
                    _ => Ending::Success,
                },
            },
            _ => Schedule::Now,
        };
        let name = self.text("name").unwrap_or_default();
        match Recurrence::compile(&schedule, name, context.zones) {
            Ok(_) => Ok(schedule),
            // An unknown zone has been found already.
            Err(error) => {
                self.zone(context)?;
                Err(Reject::invalid(form.unwrap_or("schedule"), error.to_string()))
            }
        }
    }

    /// Reads ids and names of tasks, of which one text may hold several.
    fn parents(&self, field: &str, context: &Context<'_>) -> Result<Vec<TaskRef>, Reject> {
        let parent = |text: &str| match text.trim() {
            "" => {
                let problem = "names no task; expected ids or names separated by commas, for example 42,nightly";
                Err(Reject::invalid(field, problem))
            }
            text => Ok(TaskRef::read(text, self.text("namespace").unwrap_or(context.namespace))),
        };
        self.list(field)
            .iter()
            .flat_map(|texts| texts.split(','))
            .map(parent)
            .collect()
    }

    /// Reads the bounds of the schedule.
    ///
    /// # Errors
    /// Names the field and what would be accepted.
    pub fn bounds(&self, context: &Context<'_>) -> Result<Bounds, Reject> {
        Ok(Bounds {
            not_before: self.instant("schedule.not_before", context)?,
            until: self.instant("schedule.until", context)?,
            expires: self.instant("schedule.expires", context)?,
            count: self.numbers("schedule.count")?.pop(),
            jitter: self.duration("schedule.jitter")?.map(|ms| Jitter { ms, seed: 0 }),
            calendars: self.list("schedule.calendars").to_vec(),
            on_closed: match self.text("schedule.on_closed") {
                Some("before") => OnClosed::Before,
                Some("after") => OnClosed::After,
                _ => OnClosed::Skip,
            },
        })
    }

    pub(crate) fn action(&self, context: &Context<'_>) -> Result<Action, Reject> {
        let text = |name: &str| self.text(name).map(str::to_owned);
        Ok(match ACTIONS.into_iter().find(|kind| self.has(kind)) {
            Some("action.image") => Action::Container(self.container()?),
            Some("action.kubernetes") => Action::Kubernetes(KubernetesAction {
                job: self.job_template()?.into(),
            }),
            Some("action.command") => Action::Command(CommandAction {
                argv: self.list("action.command").to_vec(),
                env: self.map("action.env")?,
                dir: self.read("action.dir", |dir| absolute(context.folder, dir))?,
                stdin: self.content("action.stdin").into(),
                success_codes: self.numbers("action.success_code")?,
                user: text("action.user"),
                limits: Some(ProcessLimits {
                    cpu_s: self.read("action.limit_cpu", whole_seconds)?,
                    memory_bytes: self.read("action.limit_memory", size)?,
                    files: self.numbers("action.limit_files")?.pop(),
                }),
                keep_processes: self.has("action.keep_processes"),
                secret_env: self.secrets("action.secret_env")?,
                secret_input: self.secret_input()?,
            }),
            Some("action.http") => {
                let request = self.text("action.http").unwrap_or_default().trim();
                let (method, url) = request.split_once(char::is_whitespace).unwrap_or(("GET", request));
                Action::Http(HttpAction {
                    method: method.to_ascii_uppercase(),
                    url: url.trim().to_owned(),
                    headers: self.headers("action.header", "\"Name: value\"")?,
                    body: self.content("action.body").into(),
                    success_statuses: self.numbers("action.http_status")?,
                    timeout_ms: self.duration("action.http_timeout")?,
                    expect: text("action.expect"),
                    expect_headers: self.headers(
                        "action.expect_header",
                        "\"Name: regular expression\", such as Content-Type: json",
                    )?,
                    secret_headers: self.secrets("action.secret_header")?,
                    secret_input: self.secret_input()?,
                })
            }
            Some("action.queue") => Action::Worker(WorkerAction {
                queue: text("action.queue").unwrap_or_default(),
                payload: self.payload()?.into(),
                progress_timeout_ms: self.duration("action.progress_timeout")?,
            }),
            Some("action.sample") => Action::Sample(self.read("action.sample", sample)?.unwrap_or_default()),
            _ if self.has_part("action.mail") => Action::Mail(MailAction {
                from: text("action.mail.from"),
                to: self.list("action.mail.to").to_vec(),
                cc: self.list("action.mail.cc").to_vec(),
                subject: text("action.mail.subject").ok_or_else(|| {
                    let problem = "is missing; a mail has one, for example \"Backup is due\"";
                    Reject::invalid("action.mail.subject", problem)
                })?,
                text: String::from_utf8(self.content("action.mail.text"))
                    .map_err(|_| Reject::invalid("action.mail.text", "is not UTF-8"))?,
            }),
            _ => {
                let problem = "is missing; expected one of command, http, image, kubernetes, mail, queue, sample";
                return Err(Reject::invalid("action", problem));
            }
        })
    }

    fn container(&self) -> Result<ContainerAction, Reject> {
        let text = |name: &str| self.text(name).map(str::to_owned);
        let volume = |text: &String| volume(text).map_err(|problem| Reject::invalid("action.volume", problem));
        let pull = match self.text("action.pull") {
            Some("always") => PullPolicy::Always,
            Some("never") => PullPolicy::Never,
            _ => PullPolicy::Unspecified,
        };
        Ok(ContainerAction {
            image: text("action.image").unwrap_or_default(),
            command: self.list("action.command").to_vec(),
            entrypoint: self.list("action.entrypoint").to_vec(),
            env: self.map("action.env")?,
            secret_env: self.secrets("action.secret_env")?,
            dir: text("action.dir"),
            user: text("action.user"),
            volumes: self
                .list("action.volume")
                .iter()
                .map(volume)
                .collect::<Result<_, _>>()?,
            limits: Some(ContainerLimits {
                memory_bytes: self.read("action.limit_memory", size)?,
                millicpus: self.read("action.cpus", millicpus)?,
            }),
            pull: pull.into(),
            network: text("action.network"),
            privileged: self.has("action.privileged"),
            success_codes: self.numbers("action.success_code")?,
        })
    }

    /// Reads the template of a Job. A manifest, which can be YAML, also says that it is one.
    fn job_template(&self) -> Result<Vec<u8>, Reject> {
        let name = "action.kubernetes";
        let read = serde_norway::from_slice::<serde_json::Value>(&self.content(name));
        let mut job = read.map_err(|error| {
            let problem = format!("is neither YAML nor JSON ({error}); expected the template of a Job, or @FILE");
            Reject::invalid(name, problem)
        })?;
        if let Some(parts) = job.as_object_mut() {
            if let Some(kind) = parts.get("kind").filter(|kind| *kind != "Job") {
                let problem = format!("is a {kind}; expected a Job (`schedcli import kubernetes` reads CronJobs)");
                return Err(Reject::invalid(name, problem));
            }
            for part in ["apiVersion", "kind", "status"] {
                parts.remove(part);
            }
        }
        Ok(job.to_string().into_bytes())
    }

    fn content(&self, name: &str) -> Vec<u8> {
        let text = || self.text(name).unwrap_or_default().as_bytes();
        self.bytes(name).unwrap_or_else(text).to_vec()
    }

    /// JSON is kept in one form, however it was written: the same payload is the same task.
    fn payload(&self) -> Result<Vec<u8>, Reject> {
        let json = self.read("action.payload", |text| {
            let value = serde_json::from_str::<serde_json::Value>(text);
            let shown: String = text.chars().take(80).collect();
            value.map_err(|error| {
                format!("{shown} is not JSON ({error}); expected for example '{{\"width\": 640}}', or @FILE")
            })
        })?;
        Ok(match json {
            Some(value) => value.to_string().into_bytes(),
            None => self.content("action.payload"),
        })
    }

    fn secrets(&self, name: &str) -> Result<BTreeMap<String, SecretRef>, Reject> {
        let pairs = self.map(name)?.into_iter();
        pairs.map(|(key, text)| Ok((key, secret::read(name, &text)?))).collect()
    }

    fn secret_input(&self) -> Result<Option<SecretRef>, Reject> {
        let name = "action.secret_input";
        self.text(name).map(|text| secret::read(name, text)).transpose()
    }

    fn headers(&self, name: &str, expected: &str) -> Result<Vec<Header>, Reject> {
        let header = |text: &String| match text.split_once(':') {
            Some((name, value)) if !name.trim().is_empty() => Ok(Header {
                name: name.trim().to_owned(),
                value: value.trim().to_owned(),
            }),
            _ => Err(Reject::invalid(name, format!("{text:?} is not {expected}"))),
        };
        self.list(name).iter().map(header).collect()
    }
}

/// Returns a folder as the worker needs it. A relative one is the caller's: it has a meaning only where the worker sees the same files, so it is
/// used only when it is asked for (`--dir .`).
fn absolute(folder: &Path, dir: &str) -> Result<String, String> {
    // Not resolved further: `..` behind a symbolic link is the worker's to follow.
    let parts = folder.join(dir);
    let path: PathBuf = parts.components().filter(|part| *part != Component::CurDir).collect();
    path.into_os_string()
        .into_string()
        .map_err(|_| "is not UTF-8".to_owned())
}

/// The system counts whole seconds.
fn whole_seconds(text: &str) -> Result<u64, String> {
    match parse_duration(text).map_err(|error| error.to_string())? {
        ms if ms > 0 && ms % 1000 == 0 => Ok(ms / 1000),
        _ => Err(format!(
            "{text:?} is not a number of whole seconds; expected for example 90s"
        )),
    }
}

/// Reads bytes, with K, M, G or T for powers of 1024.
///
/// # Errors
/// The text is not a size.
pub fn size(text: &str) -> Result<u64, String> {
    let (digits, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let shift = match unit {
        "" => Some(0),
        "K" | "KiB" => Some(10),
        "M" | "MiB" => Some(20),
        "G" | "GiB" => Some(30),
        "T" | "TiB" => Some(40),
        _ => None,
    };
    let bytes = shift.and_then(|shift| digits.parse::<u64>().ok()?.checked_mul(1 << shift));
    bytes.ok_or_else(|| format!("{text:?} is not a size; expected for example 512M or 2G"))
}

/// Reads a number of processors, to the thousandth.
fn millicpus(text: &str) -> Result<u32, String> {
    let (whole, part) = text.split_once('.').unwrap_or((text, "0"));
    let is_number = |digits: &str| !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
    let thousandths = || {
        let part: u32 = format!("{part:0<3}").parse().ok()?;
        whole.parse::<u32>().ok()?.checked_mul(1000)?.checked_add(part)
    };
    let read = thousandths().filter(|_| is_number(whole) && is_number(part) && part.len() <= 3);
    read.ok_or_else(|| format!("{text:?} is not a number of processors; expected for example 0.5 or 2"))
}

fn volume(text: &str) -> Result<Volume, String> {
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, read_only) = match parts[..] {
        [source, target] | [source, target, "rw"] => (source, target, false),
        [source, target, "ro"] => (source, target, true),
        _ => {
            let text = shortened(text);
            return Err(format!(
                "{text:?} is not a volume; expected for example /srv/backup:/backup, or /etc/app:/etc/app:ro"
            ));
        }
    };
    Ok(Volume {
        source: source.to_owned(),
        target: target.to_owned(),
        read_only,
    })
}

fn sample(text: &str) -> Result<SampleAction, String> {
    let (word, duration) = text.split_once(',').unwrap_or((text, "0"));
    let succeed = match word.trim() {
        "ok" => Some(true),
        "fail" => Some(false),
        _ => None,
    };
    let action = succeed
        .zip(duration.trim().parse().ok())
        .map(|(succeed, duration_ms)| SampleAction {
            succeed,
            duration_ms,
            ..SampleAction::default()
        });
    action
        .ok_or_else(|| format!("{text:?} is not ok or fail, with a number of milliseconds if any, for example ok,500"))
}
