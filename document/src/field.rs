//! The table of fields that a task document can have. Each is also a flag of `schedcli enqueue`.

use sched_core::schedule::{DstPolicy, Fold, Gap};
use sched_core::task::{POLICIES, PolicyForm};
use sched_core::text::shortened;
use std::sync::LazyLock;

/// A field of a task document.
#[derive(Debug)]
pub struct Field {
    /// Its place in a document, for example `schedule.cron`.
    pub name: String,
    /// Placeholder for the value in help texts.
    pub value: &'static str,
    /// How the value is written.
    pub form: Form,
    /// The field needs one of these fields; empty if it needs none. `now` stands for a task without a schedule.
    pub with: &'static [&'static str],
    /// Help text, with other fields in backticks.
    pub help: String,
}

/// How the value of a field is written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Form {
    /// A text.
    Text,
    /// A text, or the bytes of a file.
    Content,
    /// Any JSON value, or the bytes of a file.
    Json,
    /// A number.
    Number,
    /// `true`, or absent.
    Flag,
    /// One of these words, each with its meaning.
    Word(Vec<(&'static str, &'static str)>),
    /// A text, or a list of texts.
    Texts,
    /// A number, or a list of numbers.
    Numbers,
    /// A list of words: a program and its arguments.
    Command,
    /// A mapping of texts to texts.
    Map,
}

impl Form {
    /// Whether a field can have several values.
    pub fn is_list(&self) -> bool {
        matches!(self, Form::Texts | Form::Numbers | Form::Command | Form::Map)
    }

    /// Refuses a word that the form does not allow.
    pub(crate) fn check(&self, text: &str) -> Result<(), String> {
        match self {
            Form::Word(words) if !words.iter().any(|(word, _)| *word == text) => {
                let words: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
                Err(format!("{:?} is not one of {}", shortened(text), words.join(", ")))
            }
            _ => Ok(()),
        }
    }
}

/// Stands for a task without a schedule, which runs at once.
pub(crate) const NOW: &str = "now";

/// Fields that select the form of a schedule.
pub const SCHEDULES: [&str; 8] = [
    "schedule.at",
    "schedule.in",
    "schedule.every",
    "schedule.cron",
    "schedule.rrule",
    "schedule.manual",
    "schedule.after",
    "schedule.after_each",
];

/// Fields that select the kind of an action. Only `action.command` can be combined with another one: an image.
pub const ACTIONS: [&str; 7] = [
    "action.image",
    "action.command",
    "action.http",
    "action.kubernetes",
    "action.mail.to",
    "action.queue",
    "action.sample",
];

const EVERY: &[&str] = &["schedule.every"];
const RRULE: &[&str] = &["schedule.rrule"];
const WALL_CLOCK: &[&str] = &["schedule.cron", "schedule.rrule"];
const RECURRING: &[&str] = &["schedule.every", "schedule.cron", "schedule.rrule"];
const COMMAND: &[&str] = &["action.command"];
const COMMAND_OR_IMAGE: &[&str] = &["action.command", "action.image"];
const IMAGE: &[&str] = &["action.image"];
const HTTP: &[&str] = &["action.http"];
const MAIL: &[&str] = &["action.mail.to"];
const QUEUE: &[&str] = &["action.queue"];
const COMMAND_OR_HTTP: &[&str] = &["action.command", "action.http"];

type Row = (&'static str, &'static str, Form, &'static [&'static str], &'static str);

/// Describes a field: its name, placeholder and form, the fields of which it needs one, and its help text.
macro_rules! row {
    ($name:literal $value:literal $form:ident $(($words:ident))?, $help:literal) => {
        row!($name $value $form $(($words))? of &[], $help)
    };
    ($name:literal $value:literal $form:ident $(($words:ident))? of $with:expr, $help:literal) => {
        ($name, $value, Form::$form $(($words))?, $with, $help)
    };
}

/// Returns the help text of a policy for clock changes.
fn meaning(dst: DstPolicy) -> &'static str {
    match dst {
        DstPolicy::Shift => "Like shift-first, but hourly and finer schedules count absolute time (default)",
        DstPolicy::Skip => "Like skip-first, but hourly and finer schedules count absolute time",
        DstPolicy::Exactly(Gap::Shift, Fold::First) => {
            "Skipped times run right after the gap, repeated ones the first time"
        }
        DstPolicy::Exactly(Gap::Shift, Fold::Second) => {
            "Skipped times run right after the gap, repeated ones the second time"
        }
        DstPolicy::Exactly(Gap::Shift, Fold::Both) => "Skipped times run right after the gap, repeated ones both times",
        DstPolicy::Exactly(Gap::Later, Fold::First) => {
            "Skipped times run later by the gap, repeated ones the first time"
        }
        DstPolicy::Exactly(Gap::Later, Fold::Second) => {
            "Skipped times run later by the gap, repeated ones the second time"
        }
        DstPolicy::Exactly(Gap::Later, Fold::Both) => "Skipped times run later by the gap, repeated ones both times",
        DstPolicy::Exactly(Gap::Skip, Fold::First) => "Skipped times do not run, repeated ones run the first time",
        DstPolicy::Exactly(Gap::Skip, Fold::Second) => "Skipped times do not run, repeated ones run the second time",
        DstPolicy::Exactly(Gap::Skip, Fold::Both) => "Skipped times do not run, repeated ones run both times",
    }
}

/// Name, placeholder, form, companions and help of every field but the policies, which `sched-core` has.
fn rows() -> Vec<Row> {
    let endings = vec![
        ("success", "They finished (default)"),
        ("failure", "They failed, were missed or cancelled"),
        ("any", "Either"),
    ];
    let on_closed = vec![
        ("skip", "It is skipped (default)"),
        ("before", "It moves to the same time of the last open day before"),
        ("after", "It moves to the same time of the next open day"),
    ];
    let pull = vec![
        ("missing", "When the machine does not have it (default)"),
        ("always", "Before each run"),
        ("never", "Never"),
    ];
    let dst = DstPolicy::ALL.map(|(dst, word)| (word, meaning(dst))).to_vec();
    vec![
        row!("name" "N" Text, "A name, unique in its namespace"),
        row!("namespace" "N" Text, "Namespace of the name, and of names in `schedule.after` [default: default]"),
        row!("labels" "K=V" Map, "A label to select by; may be repeated"),
        row!("owner" "S" Text, "Person or team that owns the task"),
        row!("description" "S" Text, "Free text that describes the task"),
        row!("schedule.at" "T" Text, "Once, at an instant: RFC 3339, or a local time in `schedule.tz`"),
        row!("schedule.in" "D" Text, "Once, after a delay: 500ms, 1s, 90m, 1h30m, 2d, PT5M"),
        row!("schedule.every" "D" Text, "At a fixed interval of absolute time, counted from `schedule.anchor`"),
        row!("schedule.anchor" "T" Text of EVERY,
            "The occurrence from which `schedule.every` counts [default: 1970-01-01T00:00:00Z]"),
        row!("schedule.cron" "E" Text,
            "By a cron expression: 5 fields, 6 with seconds first, 7 with years last; names, L W # H, words such as @daily"),
        row!("schedule.rrule" "R" Texts, "By an RFC 5545 rule; repeat the flag for several"),
        row!("schedule.dtstart" "T" Text of RRULE,
            "Start of the rules [default: now; for a task, the time when it is accepted]"),
        row!("schedule.rdate" "T" Texts of RRULE, "Add an instant to the rules; may be repeated"),
        row!("schedule.exdate" "T" Texts of RRULE, "Exclude an instant from the rules; may be repeated"),
        row!("schedule.after" "ID|NAME,…" Texts,
            "Once, when these tasks have ended: ids or names, separated by commas"),
        row!("schedule.after_each" "ID|NAME,…" Texts,
            "Each time that a run of one of these tasks has ended: ids or names, separated by commas"),
        row!("schedule.on" "END" Word(endings) of &["schedule.after", "schedule.after_each"],
            "How the tasks of `schedule.after`, or the runs of `schedule.after_each`, must have ended [default: success]"),
        row!("schedule.not_before" "T" Text of RECURRING, "No occurrence before this instant"),
        row!("schedule.until" "T" Text of RECURRING, "No occurrence after this instant"),
        row!("schedule.expires" "T" Text of &["schedule.at", "schedule.in", "schedule.after", NOW],
            "Latest start of a task that occurs once; after it, the task fails"),
        row!("schedule.count" "N" Number of RECURRING, "Maximum number of occurrences, whether they run or not"),
        row!("schedule.jitter" "D" Text of RECURRING,
            "Delay each occurrence by a fixed amount below this, never past the next one"),
        row!("schedule.calendars" "NAME" Texts of &["schedule.at", "schedule.in", "schedule.every", "schedule.cron", "schedule.rrule"],
            "Do not run in the times that this calendar closes (see `schedcli calendar`); may be repeated"),
        row!("schedule.on_closed" "POLICY" Word(on_closed) of WALL_CLOCK,
            "What happens to an occurrence whose time a calendar closes [default: skip]"),
        row!("schedule.manual" "" Flag, "Only when triggered by `schedcli run`"),
        row!("schedule.tz" "Z" Text of &["schedule.cron", "schedule.rrule", "schedule.at", "schedule.every"],
            "Zone of cron, rules and local times, by its IANA name [default: UTC; a local time needs one]"),
        row!("schedule.dst" "POLICY" Word(dst) of WALL_CLOCK,
            "What happens to local times that a clock change skips or repeats; see docs/schedules.md [default: shift]"),
        row!("schedule.before" "D" Text of &["schedule.at"],
            "Run this long before `schedule.at`: a reminder of an event, which `schedcli move` moves with the event"),
        row!("action.command" "CMD ARG" Command,
            "Program and arguments, started without a shell; with `action.image`, for the entrypoint of the image"),
        row!("action.dir" "PATH" Text of COMMAND_OR_IMAGE,
            "Folder in which CMD runs, on the worker or in the container; on the worker, a relative path starts at your current folder [default: the worker's work folder, or the image's]"),
        row!("action.env" "K=V" Map of COMMAND_OR_IMAGE,
            "Set an environment variable for CMD; may be repeated. K=@FILE reads the value from a local file"),
        row!("action.secret_env" "K=SECRET" Map of COMMAND_OR_IMAGE,
            "Set an environment variable for CMD to the value of a secret (see `schedcli secret`); may be repeated"),
        row!("action.stdin" "TEXT" Content of COMMAND,
            "Text for CMD's standard input; @FILE reads it from a local file"),
        row!("action.success_code" "N" Numbers of COMMAND_OR_IMAGE,
            "An exit code of CMD that counts as success; may be repeated [default: 0]"),
        row!("action.user" "NAME" Text of COMMAND_OR_IMAGE,
            "User that CMD runs as, where the worker runs as root, or in the container [default: the worker's user, its --task-user if that is root, or the image's user]"),
        row!("action.limit_cpu" "D" Text of COMMAND,
            "Processor time that each process of CMD may use, in whole seconds [default: none]"),
        row!("action.limit_memory" "SIZE" Text of COMMAND_OR_IMAGE,
            "Memory that each process of CMD may use, or the whole container: 512M, 2G, or bytes [default: none]"),
        row!("action.limit_files" "N" Number of COMMAND,
            "Files that each process of CMD may have open [default: none]"),
        row!("action.keep_processes" "" Flag of COMMAND,
            "Keep processes running that CMD leaves behind, such as a service that it has restarted [default: they are killed]"),
        row!("action.image" "IMAGE" Text,
            "Run a container of this image, through Docker or Podman on a worker that allows it: ghcr.io/acme/backup:1.4"),
        row!("action.entrypoint" "WORD" Texts of IMAGE,
            "Replace the entrypoint of the image; repeat the flag for each further word"),
        row!("action.volume" "SOURCE:PATH[:ro]" Texts of IMAGE,
            "Mount a folder that the worker's owner allows, or a volume of the engine, at PATH in the container; may be repeated"),
        row!("action.cpus" "N" Number of IMAGE, "Processors that the container may use: 0.5, 2 [default: all]"),
        row!("action.pull" "WHEN" Word(pull) of IMAGE,
            "When the worker gets the image from its registry [default: missing]"),
        row!("action.network" "NAME" Text of IMAGE,
            "Network of the container: none, one that the engine has, or host if the worker's owner allows it [default: the engine's]"),
        row!("action.privileged" "" Flag of IMAGE,
            "Give the container all rights on the worker's machine, if the worker's owner allows it"),
        row!("action.kubernetes" "JSON" Json,
            "Run a Kubernetes Job on a worker that allows it: its template, or @FILE for the manifest of a Job"),
        row!("action.http" "METHOD URL" Text,
            "Send an HTTP request: \"POST https://host/path\", or the address alone for GET; redirects are not followed"),
        row!("action.header" "H" Texts of HTTP,
            "A header of the request, \"Name: value\"; may be repeated. \"Name: @FILE\" reads the value from a local file"),
        row!("action.secret_header" "NAME=SECRET" Map of HTTP,
            "A header whose value is a secret, or ends with one: \"Authorization=Bearer {api}\"; may be repeated"),
        row!("action.body" "TEXT" Content of HTTP, "Body of the request; @FILE reads it from a local file"),
        row!("action.secret_input" "SECRET" Text of COMMAND_OR_HTTP,
            "Give a secret on CMD's standard input, or send it as body of the request"),
        row!("action.http_status" "N" Numbers of HTTP,
            "A status that counts as success; may be repeated [default: 200 to 299]"),
        row!("action.http_timeout" "D" Text of HTTP, "Time limit of the whole request [default: 30s]"),
        row!("action.expect" "RE" Text of HTTP,
            "A regular expression that the body of a successful answer must match somewhere: ok|done"),
        row!("action.expect_header" "H" Texts of HTTP,
            "A header that a successful answer must have, and a regular expression for its value: \"Content-Type: json\"; may be repeated"),
        row!("action.queue" "Q" Text, "Run on a remote worker that serves this queue"),
        row!("action.payload" "JSON" Json of QUEUE,
            "Input for the remote worker: JSON, or @FILE for the bytes of a local file"),
        row!("action.progress_timeout" "D" Text of QUEUE,
            "Fail the attempt when the remote worker's handler reports no progress for this long [default: none]"),
        row!("action.sample" "ok|fail[,MS]" Text, "Sleep MS milliseconds, then succeed or fail: ok, fail, ok,500"),
        row!("action.mail.to" "A" Texts,
            "Send a mail to this address, through the relay of the worker's node; may be repeated. Sent at most once unless `policy.delivery` says otherwise"),
        row!("action.mail.cc" "A" Texts of MAIL, "Send a copy of the mail to this address; may be repeated"),
        row!("action.mail.from" "A" Text of MAIL, "Sender of the mail [default: the worker's --smtp-from]"),
        row!("action.mail.subject" "S" Text of MAIL, "Subject of the mail"),
        row!("action.mail.text" "TEXT" Content of MAIL, "Text of the mail; @FILE reads it from a local file"),
        row!("late_ok" "" Flag, "Accept an instant in the past, and run at once"),
        row!("request_id" "ID" Text,
            "Makes it safe to repeat this command for 24 hours: the same id gets the first answer"),
    ]
}

static FIELDS: LazyLock<Vec<Field>> = LazyLock::new(|| {
    let rows = rows().into_iter().map(|(name, value, form, with, help)| Field {
        name: name.to_owned(),
        value,
        form,
        with,
        help: help.to_owned(),
    });
    let policies = POLICIES.iter().map(|policy| Field {
        name: format!("policy.{}", policy.name),
        value: policy.value,
        form: match policy.form() {
            PolicyForm::Text => Form::Text,
            PolicyForm::Number => Form::Number,
            PolicyForm::Word(words) => Form::Word(words),
            PolicyForm::List => Form::Texts,
            PolicyForm::Map => Form::Map,
        },
        with: &[],
        help: match policy.built_in() {
            Some(default) => format!("{} [default: {default}]", policy.help),
            None => policy.help.to_owned(),
        },
    });
    rows.chain(policies).collect()
});

/// Returns all fields, in the order of help texts and documents.
pub fn fields() -> &'static [Field] {
    &FIELDS
}

/// Returns the field with a name.
pub fn field(name: &str) -> Option<&'static Field> {
    fields().iter().find(|field| field.name == name)
}
