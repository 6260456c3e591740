//! Jobs and triggers of Quartz, in the files that its `XMLSchedulingDataProcessorPlugin` reads.

use crate::Dialect;
use crate::expression::{Context, Expression, Translation, TranslationError, non_cron_translation};
use crate::plan::{File, Job, JobDraft, make_names_unique};
use roxmltree::Node;
use sched_core::Timestamp;
use sched_core::schedule::Schedule;
use sched_proto::action::{Action, WorkerAction};

/// The longest grace of a task: a run that was missed starts however old it is.
const MISSED_RUN_GRACE_MAX: &str = "3650d";

/// Reads the jobs of files in XML.
///
/// # Errors
///
/// When a file is not XML of this format.
pub fn import_quartz(files: &[File], context: &Context<'_>) -> Result<Vec<Job>, String> {
    let mut jobs = Vec::new();
    for file in files {
        let document = roxmltree::Document::parse(&file.text).map_err(|error| format!("{}: {error}", file.path))?;
        let of = |name: &'static str| {
            document
                .descendants()
                .filter(move |node| node.tag_name().name() == name)
        };
        let triggers: Vec<Node<'_, '_>> = of("trigger")
            .filter_map(|trigger| trigger.first_element_child())
            .collect();
        jobs.extend(of("job").map(|node| convert_job(file, node, &triggers, context)));
    }
    Ok(make_names_unique(jobs, |job| &job.source, context))
}

/// Returns the text of a child, without blanks around it.
fn child_text<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    let child = node.children().find(|child| child.tag_name().name() == name)?;
    child.text().map(str::trim).filter(|text| !text.is_empty())
}

fn convert_job(file: &File, node: Node<'_, '_>, triggers: &[Node<'_, '_>], context: &Context<'_>) -> Job {
    let (name, group) = (
        child_text(node, "name").unwrap_or_default(),
        child_text(node, "group").unwrap_or("DEFAULT"),
    );
    let own: Vec<Node<'_, '_>> = triggers
        .iter()
        .copied()
        .filter(|trigger| {
            child_text(*trigger, "job-name") == Some(name)
                && child_text(*trigger, "job-group").unwrap_or("DEFAULT") == group
        })
        .collect();
    let schedules: Vec<&str> = own
        .iter()
        .filter_map(|trigger| child_text(*trigger, "cron-expression").or(child_text(*trigger, "repeat-interval")))
        .collect();
    let mut draft = JobDraft {
        source: format!("{}: {group}.{name}", file.path),
        name: if group == "DEFAULT" {
            name.to_owned()
        } else {
            format!("{group}.{name}")
        },
        description: child_text(node, "description").unwrap_or_default().to_owned(),
        schedule: schedules.join("; "),
        ..JobDraft::default()
    };
    let Some(class) = child_text(node, "job-class") else {
        return draft.into_skipped_job("has no class");
    };
    if own.is_empty() {
        return draft.into_skipped_job("has no trigger");
    }
    draft.set_policy("overlap", "allow");
    let misfires: Vec<&str> = own
        .iter()
        .filter_map(|trigger| child_text(*trigger, "misfire-instruction"))
        .collect();
    if misfires.iter().any(|misfire| misfire.ends_with("DO_NOTHING")) {
        draft.set_policy("missed", "skip");
    } else {
        draft.set_policy("missed", "latest");
        draft.set_policy("grace", MISSED_RUN_GRACE_MAX);
    }
    draft.differences.push(format!(
        "its class is started by a remote worker that serves the queue {class}"
    ));
    let parts = own
        .iter()
        .map(|trigger| translate_trigger(*trigger, &mut draft, context));
    let parts = parts.collect::<Result<Vec<_>, _>>();
    if own.len() > 1 && draft.bounds != Default::default() {
        return draft.into_skipped_job("has several triggers, of which some begin or end; a task has one schedule");
    }
    let data = node.descendants().filter(|entry| entry.tag_name().name() == "entry");
    let data = data.map(|entry| {
        (
            child_text(entry, "key").unwrap_or_default(),
            child_text(entry, "value").unwrap_or_default().into(),
        )
    });
    let data: serde_json::Map<String, serde_json::Value> = data.map(|(key, value)| (key.to_owned(), value)).collect();
    let action = Action::Worker(WorkerAction {
        queue: class.to_owned(),
        payload: if data.is_empty() {
            Vec::new()
        } else {
            serde_json::Value::Object(data).to_string().into_bytes()
        }
        .into(),
        progress_timeout_ms: None,
    });
    let expression = parts.and_then(|parts| Expression::new(parts, context));
    draft.finish("quartz", expression, action, context)
}

fn translate_trigger(
    trigger: Node<'_, '_>,
    draft: &mut JobDraft,
    context: &Context<'_>,
) -> Result<Translation, TranslationError> {
    let time = |name: &str| {
        child_text(trigger, name)
            .map(|at| parse_instant(at, context))
            .transpose()
    };
    let (start, end) = (time("start-time")?, time("end-time")?);
    draft.bounds.until = end.or(draft.bounds.until);
    if trigger.tag_name().name() == "cron" {
        draft.bounds.not_before = start.or(draft.bounds.not_before);
        let zone = child_text(trigger, "time-zone");
        let context_there = Context {
            zone: zone.unwrap_or(context.zone),
            ..*context
        };
        let read = Dialect::Quartz.read(
            child_text(trigger, "cron-expression").unwrap_or_default(),
            &context_there,
        )?;
        return Ok(Translation {
            zone: zone.map(str::to_owned),
            ..read
        });
    }
    let unit_ms = match child_text(trigger, "repeat-interval-unit") {
        None => 1,
        Some("SECOND") => 1000,
        Some("MINUTE") => 60_000,
        Some("HOUR") => 3_600_000,
        Some(unit) => {
            return Err(TranslationError::Unsupported(format!(
                "an interval in units of {unit} has no counterpart here"
            )));
        }
    };
    let number = |name: &str| child_text(trigger, name).and_then(|number| number.parse::<i64>().ok());
    let interval = number("repeat-interval").and_then(|interval| u64::try_from(interval).ok());
    let every_ms = interval.unwrap_or_default().saturating_mul(unit_ms);
    if let Some(again @ 0..) = number("repeat-count") {
        draft.bounds.count = Some(again.unsigned_abs() + 1);
    }
    Ok(non_cron_translation(Schedule::Every {
        every_ms,
        anchor: start.unwrap_or(context.now),
    }))
}

/// Reads a time with an offset, or a local one.
fn parse_instant(text: &str, context: &Context<'_>) -> Result<Timestamp, TranslationError> {
    let refused = || TranslationError::Refused(format!("{text:?} is not a time"));
    if let Ok(at) = text.parse() {
        return Ok(at);
    }
    let local: jiff::civil::DateTime = text.parse().map_err(|_| refused())?;
    let zone = context.zones.zone(context.zone).ok_or_else(refused)?;
    let at = zone.to_timestamp(local).map_err(|_| refused())?;
    Ok(Timestamp::from_millis(at.as_millisecond()))
}
