//! Messages: one or more notifications for a receiver, in words.

use crate::shared::{SharedNodeState, StopOnFault};
use crate::state;
use jiff::tz::TimeZone;
use sched_core::Timestamp;
use sched_core::alerts::notice::{Event, Notification, Stage};
use sched_core::alerts::problem::ProblemKind;
use sched_core::hash::identity_hash;
use sched_core::ids::DEFAULT_NAMESPACE;
use sched_core::schedule::Zones;
use sched_core::tables::View;
use sched_core::text::{is_safe_to_display, shortened_to};
use sched_core::time::rewrite_instants;
use std::collections::BTreeMap;

/// Notifications that the text of a message describes. The others are only counted.
const DESCRIBED_ITEMS_MAX: usize = 20;
/// Length of the one line of output that each of several notifications shows.
const OUTPUT_LINE_CHARS_MAX: usize = 120;

/// A notification, with what only the leader knows about it.
pub(super) struct Item {
    pub(super) notice: Notification,
    /// What has happened, with times in the zone of the task's schedule.
    pub(super) sentence: String,
    /// Its page in the dashboard.
    pub(super) url: String,
}

impl Item {
    pub(super) fn new(notice: Notification, zone: &TimeZone, dashboard: &str) -> Self {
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
        if !report.advice().is_empty() {
            sentence = format!("{}. What to do: {}.", sentence.trim_end_matches('.'), report.advice());
        }
        let local = |at: Timestamp| match jiff::Timestamp::from_millisecond(at.as_millis()) {
            Ok(instant) => instant.to_zoned(zone.clone()).strftime("%H:%M %Z (%-d %b)").to_string(),
            Err(_) => at.to_string(),
        };
        let url = match (report.run, report.task) {
            (Some(run), _) => format!("{dashboard}/runs/{run}"),
            (_, Some(task)) => format!("{dashboard}/tasks/{task}"),
            _ => format!("{dashboard}/now"),
        };
        let sentence = rewrite_instants(&sentence, local).replace(|c| !is_safe_to_display(c), " ");
        Self { notice, sentence, url }
    }

    /// Identifies the notification. It is the same in every attempt and under every leader.
    pub(super) fn id(&self) -> String {
        let Notification { at, event, report, namespace, .. } = &self.notice;
        let cause = match event {
            Event::Problem { id, stage, .. } => format!("{id} {}", stage.as_str()),
            Event::End { attempts, .. } => attempts.to_string(),
        };
        let run = report.run.map(|run| run.to_string()).unwrap_or_default();
        hash_to_id(&format!("{namespace} {cause} {run} {at}"))
    }

    pub(super) fn is_closed(&self) -> bool {
        matches!(self.notice.event, Event::Problem { stage: Stage::Closed, .. })
    }

    /// Returns the severity, in the words that Alertmanager's users and PagerDuty have in common.
    pub(super) fn severity(&self) -> &'static str {
        match &self.notice.event {
            Event::Problem { id, .. } if !matches!(id.kind, ProblemKind::Slow | ProblemKind::Undelivered) => "critical",
            _ => "warning",
        }
    }
}

/// Returns an id that every receiver accepts.
pub(super) fn hash_to_id(text: &str) -> String {
    format!("{:016x}", identity_hash(text.as_bytes()))
}

/// The content of one request or mail.
pub(super) struct Message {
    /// Notifications, oldest first.
    pub(super) items: Vec<Item>,
    /// Id of the cluster.
    pub(super) cluster: String,
    /// URL of the dashboard.
    pub(super) dashboard: String,
    pub(super) now: Timestamp,
}

/// A message for people. Headline and details contain text of tasks, which can neither mention a person nor form a link.
pub(super) struct Text {
    pub(super) headline: String,
    /// Lines for a font of fixed width.
    pub(super) details: String,
    pub(super) url: String,
}

impl Message {
    pub(super) fn new(shared: &SharedNodeState, view: &impl View, notices: Vec<Notification>) -> Self {
        let dashboard = match shared.config.web_url.as_str() {
            "" => format!("https://{}/ui", shared.config.advertise),
            url => format!("{url}/ui"),
        };
        let item = |notice: Notification| {
            let task = notice.report.task.and_then(|task| state::task(view, task).or_stop());
            let zone = task.and_then(|task| shared.zones.zone(task.spec.time_zone()?));
            Item::new(notice, &zone.unwrap_or(TimeZone::UTC), &dashboard)
        };
        Self {
            items: notices.into_iter().map(item).collect(),
            cluster: shared.cluster_id(),
            dashboard,
            now: shared.clock.now(),
        }
    }

    /// Identifies the message. A new leader may group the same notifications differently.
    pub(super) fn id(&self) -> String {
        hash_to_id(&self.items.iter().map(Item::id).collect::<String>())
    }

    /// Writes the message with as much of its details as fit: the end of one output, or the first of several notifications.
    pub(super) fn fit<T>(&self, write: impl Fn(&Text) -> T, fits: impl Fn(&T) -> bool) -> T {
        let mut candidates = (1..=DESCRIBED_ITEMS_MAX).rev().map(|size| write(&self.text(size)));
        candidates.find(fits).unwrap_or_else(|| write(&self.text(0)))
    }

    /// Returns the text in a size from 0 to [`DESCRIBED_ITEMS_MAX`].
    fn text(&self, size: usize) -> Text {
        let (headline, details, url) = match &self.items[..] {
            [item] => {
                let output = &item.notice.report.last_lines();
                let start = output.ceil_char_boundary(output.len() - output.len() * size / DESCRIBED_ITEMS_MAX);
                (shortened_to(&item.sentence, 100 + 40 * size), output[start..].to_owned(), item.url.clone())
            }
            _ => (self.count_stages(), self.list(size), format!("{}/now", self.dashboard)),
        };
        Text { headline: defuse(&headline), details: defuse(&details), url }
    }

    fn count_stages(&self) -> String {
        let count = |(wanted, words): (Stage, &str)| {
            let has_stage = |item: &&Item| matches!(item.notice.event, Event::Problem { stage, .. } if stage == wanted);
            let count = self.items.iter().filter(has_stage).count();
            (count > 0).then(|| format!("{count} {words}"))
        };
        let stages = [(Stage::Opened, "new"), (Stage::Reminder, "still open"), (Stage::Closed, "closed")];
        format!("Problems: {}.", stages.into_iter().filter_map(count).collect::<Vec<_>>().join(", "))
    }

    fn list(&self, size: usize) -> String {
        // Namespaces with few notifications come first, so that a noisy one hides no other.
        let mut counts = BTreeMap::<&str, usize>::new();
        for item in &self.items {
            *counts.entry(&item.notice.namespace).or_default() += 1;
        }
        let (mut items, mut lines) = (Vec::from_iter(&self.items), Vec::new());
        items.sort_by_key(|item| counts[item.notice.namespace.as_str()]);
        for item in items.into_iter().take(size) {
            lines.push(item.sentence.clone());
            let output = item.notice.report.last_lines();
            let last = output.lines().last();
            lines.extend(last.map(|line| format!("  {}", shortened_to(line, OUTPUT_LINE_CHARS_MAX))));
        }
        if self.items.len() > size {
            lines.push(format!("and {} more", self.items.len() - size));
        }
        lines.join("\n")
    }
}

/// Breaks mentions, links, the end of a code block, and the functions of Adaptive Cards.
pub(super) fn defuse(text: &str) -> String {
    const REPLACEMENTS: [(&str, &str); 6] =
        [("@", "@\u{200b}"), ("://", "[:]//"), ("www.", "www[.]"), ("](", "] ("), ("`", "'"), ("{{", "{ { ")];
    REPLACEMENTS.iter().fold(text.to_owned(), |text, (from, to)| text.replace(from, to))
}
