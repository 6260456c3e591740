//! Turns one or more notifications into a human-readable message for a receiver.

use std::collections::BTreeMap;

use jiff::tz::TimeZone;
use sched_core::Timestamp;
use sched_core::alerts::notice::{Event, Notification, Stage};
use sched_core::alerts::problem::ProblemKind;
use sched_core::alerts::report::Incident;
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
            sentence =
                format!("{}. What to do: {}.", sentence.trim_end_matches('.'), report.advice());
        }
        let local = |at: Timestamp| match jiff::Timestamp::from_millisecond(at.as_millis()) {
            Ok(instant) => instant.to_zoned(zone.clone()).strftime("%H:%M %Z (%-d %b)").to_string(),
            Err(_) => at.to_string(),
        };
        // Failed calls are retried on the page of their job.
        let is_about_job =
            matches!(report.incident, Incident::CallsFailed { .. } | Incident::CallsSettled(_));
        let url = match (report.run.filter(|_| !is_about_job), report.task) {
            _ if dashboard.is_empty() => String::new(),
            (Some(run), _) => format!("{dashboard}/runs/{run}"),
            (_, Some(task)) => format!("{dashboard}/tasks/{task}"),
            _ => format!("{dashboard}/now"),
        };
        let sentence = rewrite_instants(&sentence, local).replace(|c| !is_safe_to_display(c), " ");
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
        let is_fixed = !matches!(report.incident, Incident::CallsFailed { .. });
        let run = report.run.filter(|_| is_fixed).map(|run| run.to_string()).unwrap_or_default();
        hash_to_id(&format!("{namespace} {cause} {run} {at}"))
    }

    pub(super) fn is_closed(&self) -> bool {
        matches!(self.notice.event, Event::Problem { stage: Stage::Closed, .. })
    }

    /// Returns `critical` or `warning`. These severity names work for both Alertmanager and
    /// PagerDuty.
    pub(super) fn severity(&self) -> &'static str {
        match &self.notice.event {
            Event::Problem { id, .. }
                if !matches!(
                    id.kind,
                    ProblemKind::Slow | ProblemKind::Undelivered | ProblemKind::Approval
                ) =>
            {
                "critical"
            }
            _ => "warning",
        }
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
        let item = |notice| Item::new(notice, &zone, &dashboard);
        Self {
            items: notices.into_iter().map(item).collect(),
            cluster: shared.cluster_id(),
            dashboard,
            now: shared.clock.now(),
        }
    }

    /// Returns the message's id, which is derived from its notifications. A new leader may group
    /// the notifications differently, and so produce different ids.
    pub(super) fn id(&self) -> String {
        hash_to_id(&self.items.iter().map(Item::id).collect::<String>())
    }

    /// Formats the message with `write`, shortening it until `fits` accepts the result. If the
    /// message holds one notification, the beginning of the run's output is cut off. If it holds
    /// several, the last ones are left out.
    pub(super) fn fit<T>(&self, write: impl Fn(&Text) -> T, fits: impl Fn(&T) -> bool) -> T {
        let mut candidates = (1..=DESCRIBED_ITEMS_MAX).rev().map(|size| write(&self.text(size)));
        candidates.find(fits).unwrap_or_else(|| write(&self.text(0)))
    }

    /// Returns the message text. `size` sets the amount of detail, from 0 (shortest) to
    /// [`DESCRIBED_ITEMS_MAX`] (longest).
    fn text(&self, size: usize) -> Text {
        let (headline, details, url) = match &self.items[..] {
            [item] => {
                let output = &item.notice.report.last_lines();
                let start = output
                    .ceil_char_boundary(output.len() - output.len() * size / DESCRIBED_ITEMS_MAX);
                (
                    shortened_to(&item.sentence, 100 + 40 * size),
                    output[start..].to_owned(),
                    item.url.clone(),
                )
            }
            _ if self.dashboard.is_empty() => (self.count_stages(), self.list(size), String::new()),
            _ => (self.count_stages(), self.list(size), format!("{}/now", self.dashboard)),
        };
        Text { headline: defuse(&headline), details: defuse(&details), url }
    }

    fn count_stages(&self) -> String {
        let count = |(wanted, words): (Stage, &str)| {
            let has_stage = |item: &&Item| {
                matches!(
                    item.notice.event,
                    Event::Problem { stage, .. } if stage == wanted
                )
            };
            let count = self.items.iter().filter(has_stage).count();
            (count > 0).then(|| format!("{count} {words}"))
        };
        let stages =
            [(Stage::Opened, "new"), (Stage::Reminder, "still open"), (Stage::Closed, "closed")];
        format!(
            "Problems: {}.",
            stages.into_iter().filter_map(count).collect::<Vec<_>>().join(", ")
        )
    }

    fn list(&self, size: usize) -> String {
        // List namespaces with few notifications first, so that a noisy namespace cannot push them
        // out of the message.
        let mut counts = BTreeMap::<&str, usize>::new();
        for item in &self.items {
            *counts.entry(&item.notice.namespace).or_default() += 1;
        }
        let mut items = Vec::from_iter(&self.items);
        let mut lines = Vec::new();
        items.sort_by_key(|item| counts[item.notice.namespace.as_str()]);
        for item in items.into_iter().take(size) {
            lines.push(item.sentence.clone());
            let output = item.notice.report.last_lines();
            let last = output.lines().last();
            lines.extend(
                last.map(|line| format!("  {}", shortened_to(line, OUTPUT_LINE_CHARS_MAX))),
            );
        }
        if self.items.len() > size {
            lines.push(format!("and {} more", self.items.len() - size));
        }
        lines.join("\n")
    }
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
