//! Turns one or more notifications into a human-readable message for a receiver.

use std::collections::BTreeMap;

use jiff::tz::TimeZone;
use sched_core::Timestamp;
use sched_core::alerts::notice::{Event, Notification, Stage};
use sched_core::alerts::problem::ProblemKind;
use sched_core::alerts::report::{Incident, Report};
use sched_core::hash::identity_hash;
use sched_core::ids::DEFAULT_NAMESPACE;
use sched_core::schedule::Zones;
use sched_core::tables::View;
use sched_core::text::{is_safe_to_display, shortened_to};
use sched_core::time::rewrite_instants;

use crate::shared::{SharedNodeState, StopOnFault};
use crate::state;

/// Maximum number of notifications that a message describes individually. For the rest, it shows
/// only a count.
const DESCRIBED_ITEMS_MAX: usize = 20;

/// A message that combines several notifications shows one line of run output for each of them.
/// This is the maximum length of that line.
const OUTPUT_LINE_CHARS_MAX: usize = 120;

/// Length to which the headline of a single notification is cut in the shortest form of a message.
const HEADLINE_CHARS_MIN: usize = 100;

/// Number of characters that each level of detail adds to that length.
const HEADLINE_CHARS_PER_LEVEL: usize = 40;

/// A stored notification, together with the text and the link that the leader generates for it.
pub(super) struct Item {
    pub(super) notice: Notification,
    /// Description of the event. Times are shown in the time zone of the message's first task that
    /// has a zone.
    pub(super) sentence: String,
    /// URL of the dashboard page that the notification links to; empty without `--web-url`.
    pub(super) url: String,
}

impl Item {
    pub(super) fn new(notice: Notification, zone: &TimeZone, dashboard: &str) -> Self {
        let sentence = describe_event(&notice);
        let sentence = rewrite_instants(&sentence, |at: Timestamp| format_local_time(at, zone))
            .replace(|c| !is_safe_to_display(c), " ");
        let url = dashboard_link(&notice.report, dashboard);
        Self { notice, sentence, url }
    }

    /// Returns the notification's id, which stays the same across retries and leader changes.
    pub(super) fn id(&self) -> String {
        let Notification { at, event, report, namespace, .. } = &self.notice;
        let cause = match event {
            Event::Problem { id, stage, .. } => format!("{id} {}", stage.as_str()),
            Event::End { attempts, .. } => attempts.to_string(),
        };

        // A report of failed calls names the newest one, which can change between two tries.
        let is_run_stable = !matches!(report.incident, Incident::CallsFailed { .. });
        let run = match report.run {
            Some(run) if is_run_stable => run.to_string(),
            _ => String::new(),
        };

        hash_to_id(&format!("{namespace} {cause} {run} {at}"))
    }

    /// Returns the stage of the problem, or `None` if the notification reports the end of a run.
    fn stage(&self) -> Option<Stage> {
        match self.notice.event {
            Event::Problem { stage, .. } => Some(stage),
            Event::End { .. } => None,
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.stage() == Some(Stage::Closed)
    }

    /// Returns `critical` or `warning`. These severity names work for both Alertmanager and
    /// PagerDuty.
    pub(super) fn severity(&self) -> &'static str {
        let Event::Problem { id, .. } = &self.notice.event else {
            return "warning";
        };
        match id.kind {
            ProblemKind::Slow | ProblemKind::Undelivered | ProblemKind::Approval => "warning",
            _ => "critical",
        }
    }
}

/// Describes a notification: its stage, its namespace, what has happened, and what to do.
fn describe_event(notice: &Notification) -> String {
    let report = &notice.report;
    let mut sentence = match &notice.event {
        Event::Problem { stage: Stage::Reminder, since, .. } => format!("Open since {since}: "),
        Event::Problem { stage: Stage::Closed, .. } => "Closed: ".to_owned(),
        _ if report.subject().is_empty() => "Scheduler: ".to_owned(),
        _ => String::new(),
    };

    if !["", DEFAULT_NAMESPACE].contains(&notice.namespace.as_str()) {
        sentence += &format!("[{}] ", notice.namespace);
    }
    sentence += &report.sentence();

    let advice = report.advice();
    if !advice.is_empty() {
        sentence = format!("{}. What to do: {advice}.", sentence.trim_end_matches('.'));
    }
    sentence
}

/// Formats a time as in `02:31 CET (5 Jan)`.
fn format_local_time(at: Timestamp, zone: &TimeZone) -> String {
    match jiff::Timestamp::from_millisecond(at.as_millis()) {
        Ok(instant) => {
            instant.to_zoned_datetime(zone.clone()).strftime("%H:%M %Z (%-d %b)").to_string()
        }
        Err(_) => at.to_string(),
    }
}

/// Returns the URL of the dashboard page for a report. It is empty if `dashboard` is empty.
fn dashboard_link(report: &Report, dashboard: &str) -> String {
    if dashboard.is_empty() {
        return String::new();
    }

    // Failed calls are retried on the page of their job.
    let is_about_job =
        matches!(report.incident, Incident::CallsFailed { .. } | Incident::CallsSettled(_));
    match (report.run, report.task) {
        (Some(run), _) if !is_about_job => format!("{dashboard}/runs/{run}"),
        (_, Some(task)) => format!("{dashboard}/tasks/{task}"),
        _ => format!("{dashboard}/now"),
    }
}

/// Hashes `text` to 16 hexadecimal digits, which every receiver accepts as an id.
pub(super) fn hash_to_id(text: &str) -> String {
    format!("{:016x}", identity_hash(text.as_bytes()))
}

/// The content of one request or mail.
pub(super) struct Message {
    /// Notifications, oldest first.
    pub(super) items: Vec<Item>,
    /// Id of the cluster.
    pub(super) cluster: String,
    /// URL of the dashboard; empty without `--web-url`.
    pub(super) dashboard: String,
    pub(super) now: Timestamp,
}

/// A human-readable message. The headline and the details include text that comes from tasks, so
/// any `@` mentions and links in these two fields are disabled.
pub(super) struct Text {
    pub(super) headline: String,
    /// Lines to display in a monospace font.
    pub(super) details: String,
    pub(super) url: String,
}

impl Text {
    fn new(headline: &str, details: &str, url: String) -> Self {
        Self { headline: defuse(headline), details: defuse(details), url }
    }
}

impl Message {
    pub(super) fn new(
        shared: &SharedNodeState,
        view: &impl View,
        notices: Vec<Notification>,
    ) -> Self {
        let dashboard = match shared.config.web_url.as_str() {
            // The node's own address is no substitute: browsers reject its certificate, and a phone
            // may not know its name.
            "" => String::new(),
            url => format!("{url}/ui"),
        };

        // All times of a message are in one zone, so that the reader can compare them.
        let zone = notices.iter().find_map(|notice| {
            let task = state::task(view, notice.report.task?).or_stop()?;
            shared.zones.zone(task.spec.time_zone()?)
        });
        let zone = zone.unwrap_or(TimeZone::UTC);

        let items =
            notices.into_iter().map(|notice| Item::new(notice, &zone, &dashboard)).collect();
        Self { items, cluster: shared.cluster_id(), dashboard, now: shared.clock.now() }
    }

    /// Returns the message's id, which is derived from its notifications. A new leader may group
    /// the notifications differently, and so produce different ids.
    pub(super) fn id(&self) -> String {
        let item_ids: String = self.items.iter().map(Item::id).collect();
        hash_to_id(&item_ids)
    }

    /// Formats the message with `write`, shortening it until `fits` accepts the result. If the
    /// message holds one notification, the beginning of the run's output is cut off. If it holds
    /// several, the last ones are left out.
    pub(super) fn fit<T>(&self, write: impl Fn(&Text) -> T, fits: impl Fn(&T) -> bool) -> T {
        for level in (1..=DESCRIBED_ITEMS_MAX).rev() {
            let formatted = write(&self.text(level));
            if fits(&formatted) {
                return formatted;
            }
        }
        write(&self.text(0))
    }

    /// Returns the message text. `level` sets the amount of detail, from 0 (shortest) to
    /// [`DESCRIBED_ITEMS_MAX`] (longest).
    fn text(&self, level: usize) -> Text {
        match &self.items[..] {
            [item] => describe_single_item(item, level),
            _ => self.summarize(level),
        }
    }

    /// Returns the text for several notifications. It describes at most `described_max` of them.
    fn summarize(&self, described_max: usize) -> Text {
        let url = match self.dashboard.as_str() {
            "" => String::new(),
            dashboard => format!("{dashboard}/now"),
        };
        Text::new(&self.count_stages(), &self.list(described_max), url)
    }

    /// Returns a headline such as `Problems: 2 new, 1 closed.`
    fn count_stages(&self) -> String {
        let labels =
            [(Stage::Opened, "new"), (Stage::Reminder, "still open"), (Stage::Closed, "closed")];

        let mut counts = Vec::new();
        for (stage, label) in labels {
            let count = self.items.iter().filter(|item| item.stage() == Some(stage)).count();
            if count > 0 {
                counts.push(format!("{count} {label}"));
            }
        }

        format!("Problems: {}.", counts.join(", "))
    }

    /// Lists up to `described_max` notifications, each with the last line of its run's output, and
    /// counts the rest.
    fn list(&self, described_max: usize) -> String {
        // List namespaces with few notifications first, so that a noisy namespace cannot push them
        // out of the message.
        let mut counts = BTreeMap::<&str, usize>::new();
        for item in &self.items {
            *counts.entry(&item.notice.namespace).or_default() += 1;
        }
        let mut items: Vec<&Item> = self.items.iter().collect();
        items.sort_by_key(|item| counts[item.notice.namespace.as_str()]);

        let mut lines = Vec::new();
        for item in items.into_iter().take(described_max) {
            lines.push(item.sentence.clone());
            let output = item.notice.report.last_lines();
            if let Some(last_line) = output.lines().last() {
                let last_line = shortened_to(last_line, OUTPUT_LINE_CHARS_MAX);
                lines.push(format!("  {last_line}"));
            }
        }

        if self.items.len() > described_max {
            lines.push(format!("and {} more", self.items.len() - described_max));
        }
        lines.join("\n")
    }
}

/// Returns the text for a message with one notification. A lower `level` of detail shortens the
/// headline, and keeps a smaller part of the end of the run's output.
fn describe_single_item(item: &Item, level: usize) -> Text {
    let output = item.notice.report.last_lines();
    let kept_bytes = output.len() * level / DESCRIBED_ITEMS_MAX;
    let start = output.ceil_char_boundary(output.len() - kept_bytes);

    let headline_chars_max = HEADLINE_CHARS_MIN + HEADLINE_CHARS_PER_LEVEL * level;
    let headline = shortened_to(&item.sentence, headline_chars_max);
    Text::new(&headline, &output[start..], item.url.clone())
}

/// Alters untrusted text so that it cannot mention users, form links, close a code block, or call
/// Adaptive Card functions.
pub(super) fn defuse(text: &str) -> String {
    const REPLACEMENTS: [(&str, &str); 7] = [
        ("@", "@\u{200b}"),
        ("<!", "< !"),
        ("://", "[:]//"),
        ("www.", "www[.]"),
        ("](", "] ("),
        ("`", "'"),
        ("{{", "{ { "),
    ];
    REPLACEMENTS.iter().fold(text.to_owned(), |text, (from, to)| text.replace(from, to))
}
