//! Imports Quartz jobs and triggers, from the files that Quartz's `XMLSchedulingDataProcessorPlugin` reads.
//!
//! A Quartz job is a Java class, which our scheduler cannot start. The imported task therefore goes to a queue that is named after the
//! class. The user's own worker must serve that queue.

use crate::clock::from_jiff;
use crate::dialects::Dialect;
use crate::error::TranslationError;
use crate::expression::{Context, Expression, Translation, non_cron_translation};
use crate::plan::{File, Job, JobDraft, check_names};
use roxmltree::Node;
use sched_core::Timestamp;
use sched_core::run::queue::NODE_QUEUE;
use sched_core::schedule::Schedule;
use sched_proto::action::{Action, WorkerAction};
use std::collections::{BTreeMap, BTreeSet};

/// XML elements of a job that the importer handles. `durability` needs no conversion, because a task is always kept, even without a
/// schedule.
const JOB_ELEMENTS: [&str; 6] = ["name", "group", "description", "job-class", "job-data-map", "durability"];
/// XML elements that the importer handles in every kind of trigger.
const TRIGGER_ELEMENTS: [&str; 8] =
    ["name", "group", "description", "job-name", "job-group", "start-time", "end-time", "misfire-instruction"];
/// The kinds of trigger, each with the XML elements that are specific to it.
const TRIGGER_KINDS: [(&str, &[&str]); 3] = [
    ("cron", &["cron-expression", "time-zone"]),
    ("simple", &["repeat-count", "repeat-interval"]),
    ("calendar-interval", &["repeat-interval", "repeat-interval-unit"]),
];

/// Imports Quartz jobs from XML files.
///
/// # Errors
/// Fails if a file is not valid XML.
pub fn import_quartz(files: &[File], context: &Context<'_>) -> Result<Vec<Job>, String> {
    let mut documents = Vec::new();
    for file in files {
        let document = roxmltree::Document::parse(&file.text).map_err(|error| format!("{}: {error}", file.path))?;
        documents.push((file, document));
    }
    let of = |name: &'static str| {
        let nodes = documents.iter().flat_map(|(file, document)| document.descendants().map(move |node| (*file, node)));
        nodes.filter(move |(_, node)| node.tag_name().name() == name)
    };
    // Collect the triggers from all files first, because a trigger and its job may be in different files.
    let mut triggers = BTreeMap::<String, Vec<(&File, Node<'_, '_>)>>::new();
    for (file, trigger) in of("trigger") {
        for node in trigger.children().filter(Node::is_element) {
            triggers.entry(job_name(node, "job-")).or_default().push((file, node));
        }
    }
    let mut jobs = Vec::new();
    for (file, node) in of("job") {
        let own = triggers.get(&job_name(node, "")).into_iter().flatten();
        let mut own: Vec<Node<'_, '_>> = own.map(|(_, trigger)| *trigger).collect();
        own.sort_by_key(|trigger| child_text(*trigger, "cron-expression"));
        jobs.push(convert_job(file, node, &own, context));
    }
    for job in &jobs {
        triggers.remove(&job.name);
    }
    for (name, (file, trigger)) in triggers.iter().flat_map(|(name, own)| own.iter().map(move |one| (name, one))) {
        let draft = JobDraft {
            source: format!("{}: trigger {}", file.path, child_text(*trigger, "name").unwrap_or_default()),
            name: name.clone(),
            ..JobDraft::default()
        };
        jobs.push(draft.into_skipped_job("is a trigger whose job is not among the files"));
    }
    Ok(check_names(jobs, context))
}

/// Returns the trimmed text of the child element `name`.
fn child_text<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    let child = node.children().find(|child| child.tag_name().name() == name)?;
    child.text().map(str::trim).filter(|text| !text.is_empty())
}

/// Returns the name of the job that an XML element defines or refers to. The result is `GROUP.NAME`, or just `NAME` for the default group.
fn job_name(node: Node<'_, '_>, prefix: &str) -> String {
    let name = child_text(node, &format!("{prefix}name")).unwrap_or_default();
    match child_text(node, &format!("{prefix}group")) {
        None | Some("DEFAULT") => name.to_owned(),
        Some(group) => format!("{group}.{name}"),
    }
}

/// Reports the parts of an XML element that are not imported: its attributes, and child elements that are repeated or not listed in
/// `understood`.
fn report_other_elements(node: Node<'_, '_>, understood: &[&str], draft: &mut JobDraft) {
    let parent = node.tag_name().name();
    let attributes = node.attributes().filter(|_| node != node.document().root_element());
    draft.left_out.extend(attributes.map(|attribute| format!("{parent}/@{}", attribute.name())));
    let mut seen = BTreeSet::new();
    for child in node.children().filter(Node::is_element) {
        let name = child.tag_name().name();
        let is_list = matches!(name, "schedule" | "job" | "trigger" | "entry");
        let is_default = name == "recover" && child_text(node, name) == Some("false");
        let is_repeated = !seen.insert(name) && !is_list;
        let is_text = !is_list && name != "job-data-map";
        let has_more = is_text && (child.attributes().len() > 0 || child.first_element_child().is_some());
        if is_repeated || has_more || !(understood.contains(&name) || is_default) {
            draft.left_out.push(format!("{parent}/{name}"));
        }
    }
}

/// Merges the `job-data-map` entries of `nodes`. The caller passes the job, and also its trigger if the job has exactly one.
fn read_data(nodes: &[Node<'_, '_>], draft: &mut JobDraft) -> serde_json::Map<String, serde_json::Value> {
    let mut data = serde_json::Map::new();
    for map in nodes.iter().flat_map(Node::children).filter(|child| child.tag_name().name() == "job-data-map") {
        report_other_elements(map, &["entry"], draft);
        for entry in map.children().filter(|child| child.tag_name().name() == "entry") {
            report_other_elements(entry, &["key", "value"], draft);
            let [key, value] = ["key", "value"].map(|name| child_text(entry, name).unwrap_or_default());
            data.insert(key.to_owned(), value.into());
        }
    }
    data
}

fn convert_misfire_instructions(triggers: &[Node<'_, '_>], draft: &mut JobDraft) {
    let instructions = triggers.iter().map(|trigger| child_text(*trigger, "misfire-instruction"));
    let instructions: Vec<&str> = instructions.map(|text| text.unwrap_or("MISFIRE_INSTRUCTION_SMART_POLICY")).collect();
    let skips = |text: &&str| text.ends_with("_DO_NOTHING") || text.contains("_RESCHEDULE_NEXT_");
    let catches_up = |text: &&str| {
        text.ends_with("_SMART_POLICY") || text.ends_with("_FIRE_ONCE_NOW") || text.ends_with("_FIRE_NOW")
    };
    let is_skipping = instructions.iter().any(skips);
    if is_skipping {
        draft.set_policy("missed", "skip")
    } else {
        draft.catch_up()
    }
    let others = instructions.iter().filter(|text| if is_skipping { !skips(text) } else { !catches_up(text) });
    draft.left_out.extend(others.map(|text| format!("{text} of a trigger")));
}

fn convert_job(file: &File, node: Node<'_, '_>, own: &[Node<'_, '_>], context: &Context<'_>) -> Job {
    let (name, group) = (child_text(node, "name").unwrap_or_default(), child_text(node, "group").unwrap_or("DEFAULT"));
    let schedules: Vec<&str> = own
        .iter()
        .filter_map(|trigger| child_text(*trigger, "cron-expression").or(child_text(*trigger, "repeat-interval")))
        .collect();
    let mut draft = JobDraft {
        source: format!("{}: {group}.{name}", file.path),
        name: job_name(node, ""),
        description: child_text(node, "description").unwrap_or_default().to_owned(),
        schedule: schedules.join("; "),
        ..JobDraft::default()
    };
    let Some(class) = child_text(node, "job-class") else {
        return draft.into_skipped_job("has no class");
    };
    if class == NODE_QUEUE {
        return draft.into_skipped_job(format!("has the class {class}, which is the queue of the cluster's backups"));
    }
    if own.is_empty() {
        return draft.into_skipped_job("has no trigger");
    }
    draft.set_policy("overlap", "allow");
    convert_misfire_instructions(own, &mut draft);
    report_other_elements(node, &JOB_ELEMENTS, &mut draft);
    for ancestor in node.ancestors().skip(1).filter(Node::is_element) {
        report_other_elements(ancestor, &["schedule", "job", "trigger"], &mut draft);
    }
    draft.report_difference(format!("its class is started by a remote worker that serves the queue {class}"));
    let parts = own.iter().map(|trigger| translate_trigger(*trigger, own.len() == 1, &mut draft, context));
    let parts = parts.collect::<Result<Vec<_>, _>>();
    if own.len() > 1 && draft.bounds != Default::default() {
        return draft.into_skipped_job("has several triggers, of which some begin or end; a task has one schedule");
    }
    let data = match own {
        [trigger] => read_data(&[node, *trigger], &mut draft),
        _ => read_data(&[node], &mut draft),
    };
    let action = Action::Worker(WorkerAction {
        queue: class.to_owned(),
        payload: if data.is_empty() { Vec::new() } else { serde_json::Value::Object(data).to_string().into_bytes() }
            .into(),
        ..Default::default()
    });
    let expression = parts.and_then(|parts| Expression::new(parts, context));
    draft.finish("quartz", expression, action, context)
}

fn translate_trigger(
    trigger: Node<'_, '_>,
    is_single: bool,
    draft: &mut JobDraft,
    context: &Context<'_>,
) -> Result<Translation, TranslationError> {
    let kind = trigger.tag_name().name();
    let Some((_, elements)) = TRIGGER_KINDS.iter().find(|(name, _)| *name == kind) else {
        return Err(TranslationError::Unsupported(format!(
            "has a trigger of the kind {kind}, which is not understood"
        )));
    };
    let data: &[&str] = if is_single { &["job-data-map"] } else { &[] };
    report_other_elements(trigger, &[&TRIGGER_ELEMENTS[..], elements, data].concat(), draft);
    let time = |name: &str| child_text(trigger, name).map(|at| parse_instant(at, context)).transpose();
    let (start, end) = (time("start-time")?, time("end-time")?);
    draft.bounds.until = end.or(draft.bounds.until);
    if kind == "cron" {
        draft.bounds.not_before = start.or(draft.bounds.not_before);
        let zone = child_text(trigger, "time-zone");
        let read = Dialect::Quartz.read(child_text(trigger, "cron-expression").unwrap_or_default(), context)?;
        return Ok(Translation { zone: zone.map(str::to_owned), ..read });
    }
    let unit_ms = match child_text(trigger, "repeat-interval-unit") {
        None if kind == "simple" => 1,
        None => {
            return Err(TranslationError::Unsupported("an interval in days has no counterpart here".to_owned()));
        }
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
    match number("repeat-count") {
        Some(0) if every_ms == 0 => {
            draft.bounds.until = None;
            let at = start.ok_or_else(|| TranslationError::Unsupported("runs once when Quartz starts".to_owned()))?;
            return Ok(non_cron_translation(Schedule::At(at)));
        }
        Some(again @ 0..) => {
            draft.bounds.count = Some(again.unsigned_abs() + 1);
            draft.report_difference("its repeat-count counts from the first import, whatever has run there");
        }
        None if kind == "simple" => return Err(TranslationError::Refused("has no number as repeat-count".to_owned())),
        _ => {}
    }
    if start.is_none() {
        draft.report_moved_interval("the start of the scheduler");
    }
    Ok(non_cron_translation(Schedule::Every { every_ms, anchor: start.unwrap_or(Timestamp::EPOCH) }))
}

/// Parses a time with a UTC offset, or a local time in the context's zone.
fn parse_instant(text: &str, context: &Context<'_>) -> Result<Timestamp, TranslationError> {
    let local = || context.zones.zone(context.zone)?.to_timestamp(text.parse().ok()?).ok().map(from_jiff);
    text.parse().ok().or_else(local).ok_or_else(|| TranslationError::Refused(format!("{text:?} is not a time")))
}
