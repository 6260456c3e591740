//! The table of fields that a task document can have. Each is also a flag of `schedcli enqueue`.
//!
//! Parsing, flags, help texts and the JSON schema are all derived from this table, so a new field
//! is mostly a new row. The rows of policies come from `sched-core`.
//!
//! This row, for example,
//!
//! ```text
//! ACTION_BODY "action.body" "TEXT" Content of HTTP => Content(Http.body), "Body of …";
//! ```
//!
//! declares the constant `name::ACTION_BODY` for the field `action.body`. Help texts show its value
//! as `TEXT`, and its [`ValueKind`] is `Content`. It may be set only together with one of the
//! fields in the list `HTTP`. The part after `=>` is its *slot*: the member of the action that
//! stores the value, here `body` of an HTTP action. The module `slot` converts between the two.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use bytes::Bytes;
use sched_core::task::{POLICIES, PolicyValueKind};
use sched_core::text::truncate_for_message;
use sched_proto::action::{Action, Header, SecretRef, Volume};

/// A field of a task document.
#[derive(Debug)]
pub struct Field {
    /// The field's path in a document, for example `schedule.cron`.
    pub name: String,
    /// Placeholder for the value in help texts.
    pub value: &'static str,
    /// How the value is written.
    pub form: ValueKind,
    /// This field is allowed only together with one of the listed fields. An empty list means no
    /// restriction. The entry `now` stands for a task without a schedule.
    pub with: &'static [&'static str],
    /// Help text. It puts the names of other fields in backticks.
    pub help: String,
    /// Returns a reference to the member of `Action` that stores this field. Returns `None` for
    /// fields that have their own conversion code, such as `action.http`.
    pub(crate) slot: fn(&mut Action) -> Option<ActionFieldRef<'_>>,
}

/// A reference to one field of an action. The variant decides how the field's value is parsed and
/// written.
pub(crate) enum ActionFieldRef<'a> {
    Text(&'a mut String),
    Optional(&'a mut Option<String>),
    Texts(&'a mut Vec<String>),
    Map(&'a mut BTreeMap<String, String>),
    Content(&'a mut Bytes),
    Flag(&'a mut bool),
    Count(&'a mut Option<u32>),
    Codes(&'a mut Vec<i32>),
    Statuses(&'a mut Vec<u32>),
    /// Milliseconds.
    Duration(&'a mut Option<u64>),
    Seconds(&'a mut Option<u64>),
    /// Bytes.
    Size(&'a mut Option<u64>),
    /// Thousandths of a processor.
    Cpus(&'a mut Option<u32>),
    Secret(&'a mut Option<SecretRef>),
    Secrets(&'a mut BTreeMap<String, SecretRef>),
    Headers(&'a mut Vec<Header>),
    Volumes(&'a mut Vec<Volume>),
    Pull(&'a mut i32),
}

/// How the value of a field is written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ValueKind {
    /// A string.
    Text,
    /// A string, or the bytes of a file.
    Content,
    /// Any JSON value, or the bytes of a file.
    Json,
    /// A number.
    Number,
    /// `true`, or absent.
    Flag,
    /// One word from a fixed list. Each entry holds an allowed word and its meaning.
    Word(Vec<(&'static str, &'static str)>),
    /// A string, or a list of strings.
    Texts,
    /// A number, or a list of numbers.
    Numbers,
    /// A list of words: a program and its arguments.
    Command,
    /// A mapping of strings to strings.
    Map,
}

impl ValueKind {
    /// Whether a field can have several values.
    pub fn is_list(&self) -> bool {
        matches!(self, ValueKind::Texts | ValueKind::Numbers | ValueKind::Command | ValueKind::Map)
    }

    /// Rejects `text` if this kind is `Word` and `text` is not among the allowed words.
    pub(crate) fn check(&self, text: &str) -> Result<(), String> {
        match self {
            ValueKind::Word(words) if !words.iter().any(|(word, _)| *word == text) => {
                let words: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
                Err(format!("{:?} is not one of {}", truncate_for_message(text), words.join(", ")))
            }
            _ => Ok(()),
        }
    }
}

/// The name used for the form of schedule when a task specifies none. Such a task runs at once.
pub(crate) const NO_SCHEDULE: &str = "now";

/// Fields that select the form of a schedule.
pub const SCHEDULE_FIELDS: [&str; 8] = [
    name::SCHEDULE_AT,
    name::SCHEDULE_IN,
    name::SCHEDULE_EVERY,
    name::SCHEDULE_CRON,
    name::SCHEDULE_RRULE,
    name::SCHEDULE_MANUAL,
    name::SCHEDULE_AFTER,
    name::SCHEDULE_AFTER_EACH,
];

/// Fields that select the kind of an action. They exclude each other, except that `action.command`
/// can be combined with `action.image`.
pub const ACTION_FIELDS: [&str; 8] = [
    name::ACTION_IMAGE,
    name::ACTION_COMMAND,
    name::ACTION_HTTP,
    name::ACTION_KUBERNETES,
    name::ACTION_MAIL_TO,
    name::ACTION_QUEUE,
    name::ACTION_SAMPLE,
    name::ACTION_WATCHED,
];

// Lists for the `of` clauses of the rows below.
const INTERVAL_SCHEDULE_FIELDS: &[&str] = &[name::SCHEDULE_EVERY];
const RRULE: &[&str] = &[name::SCHEDULE_RRULE];
const WALL_CLOCK_SCHEDULE_FIELDS: &[&str] = &[name::SCHEDULE_CRON, name::SCHEDULE_RRULE];
const RECURRING_SCHEDULE_FIELDS: &[&str] =
    &[name::SCHEDULE_EVERY, name::SCHEDULE_CRON, name::SCHEDULE_RRULE];
const TIMED_SCHEDULE_FIELDS: &[&str] = &[
    name::SCHEDULE_AT,
    name::SCHEDULE_IN,
    name::SCHEDULE_EVERY,
    name::SCHEDULE_CRON,
    name::SCHEDULE_RRULE,
];
const COMMAND: &[&str] = &[name::ACTION_COMMAND];
const COMMAND_OR_IMAGE: &[&str] = &[name::ACTION_COMMAND, name::ACTION_IMAGE];
const IMAGE: &[&str] = &[name::ACTION_IMAGE];
const HTTP: &[&str] = &[name::ACTION_HTTP];
const MAIL: &[&str] = &[name::ACTION_MAIL_TO];
const QUEUE: &[&str] = &[name::ACTION_QUEUE];
const COMMAND_OR_HTTP: &[&str] = &[name::ACTION_COMMAND, name::ACTION_HTTP];

/// Declares all fields except the policies, which `sched-core` declares. Each row declares one
/// field, and starts with a constant, a name, a placeholder and a value kind. An optional `of`
/// clause lists other fields, and the declared field may only be set together with one of them. An
/// optional `=>` gives the field's [`ActionFieldRef`] for each kind of action. The help text comes
/// last.
macro_rules! rows {
    ($(
        $constant:ident $name:literal $value:literal $form:ident $(($words:expr))?
        $(of $with:expr)?
        $(=> $slot:ident($($kind:ident.$member:ident$(.$inner:ident)?),+))?,
        $help:literal;
    )*) => {
        /// The names of fields.
        pub mod name {
            $(#[doc = concat!("`", $name, "`.")] pub const $constant: &str = $name;)*
        }

        fn field_rows() -> Vec<Field> {
            vec![$(Field {
                name: $name.to_owned(),
                value: $value,
                form: ValueKind::$form $(($words.to_vec()))?,
                // The list in the `of` clause, or an empty list if the row has no such clause.
                with: [&[] as &[&str] $(, $with)?].last().copied().unwrap_or_default(),
                help: $help.to_owned(),
                slot: |action| match action {
                    $($(
                        Action::$kind(action) => Some(ActionFieldRef::$slot(
                            &mut action.$member$(.get_or_insert_default().$inner)?
                        )),
                    )+)?
                    _ => None,
                },
            }),*]
        }
    };
}

const DST_POLICY_CHOICES: [(&str, &str); 11] = [
    ("shift", "Like shift-first, but hourly and finer schedules count absolute time (default)"),
    ("skip", "Like skip-first, but hourly and finer schedules count absolute time"),
    ("shift-first", "Skipped times run right after the gap, repeated ones the first time"),
    ("shift-second", "Skipped times run right after the gap, repeated ones the second time"),
    ("shift-both", "Skipped times run right after the gap, repeated ones both times"),
    ("later-first", "Skipped times run later by the gap, repeated ones the first time"),
    ("later-second", "Skipped times run later by the gap, repeated ones the second time"),
    ("later-both", "Skipped times run later by the gap, repeated ones both times"),
    ("skip-first", "Skipped times do not run, repeated ones run the first time"),
    ("skip-second", "Skipped times do not run, repeated ones run the second time"),
    ("skip-both", "Skipped times do not run, repeated ones run both times"),
];

const UPSTREAM_OUTCOME_CHOICES: [(&str, &str); 3] = [
    ("success", "They finished (default)"),
    ("failure", "They failed, were missed or cancelled"),
    ("any", "Either"),
];

const CLOSED_DAY_POLICY_CHOICES: [(&str, &str); 3] = [
    ("skip", "It is skipped (default)"),
    ("before", "It moves to the same time of the last open day before"),
    ("after", "It moves to the same time of the next open day"),
];

const IMAGE_PULL_POLICY_CHOICES: [(&str, &str); 3] = [
    ("missing", "When the machine does not have it (default)"),
    ("always", "Before each run"),
    ("never", "Never"),
];

rows! {
    // The task itself.
    NAME "name" "N" Text,
        "A name, unique in its namespace";
    NAMESPACE "namespace" "N" Text,
        "Namespace of the name, and of names in `schedule.after` [default: default]";
    LABELS "labels" "K=V" Map,
        "A label to select by; may be repeated";
    OWNER "owner" "S" Text,
        "Person or team that owns the task";
    DESCRIPTION "description" "S" Text,
        "Free text that describes the task";
    PARAMS "params" "JSON" Json,
        "Parameters for `schedcli run` by name, each with help, default, and choices or pattern. \
         \"{param:NAME}\" in the action stands for a value";

    // The schedule.
    SCHEDULE_AT "schedule.at" "T" Text,
        "Once, at an instant: RFC 3339, or a local time in `schedule.tz`";
    SCHEDULE_IN "schedule.in" "D" Text,
        "Once, after a delay: 500ms, 1s, 90m, 1h30m, 2d, PT5M";
    SCHEDULE_EVERY "schedule.every" "D" Text,
        "At a fixed interval of absolute time, counted from `schedule.anchor`";
    SCHEDULE_ANCHOR "schedule.anchor" "T" Text of INTERVAL_SCHEDULE_FIELDS,
        "The occurrence from which `schedule.every` counts [default: 1970-01-01T00:00:00Z]";
    SCHEDULE_CRON "schedule.cron" "E" Text,
        "By a cron expression: 5 fields, 6 with seconds first, 7 with years last; names, L W # H, \
         words such as @daily";
    SCHEDULE_RRULE "schedule.rrule" "R" Texts,
        "By an RFC 5545 rule; repeat the flag for several";
    SCHEDULE_DTSTART "schedule.dtstart" "T" Text of RRULE,
        "Start of the rules [default: now; for a task, the time when it is accepted]";
    SCHEDULE_RDATE "schedule.rdate" "T" Texts of RRULE,
        "Add an instant to the rules; may be repeated";
    SCHEDULE_EXDATE "schedule.exdate" "T" Texts of RRULE,
        "Exclude an instant from the rules; may be repeated";
    SCHEDULE_AFTER "schedule.after" "ID|NAME,…" Texts,
        "Once, when these tasks have ended: ids or names, separated by commas";
    SCHEDULE_AFTER_EACH "schedule.after_each" "ID|NAME,…" Texts,
        "Each time that a run of one of these tasks has ended: ids or names, separated by commas";
    SCHEDULE_ON "schedule.on" "END" Word(UPSTREAM_OUTCOME_CHOICES)
        of &[name::SCHEDULE_AFTER, name::SCHEDULE_AFTER_EACH],
        "How the tasks of `schedule.after`, or the runs of `schedule.after_each`, must have ended \
         [default: success]";
    SCHEDULE_NOT_BEFORE "schedule.not_before" "T" Text of RECURRING_SCHEDULE_FIELDS,
        "No occurrence before this instant";
    SCHEDULE_UNTIL "schedule.until" "T" Text of RECURRING_SCHEDULE_FIELDS,
        "No occurrence after this instant";
    SCHEDULE_EXPIRES "schedule.expires" "T" Text
        of &[name::SCHEDULE_AT, name::SCHEDULE_IN, name::SCHEDULE_AFTER, NO_SCHEDULE],
        "Latest start of a task that occurs once; after it, the task fails";
    SCHEDULE_COUNT "schedule.count" "N" Number of RECURRING_SCHEDULE_FIELDS,
        "Maximum number of occurrences, whether they run or not";
    SCHEDULE_JITTER "schedule.jitter" "D" Text of RECURRING_SCHEDULE_FIELDS,
        "Delay each occurrence by a fixed amount below this, never past the next one";
    SCHEDULE_CALENDARS "schedule.calendars" "NAME" Texts of TIMED_SCHEDULE_FIELDS,
        "Do not run in the times that this calendar closes (see `schedcli calendar`); may be \
         repeated";
    SCHEDULE_ON_CLOSED "schedule.on_closed" "POLICY" Word(CLOSED_DAY_POLICY_CHOICES)
        of WALL_CLOCK_SCHEDULE_FIELDS,
        "What happens to an occurrence whose time a calendar closes [default: skip]";
    SCHEDULE_MANUAL "schedule.manual" "" Flag,
        "Only when triggered by `schedcli run`";
    SCHEDULE_TZ "schedule.tz" "Z" Text
        of &[name::SCHEDULE_CRON, name::SCHEDULE_RRULE, name::SCHEDULE_AT, name::SCHEDULE_EVERY],
        "Zone of cron, rules and local times, by its IANA name [default: UTC; a local time needs \
         one]";
    SCHEDULE_DST "schedule.dst" "POLICY" Word(DST_POLICY_CHOICES) of WALL_CLOCK_SCHEDULE_FIELDS,
        "What happens to local times that a clock change skips or repeats; see \
         docs/reference/schedules.md [default: shift]";
    SCHEDULE_BEFORE "schedule.before" "D" Text of &[name::SCHEDULE_AT],
        "Run this long before `schedule.at`: a reminder of an event, which `schedcli move` moves \
         with the event";

    // Commands. Some of these fields also apply to containers.
    ACTION_COMMAND "action.command" "CMD ARG" Command => Texts(Command.argv, Container.command),
        "Program and arguments, started without a shell; with `action.image`, for the entrypoint \
         of the image";
    ACTION_DIR "action.dir" "PATH" Text of COMMAND_OR_IMAGE => Optional(Command.dir, Container.dir),
        "Folder in which CMD runs, on the worker or in the container; on the worker, a relative \
         path starts at your current folder [default: the worker's work folder, or the image's]";
    ACTION_ENV "action.env" "K=V" Map of COMMAND_OR_IMAGE => Map(Command.env, Container.env),
        "Set an environment variable for CMD; may be repeated. K=@FILE reads the value from a \
         local file";
    ACTION_SECRET_ENV "action.secret_env" "K=SECRET" Map of COMMAND_OR_IMAGE
        => Secrets(Command.secret_env, Container.secret_env),
        "Set an environment variable for CMD to the value of a secret (see `schedcli secret`); may \
         be repeated";
    ACTION_STDIN "action.stdin" "TEXT" Content of COMMAND => Content(Command.stdin),
        "Text for CMD's standard input; @FILE reads it from a local file";
    ACTION_SUCCESS_CODE "action.success_code" "N" Numbers of COMMAND_OR_IMAGE
        => Codes(Command.success_codes, Container.success_codes),
        "An exit code of CMD that counts as success; may be repeated [default: 0]";
    ACTION_USER "action.user" "NAME" Text of COMMAND_OR_IMAGE
        => Optional(Command.user, Container.user),
        "User that CMD runs as, where the worker runs as root, or in the container [default: the \
         user of the namespace, or of the image]";
    ACTION_LIMIT_CPU "action.limit_cpu" "D" Text of COMMAND => Seconds(Command.limits.cpu_s),
        "Processor time that each process of CMD may use, in whole seconds [default: none]";
    ACTION_LIMIT_MEMORY "action.limit_memory" "SIZE" Text of COMMAND_OR_IMAGE
        => Size(Command.limits.memory_bytes, Container.limits.memory_bytes),
        "Memory that each process of CMD may use, or the whole container: 512M, 2G, or bytes \
         [default: none]";
    ACTION_LIMIT_FILES "action.limit_files" "N" Number of COMMAND => Count(Command.limits.files),
        "Files that each process of CMD may have open [default: none]";
    ACTION_KEEP_PROCESSES "action.keep_processes" "" Flag of COMMAND
        => Flag(Command.keep_processes),
        "Keep processes running that CMD leaves behind, such as a service that it has restarted \
         [default: they are killed]";
    ACTION_LIKE_CRON "action.like_cron" "" Flag of COMMAND => Flag(Command.like_cron),
        "Judge CMD as cron does: output is mailed, and announced when it begins, unless MAILTO is \
         empty; a silent run whose test or lock says no is TERMINATED";

    // Containers.
    ACTION_IMAGE "action.image" "IMAGE" Text => Text(Container.image),
        "Run a container of this image, through Docker or Podman on a worker that allows it: \
         ghcr.io/acme/backup:1.4";
    ACTION_ENTRYPOINT "action.entrypoint" "WORD" Texts of IMAGE => Texts(Container.entrypoint),
        "Replace the entrypoint of the image; repeat the flag for each further word";
    ACTION_VOLUME "action.volume" "SOURCE:PATH[:ro]" Texts of IMAGE => Volumes(Container.volumes),
        "Mount a folder that the worker's owner allows, or a volume of the engine, at PATH in the \
         container; may be repeated";
    ACTION_CPUS "action.cpus" "N" Number of IMAGE => Cpus(Container.limits.millicpus),
        "Processors that the container may use: 0.5, 2 [default: all]";
    ACTION_PULL "action.pull" "WHEN" Word(IMAGE_PULL_POLICY_CHOICES) of IMAGE
        => Pull(Container.pull),
        "When the worker gets the image from its registry [default: missing]";
    ACTION_NETWORK "action.network" "NAME" Text of IMAGE => Optional(Container.network),
        "Network of the container: none, one that the engine has, or host if the worker's owner \
         allows it [default: the engine's]";
    ACTION_PRIVILEGED "action.privileged" "" Flag of IMAGE => Flag(Container.privileged),
        "Give the container all rights on the worker's machine, if the worker's owner allows it";
    ACTION_KUBERNETES "action.kubernetes" "JSON" Json,
        "Run a Kubernetes Job on a worker that allows it: its template, or @FILE for the manifest \
         of a Job";

    // HTTP requests.
    ACTION_HTTP "action.http" "METHOD URL" Text,
        "Send an HTTP request: \"POST https://host/path\", or the address alone for GET; redirects \
         are not followed";
    ACTION_HEADER "action.header" "H" Texts of HTTP => Headers(Http.headers),
        "A header of the request, \"Name: value\"; may be repeated. \"Name: @FILE\" reads the \
         value from a local file";
    ACTION_SECRET_HEADER "action.secret_header" "NAME=SECRET" Map of HTTP
        => Secrets(Http.secret_headers),
        "A header whose value is a secret, or ends with one: \"Authorization=Bearer {api}\"; may \
         be repeated";
    ACTION_BODY "action.body" "TEXT" Content of HTTP => Content(Http.body),
        "Body of the request; @FILE reads it from a local file";
    ACTION_SECRET_INPUT "action.secret_input" "SECRET" Text of COMMAND_OR_HTTP
        => Secret(Command.secret_input, Http.secret_input),
        "Give a secret on CMD's standard input, or send it as body of the request";
    ACTION_HTTP_STATUS "action.http_status" "N" Numbers of HTTP => Statuses(Http.success_statuses),
        "A status that counts as success; may be repeated [default: 200 to 299]";
    ACTION_HTTP_TIMEOUT "action.http_timeout" "D" Text of HTTP => Duration(Http.timeout_ms),
        "Time limit of the whole request [default: 30s]";
    ACTION_EXPECT "action.expect" "RE" Text of HTTP => Optional(Http.expect),
        "A regular expression that the body of a successful answer must match somewhere: ok|done";
    ACTION_EXPECT_HEADER "action.expect_header" "H" Texts of HTTP => Headers(Http.expect_headers),
        "A header that a successful answer must have, and a regular expression for its value: \
         \"Content-Type: json\"; may be repeated";
    ACTION_KEEP_RESULT "action.keep_result" "" Flag of HTTP => Flag(Http.keep_result),
        "Keep the body of a successful answer as the result of the run, for the tasks that follow \
         it; at most 16 KiB";

    // Remote workers.
    ACTION_QUEUE "action.queue" "Q" Text => Text(Worker.queue),
        "Run on a remote worker that serves this queue";
    ACTION_PAYLOAD "action.payload" "JSON" Json of QUEUE,
        "Input for the remote worker: JSON, or @FILE for the bytes of a local file";
    ACTION_PROGRESS_TIMEOUT "action.progress_timeout" "D" Text of QUEUE
        => Duration(Worker.progress_timeout_ms),
        "Fail the attempt when the remote worker's handler reports no progress for this long \
         [default: none]";
    ACTION_JOB "action.job" "" Flag of QUEUE => Flag(Worker.job),
        "Marks a job of an application, which takes calls; the application's workers set it";

    // The jobs of machines.
    ACTION_WATCHED "action.watched" "JSON" Json,
        "Stands for a line of a crontab or a timer; only its machine sets it (see `schedcli cron`)";

    // The sample action.
    ACTION_SAMPLE "action.sample" "ok|fail[,MS]" Text,
        "Sleep MS milliseconds, then succeed or fail: ok, fail, ok,500";

    // Mails.
    ACTION_MAIL_TO "action.mail.to" "A" Texts => Texts(Mail.to),
        "Send a mail to this address, through the relay of the worker's node; may be repeated. \
         Sent at most once unless `policy.delivery` says otherwise";
    ACTION_MAIL_CC "action.mail.cc" "A" Texts of MAIL => Texts(Mail.cc),
        "Send a copy of the mail to this address; may be repeated";
    ACTION_MAIL_FROM "action.mail.from" "A" Text of MAIL => Optional(Mail.from),
        "Sender of the mail [default: the worker's --smtp-from]";
    ACTION_MAIL_SUBJECT "action.mail.subject" "S" Text of MAIL,
        "Subject of the mail";
    ACTION_MAIL_TEXT "action.mail.text" "TEXT" Content of MAIL,
        "Text of the mail; @FILE reads it from a local file";

    // Fields that concern only the request.
    LATE_OK "late_ok" "" Flag,
        "Accept an instant in the past, and run at once";
    REQUEST_ID "request_id" "ID" Text,
        "Makes it safe to repeat this command for 24 hours: the same id gets the first answer";
}

static FIELDS: LazyLock<Vec<Field>> =
    LazyLock::new(|| field_rows().into_iter().chain(policy_rows()).collect());

/// Returns a field for each policy that `sched-core` declares.
fn policy_rows() -> impl Iterator<Item = Field> {
    POLICIES.iter().map(|policy| Field {
        name: format!("policy.{}", policy.name),
        value: policy.value,
        form: match policy.value_kind() {
            PolicyValueKind::Text => ValueKind::Text,
            PolicyValueKind::Number => ValueKind::Number,
            PolicyValueKind::Flag => ValueKind::Flag,
            PolicyValueKind::Word(words) => ValueKind::Word(words),
            PolicyValueKind::List => ValueKind::Texts,
            PolicyValueKind::Map => ValueKind::Map,
        },
        with: &[],
        slot: |_| None,
        help: match policy.built_in_default() {
            Some(default) => format!("{} [default: {default}]", policy.help),
            None => policy.help.to_owned(),
        },
    })
}

/// Returns all fields, in the order in which help texts and documents list them.
pub fn fields() -> &'static [Field] {
    &FIELDS
}

/// Looks up a field by its name.
pub fn field(name: &str) -> Option<&'static Field> {
    fields().iter().find(|field| field.name == name)
}

/// Whether the field `name` belongs to `section`. For example, `schedule.cron` belongs to
/// `schedule`.
pub(crate) fn is_within(name: &str, section: &str) -> bool {
    name.strip_prefix(section).is_some_and(|rest| rest.starts_with('.'))
}

#[cfg(test)]
mod tests {
    use sched_core::schedule::DstPolicy;

    #[test]
    fn every_dst_policy_is_a_choice() {
        assert_eq!(
            super::DST_POLICY_CHOICES.map(|(word, _)| word),
            DstPolicy::ALL.map(|(_, word)| word)
        );
    }
}
