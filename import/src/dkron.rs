//! Imports the jobs of Dkron, from the JSON of `GET /v1/jobs`.
//!
//! Only the executors `shell` and `http` have counterparts. Jobs with other executors are skipped, and unknown settings are reported.

use crate::dialects::{Dialect, translate_expression};
use crate::error::TranslationError;
use crate::expression::{Context, Expression, non_cron_translation};
use crate::plan::{File, Job, JobDraft, check_names};
use sched_core::Timestamp;
use sched_core::ids::TaskRef;
use sched_core::schedule::{RequiredOutcome, Schedule};
use sched_proto::action::{Action, CommandAction, Header, HttpAction};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// Fields that hold the state of a job, and are not imported. `dependent_jobs` only mirrors `parent_job` of other jobs.
const STATE_FIELDS: [&str; 8] =
    ["id", "success_count", "error_count", "last_success", "last_error", "dependent_jobs", "status", "next"];
/// Go's zero time, which Dkron writes for a time that is not set.
const ZERO_TIME: &str = "0001-01-01T00:00:00Z";
/// Dkron's default timeout for an HTTP request, in seconds.
const HTTP_TIMEOUT_DEFAULT_S: u64 = 30;

#[derive(Deserialize, Default)]
#[serde(default)]
struct DkronJob {
    name: String,
    displayname: Option<String>,
    schedule: String,
    timezone: Option<String>,
    owner: Option<String>,
    owner_email: Option<String>,
    disabled: bool,
    tags: Option<BTreeMap<String, String>>,
    metadata: Option<BTreeMap<String, String>>,
    retries: u32,
    parent_job: Option<String>,
    processors: Option<BTreeMap<String, Value>>,
    concurrency: Option<String>,
    executor: Option<String>,
    executor_config: Option<BTreeMap<String, String>>,
    ephemeral: bool,
    starts_at: Option<String>,
    expires_at: Option<String>,
    #[serde(flatten)]
    others: Value,
}

/// Imports Dkron jobs from JSON files.
///
/// # Errors
/// Fails if a file holds neither a Dkron job nor a list of Dkron jobs.
pub fn import_dkron(files: &[File], context: &Context<'_>) -> Result<Vec<Job>, String> {
    let mut jobs = Vec::new();
    for file in files {
        let records = if file.text.trim_start().starts_with('[') {
            serde_json::from_str(&file.text)
        } else {
            serde_json::from_str(&file.text).map(|record| vec![record])
        };
        let records: Vec<DkronJob> =
            records.map_err(|error| format!("{}: is not a list of Dkron jobs: {error}", file.path))?;
        jobs.extend(records.iter().map(|record| convert_job(file, record, context)));
    }
    Ok(check_names(jobs, context))
}

fn convert_job(file: &File, record: &DkronJob, context: &Context<'_>) -> Job {
    let mut draft = JobDraft {
        source: format!("{}: {}", file.path, record.name),
        name: record.name.clone(),
        description: record.displayname.clone().unwrap_or_default(),
        owner: record.owner.clone().unwrap_or_default(),
        schedule: record.schedule.clone(),
        ..JobDraft::default()
    };
    if record.disabled {
        return draft.into_skipped_job("is disabled there");
    }
    draft.report_other_fields("", &record.others, &STATE_FIELDS);
    let concurrency = record.concurrency.as_deref().unwrap_or_default();
    if !matches!(concurrency, "" | "allow" | "forbid") {
        draft.left_out.push(format!("concurrency: {concurrency}"));
    }
    draft.set_policy("overlap", if concurrency == "forbid" { "skip" } else { "allow" });
    draft.set_policy("missed", "skip");
    if record.retries > 0 {
        draft.set_policy("tries", &record.retries.saturating_add(1).to_string());
        draft.report_difference("the pauses between its tries are those of policy.retry_delay, not Dkron's");
    }
    if let Some(address) = record.owner_email.as_deref().filter(|address| !address.is_empty()) {
        draft.mail_on_failure(address);
    }
    convert_tags(record, &mut draft);
    let processors = record.processors.iter().flatten().map(|(name, _)| format!("processor {name}"));
    let metadata = record.metadata.iter().flatten().map(|(name, value)| format!("metadata {name}={value}"));
    draft.left_out.extend(processors.chain(metadata));
    draft.bounds.count = record.ephemeral.then_some(1);
    let [first, last] = [&record.starts_at, &record.expires_at].map(|text| {
        let text = text.as_deref().filter(|text| !matches!(*text, "" | ZERO_TIME));
        text.map(str::parse::<Timestamp>).transpose()
    });
    let (Ok(first), Ok(last)) = (first, last) else {
        return draft.into_invalid_job("starts_at or expires_at is not a time");
    };
    draft.bounds.not_before = first;
    draft.bounds.until = last;
    let context_there = Context {
        zone: record.timezone.as_deref().filter(|zone| !zone.is_empty()).unwrap_or(context.zone),
        now: Timestamp::EPOCH,
        ..*context
    };
    let expression = match record.parent_job.as_deref().filter(|parent| !parent.is_empty()) {
        Some(parent) => after_parent_expression(parent, &context_there),
        None => translate_expression(Dialect::Dkron, &record.schedule, &context_there),
    };
    if expression.as_ref().is_ok_and(|expression| matches!(expression.schedule, Schedule::Every { .. })) {
        draft.report_moved_interval("the start of the leader");
    }
    match convert_action(record, &mut draft) {
        Ok(action) => draft.finish("dkron", expression, action, context),
        Err(why) => draft.into_skipped_job(why),
    }
}

/// Converts the Dkron tags that select nodes into placement policies. The value `web:2` selects two nodes whose tag is `web`. If several
/// tags have a count, the smallest count applies. If no tag has a count, the job runs on all matching nodes.
fn convert_tags(record: &DkronJob, draft: &mut JobDraft) {
    let mut counts = Vec::new();
    for (tag, text) in record.tags.iter().flatten() {
        let counted = text.rsplit_once(':').and_then(|(value, count)| Some((value, count.parse::<u32>().ok()?)));
        counts.extend(counted.map(|(_, count)| count));
        draft.add_policy_item("require", &format!("{tag}={}", counted.map_or(text.as_str(), |(value, _)| value)));
    }
    match counts.into_iter().min() {
        Some(1) => {}
        Some(count) => draft.report_difference(format!("runs on {count} nodes there, here on one worker")),
        None => draft.set_policy("each_worker", "true"),
    }
}

/// Returns a schedule that runs after each successful run of the job `parent`.
fn after_parent_expression(parent: &str, context: &Context<'_>) -> Result<Expression, TranslationError> {
    let schedule = Schedule::After {
        parents: vec![TaskRef::Name { namespace: "default".to_owned(), name: parent.to_owned() }],
        on: RequiredOutcome::Success,
        each: true,
    };
    Expression::new(vec![non_cron_translation(schedule)], context)
}

/// Splits a command into arguments, as Dkron does when it uses no shell. Quotes and backslashes are interpreted, but variables and
/// wildcards are not expanded.
fn split_command(command: &str) -> Result<Vec<String>, String> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut chars = command.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' if quote != Some('\'') => word.get_or_insert_default().extend(chars.next()),
            c if quote == Some(c) => quote = None,
            c if quote.is_some() => word.get_or_insert_default().push(c),
            '"' | '\'' => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            ';' | '&' | '|' | '<' | '>' | '(' | ')' | '`' => {
                return Err(format!("has {c} in a command without a shell; quote it, or set \"shell\": \"true\""));
            }
            c if c.is_whitespace() => words.extend(word.take()),
            c => word.get_or_insert_default().push(c),
        }
    }
    if quote.is_some() {
        return Err(format!("{command:?} has a quote without an end"));
    }
    words.extend(word);
    Ok(words)
}

/// The settings of a Dkron executor. Reading a setting removes it from the map. Settings that remain at the end are reported as not
/// imported.
struct ExecutorConfig(BTreeMap<String, String>);

impl ExecutorConfig {
    fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name).filter(|value| !value.is_empty())
    }

    /// Parses a setting and removes it. If `parse` rejects the value, the setting stays, so that it is reported as not imported.
    fn parse<T>(&mut self, name: &str, parse: impl Fn(&str) -> Option<T>) -> Option<T> {
        let value = self.0.get(name)?;
        let parsed = parse(value);
        if parsed.is_some() || value.is_empty() {
            self.0.remove(name);
        }
        parsed
    }
}

fn convert_action(record: &DkronJob, draft: &mut JobDraft) -> Result<Action, String> {
    let mut config = ExecutorConfig(record.executor_config.clone().unwrap_or_default());
    let action = match record.executor.as_deref().unwrap_or_default() {
        "shell" => Action::Command(convert_shell(&mut config, draft)?),
        "http" => Action::Http(convert_http(&mut config, draft)?),
        other => return Err(format!("uses the executor {other:?}, which has no counterpart here")),
    };
    draft.left_out.extend(config.0.keys().map(|name| format!("executor_config.{name}")));
    Ok(action)
}

fn convert_shell(config: &mut ExecutorConfig, draft: &mut JobDraft) -> Result<CommandAction, String> {
    if let Some(limit) = config.take("timeout") {
        draft.set_policy("time_limit", &limit);
    }
    let command = config.take("command").ok_or("has no command")?;
    let has_shell = config.parse("shell", |text| match text {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    });
    let mut action = CommandAction {
        argv: match has_shell {
            Some(true) => vec!["/bin/sh".to_owned(), "-c".to_owned(), command],
            _ => split_command(&command)?,
        },
        dir: config.take("cwd"),
        ..CommandAction::default()
    };
    for pair in config.take("env").iter().flat_map(|list| list.split_terminator(',')) {
        match pair.split_once('=') {
            Some((name, value)) => _ = action.env.insert(name.trim().to_owned(), value.to_owned()),
            None => draft.left_out.push(format!("{pair:?} in executor_config.env")),
        }
    }
    if let Some(payload) = config.take("payload") {
        let input = data_encoding::BASE64.decode(payload.replace(['\r', '\n'], "").as_bytes());
        action.stdin = input.map_err(|_| "has a payload that is not base64")?.into();
    }
    if let Some(su) = config.take("su") {
        let mut names = su.split(':');
        action.user = names.next().map(str::to_owned);
        draft.left_out.extend(names.map(|group| format!("the group {group} of executor_config.su")));
    }
    Ok(action)
}

fn convert_http(config: &mut ExecutorConfig, draft: &mut JobDraft) -> Result<HttpAction, String> {
    let headers = config.parse("headers", |text| {
        let lines: Vec<String> = serde_json::from_str(text).ok()?;
        let header = |line: &String| {
            let (name, value) = line.split_once(':')?;
            Some(Header { name: name.trim().to_owned(), value: value.trim().to_owned() })
        };
        lines.iter().filter(|line| !line.is_empty()).map(header).collect()
    });
    let statuses =
        config.parse("expectCode", |list| list.split(',').map(|status| status.trim().parse().ok()).collect());
    let others = if statuses.is_none() {
        ", and every status is a success; here only 200 to 299 are"
    } else {
        "; here they are not"
    };
    draft.report_difference(format!("redirects are followed there{others}"));
    let seconds = config.parse("timeout", |seconds| seconds.parse::<u64>().ok());
    Ok(HttpAction {
        method: config.take("method").unwrap_or_else(|| "GET".to_owned()).to_ascii_uppercase(),
        url: config.take("url").ok_or("has no address")?,
        headers: headers.unwrap_or_default(),
        body: config.take("body").unwrap_or_default().into(),
        success_statuses: statuses.unwrap_or_default(),
        timeout_ms: Some(seconds.unwrap_or(HTTP_TIMEOUT_DEFAULT_S).saturating_mul(1000)),
        expect: config.take("expectBody"),
        ..HttpAction::default()
    })
}
