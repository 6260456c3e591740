//! Jobs of Dkron, as its API prints them: `GET /v1/jobs`.

use crate::Dialect;
use crate::expression::{Context, Expression, TranslationError, non_cron_translation};
use crate::plan::{File, Job, JobDraft, make_names_unique};
use sched_core::ids::TaskRef;
use sched_core::schedule::{RequiredOutcome, Schedule};
use sched_proto::action::{Action, CommandAction, Header, HttpAction};
use serde::Deserialize;
use std::collections::BTreeMap;

#[derive(Deserialize)]
#[serde(untagged)]
enum OneOrMany {
    Many(Vec<DkronJob>),
    One(Box<DkronJob>),
}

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
    processors: Option<BTreeMap<String, serde_json::Value>>,
    concurrency: Option<String>,
    executor: Option<String>,
    executor_config: Option<BTreeMap<String, String>>,
    ephemeral: bool,
    expires_at: Option<String>,
}

/// Reads the jobs of files in JSON.
///
/// # Errors
///
/// When a file holds something else.
pub fn import_dkron(files: &[File], context: &Context<'_>) -> Result<Vec<Job>, String> {
    let mut jobs = Vec::new();
    for file in files {
        let records = serde_json::from_str(&file.text);
        let records = match records.map_err(|error| format!("{}: is not a list of Dkron jobs: {error}", file.path))? {
            OneOrMany::Many(records) => records,
            OneOrMany::One(record) => vec![*record],
        };
        jobs.extend(records.iter().map(|record| convert_job(file, record, context)));
    }
    Ok(make_names_unique(jobs, |job| &job.source, context))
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
    let overlap = if record.concurrency.as_deref() == Some("forbid") {
        "skip"
    } else {
        "allow"
    };
    draft.set_policy("overlap", overlap);
    draft.set_policy("missed", "skip");
    if record.retries > 0 {
        draft.set_policy("tries", &record.retries.saturating_add(1).to_string());
    }
    if let Some(address) = record.owner_email.as_deref().filter(|address| !address.is_empty()) {
        draft.mail_on_failure(address);
    }
    // `web:2` means two of the nodes with this tag, `web` all of them.
    for (tag, value) in record.tags.iter().flatten() {
        let (value, count) = value.rsplit_once(':').unwrap_or((value, "all"));
        draft.add_policy_item("require", &format!("{tag}={value}"));
        if count != "1" {
            draft.differences.push(format!(
                "runs on {count} of the nodes with {tag}={value} there, here on one worker"
            ));
        }
    }
    draft.left_out.extend(
        record
            .processors
            .iter()
            .flatten()
            .map(|(name, _)| format!("processor {name}")),
    );
    draft.left_out.extend(
        record
            .metadata
            .iter()
            .flatten()
            .map(|(name, value)| format!("metadata {name}={value}")),
    );
    draft.bounds.count = record.ephemeral.then_some(1);
    draft.bounds.until = record.expires_at.as_deref().and_then(|at| at.parse().ok());
    let context_there = Context {
        zone: record
            .timezone
            .as_deref()
            .filter(|zone| !zone.is_empty())
            .unwrap_or(context.zone),
        ..*context
    };
    let expression = match record.parent_job.as_deref().filter(|parent| !parent.is_empty()) {
        Some(parent) => after_parent_expression(parent, &context_there),
        None => crate::translate_expression(Dialect::Dkron, &record.schedule, &context_there),
    };
    match convert_action(record, &mut draft) {
        Ok(action) => draft.finish("dkron", expression, action, context),
        Err(why) => draft.into_skipped_job(why),
    }
}

/// Returns the schedule of a job that runs after each success of another one.
fn after_parent_expression(parent: &str, context: &Context<'_>) -> Result<Expression, TranslationError> {
    let schedule = Schedule::After {
        parents: vec![TaskRef::Name {
            namespace: "default".to_owned(),
            name: parent.to_owned(),
        }],
        on: RequiredOutcome::Success,
        each: true,
    };
    Expression::new(vec![non_cron_translation(schedule)], context)
}

/// Splits a command as Dkron does without a shell: quotes and backslashes count, and nothing is replaced.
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
                return Err(format!(
                    "has {c} in a command without a shell; quote it, or set \"shell\": \"true\""
                ));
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

fn convert_action(record: &DkronJob, draft: &mut JobDraft) -> Result<Action, String> {
    let empty = BTreeMap::new();
    let config = record.executor_config.as_ref().unwrap_or(&empty);
    let get = |name: &str| config.get(name).map(String::as_str).filter(|value| !value.is_empty());
    match record.executor.as_deref() {
        Some("shell") => {
            if let Some(limit) = get("timeout") {
                draft.set_policy("time_limit", limit);
            }
            let command = get("command").ok_or("has no command")?;
            let argv = match get("shell") {
                Some("true") => vec!["/bin/sh".to_owned(), "-c".to_owned(), command.to_owned()],
                _ => split_command(command)?,
            };
            let env = get("env")
                .unwrap_or_default()
                .split(',')
                .filter_map(|pair| pair.split_once('='));
            Ok(Action::Command(CommandAction {
                argv,
                env: env
                    .map(|(name, value)| (name.trim().to_owned(), value.to_owned()))
                    .collect(),
                dir: get("cwd").map(str::to_owned),
                ..CommandAction::default()
            }))
        }
        Some("http") => {
            let headers: Vec<String> = serde_json::from_str(get("headers").unwrap_or("[]")).unwrap_or_default();
            let headers = headers.iter().filter_map(|header| header.split_once(':'));
            let seconds = get("timeout")
                .and_then(|seconds| seconds.parse::<u64>().ok())
                .unwrap_or(30);
            let statuses = get("expectCode").unwrap_or_default().split(',');
            Ok(Action::Http(HttpAction {
                method: get("method").unwrap_or("GET").to_ascii_uppercase(),
                url: get("url").ok_or("has no address")?.to_owned(),
                headers: headers
                    .map(|(name, value)| Header {
                        name: name.trim().to_owned(),
                        value: value.trim().to_owned(),
                    })
                    .collect(),
                body: get("body").unwrap_or_default().to_owned().into(),
                success_statuses: statuses.filter_map(|status| status.trim().parse().ok()).collect(),
                timeout_ms: Some(seconds.saturating_mul(1000)),
                expect: get("expectBody").map(str::to_owned),
                ..HttpAction::default()
            }))
        }
        other => Err(format!(
            "uses the executor {:?}, which has no counterpart here",
            other.unwrap_or_default()
        )),
    }
}
