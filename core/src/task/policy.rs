//! Policies: how the runs of a task are treated.
//!
//! To declare a new policy, add a field to [`Policy`] and a row to [`POLICIES`]. No other
//! declaration is needed, because flags, task documents, cluster settings, the wire format,
//! validation and the tables in the docs are all based on that row.
//!
//! A task's definition keeps the policies that its owner asked for, as text ([`PolicySpec`]). When
//! the task is accepted, the leader fills in the remaining policies from the cluster's settings.
//! From then on these values are fixed, or *settled* ([`TaskSpec::resolve_policy`]).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::value::PolicyValue;
use super::{
    ConcurrencyGroup, DeliveryGuarantee, ExecutionLocation, MissedRunPolicy, NotifyRule,
    OverlapPolicy, Placement, Retention, RetryPolicy, ScheduleKind, TaskSpec,
};
use crate::error::Rejection;
use crate::limits::{KEPT_RUNS_MAX, TRIES_MAX};
use crate::run::rate::Rate;
use crate::text::{closest_match, truncate_for_message};

/// All policies of a task, with the defaults filled in. `Default` gives the built-in values.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Policy {
    /// Maximum delay with which an occurrence may start, in milliseconds. After that, the
    /// occurrence counts as missed.
    pub grace_ms: u64,
    /// Selects the missed occurrences that still get a run.
    pub missed: MissedRunPolicy,
    /// Minimum interval between runs that make up for missed occurrences, in milliseconds.
    pub catch_up_every_ms: u64,
    /// What happens if two runs of the task would overlap.
    pub overlap: OverlapPolicy,
    /// How failed runs are tried again.
    pub tries: RetryPolicy,
    /// Decides whether a run with an unknown outcome starts again. It is always `Some` after the
    /// task's policies have been resolved.
    pub delivery: Option<DeliveryGuarantee>,
    /// How long the cluster waits for a silent worker, in milliseconds. The default depends on
    /// `site` and on the schedule.
    pub lease_ms: Option<u64>,
    /// Where the task's action is executed. The value is copied from the action.
    pub site: ExecutionLocation,
    /// Time limit of one attempt, in milliseconds.
    pub time_limit_ms: Option<u64>,
    /// How long ended runs are kept.
    pub retention: Retention,
    /// Notifications.
    pub notify: Vec<NotifyRule>,
    /// Number of consecutive failed or lost runs after which a problem (an alert) is opened.
    pub alert_after: u32,
    /// URL of a monitoring service that is notified when each run starts and ends. The service
    /// raises an alarm when a notification is missing.
    pub ping_url: Option<String>,
    /// Maximum number of children that run at once.
    pub parallel: Option<u32>,
    /// A run starts no more child runs after this many of its children have failed or are LOST.
    pub stop_after: Option<u32>,
    /// Names of the upstream tasks. Each run of this task waits for their runs
    /// ([`crate::dependencies::needs`]).
    pub needs: Vec<String>,
    /// Whether a run needs all upstream occurrences since its task's previous occurrence.
    pub needs_all: bool,
    /// Policies that are copied into each run.
    pub run: RunPolicy,
}

/// Policies that are copied from the task into each run, so that the run's index entries can be
/// derived from the run record alone.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RunPolicy {
    /// Runs with a higher priority start first. At equal priority, older runs start first.
    pub priority: i8,
    /// Concurrency limit that the task shares with other tasks.
    pub group: Option<ConcurrencyGroup>,
    /// Rate limit for starting runs, shared by all tasks in the group.
    pub rate: Option<Rate>,
    /// Labels that decide which workers may take the run.
    pub placement: Placement,
    /// The run must end within this many milliseconds after its scheduled time.
    pub finish_within_ms: Option<u64>,
    /// Whether the run gets a child on each suitable worker ([`crate::run::children`]).
    pub each_worker: bool,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            grace_ms: 3_600_000,
            missed: MissedRunPolicy::default(),
            catch_up_every_ms: 0,
            overlap: OverlapPolicy::default(),
            tries: RetryPolicy::default(),
            delivery: None,
            lease_ms: None,
            site: ExecutionLocation::default(),
            time_limit_ms: None,
            retention: Retention::default(),
            notify: Vec::new(),
            alert_after: 1,
            ping_url: None,
            parallel: None,
            stop_after: None,
            needs: Vec::new(),
            needs_all: false,
            run: RunPolicy::default(),
        }
    }
}

impl Policy {
    /// Returns the overlap policy for the task's top-level runs. With `each_worker` this is always
    /// `Allow`, because `overlap` then applies to the child runs on each worker.
    pub fn task_overlap(&self) -> OverlapPolicy {
        if self.run.each_worker { OverlapPolicy::Allow } else { self.overlap }
    }

    /// Returns the maximum delay, in milliseconds, with which an occurrence still gets a run. After
    /// a longer delay, the occurrence counts as missed.
    pub fn late_ms_max(&self) -> u64 {
        // A run that could no longer finish in time is not started.
        self.grace_ms.min(self.run.finish_within_ms.unwrap_or(u64::MAX))
    }
}

/// A row of [`POLICIES`].
pub struct PolicyField {
    /// The policy's name in task documents, in settings and on the wire. Its command-line flag has
    /// the same name, with dashes instead of underscores.
    pub name: &'static str,
    /// Placeholder for the value in help texts.
    pub value: &'static str,
    /// Help text, without the default.
    pub help: &'static str,
    /// A valid value, for error messages and tests.
    pub example: &'static str,
    /// Returns a reference to the `Policy` field that this `PolicyField` describes, together with
    /// the field's type and valid range.
    value_in: fn(&mut Policy) -> PolicyValue<'_>,
}

/// Builds a `PolicyField` from a name, a placeholder, an example, an accessor for the value, and a
/// help text. The first arguments are not separated by commas, so that rustfmt leaves each call on
/// two lines.
macro_rules! policy {
    ($name:tt $value:literal $example:literal $value_in:expr, $help:literal) => {
        PolicyField {
            name: $name,
            value: $value,
            help: $help,
            example: $example,
            value_in: $value_in,
        }
    };
}

/// All policies, in the order in which help texts and documents list them.
pub static POLICIES: &[PolicyField] = &[
    policy!("overlap" "POLICY" "queue-one" |policy| PolicyValue::Overlap(&mut policy.overlap),
        "What happens to an occurrence that comes due while a run of the task is live"),
    policy!("missed" "POLICY" "all:10" |policy| PolicyValue::Missed(&mut policy.missed),
        "Which missed occurrences within `policy.grace` run: skip, latest, all:N"),
    policy!("catch_up_every" "D" "10m" |policy| PolicyValue::Duration(&mut policy.catch_up_every_ms),
        "Minimum time between runs for missed occurrences; they always run one after the other"),
    policy!("grace" "D" "2h" |policy| PolicyValue::Duration(&mut policy.grace_ms),
        "How late an occurrence may come due, for example after an outage; waiting for a worker does not count. A task that runs once has no limit, unless it states this or `policy.missed`"),
    policy!("tries" "N" "3" |policy| PolicyValue::Number(&mut policy.tries.max, 1..=TRIES_MAX),
        "Maximum number of tries, including the first; more than 1 makes `policy.delivery` at-least-once"),
    policy!("retry_delay" "D" "30s" |policy| PolicyValue::Duration(&mut policy.tries.delay_ms),
        "Delay before the second try; jitter adds up to a quarter to each delay"),
    policy!("retry_factor" "F" "1.5" |policy| PolicyValue::Factor(&mut policy.tries.factor_percent),
        "Factor by which each further delay grows"),
    policy!("retry_delay_max" "D" "10m" |policy| PolicyValue::Duration(&mut policy.tries.delay_ms_max),
        "Longest delay between tries"),
    policy!("snooze_max" "D" "4h" |policy| PolicyValue::Duration(&mut policy.tries.snooze_ms_max),
        "Longest total snooze of a run (exit code 75, Retry-After); after that it fails"),
    policy!("delivery" "POLICY" "at-least-once" |policy| PolicyValue::Delivery(&mut policy.delivery),
        "Whether a run with an unknown outcome starts again; at-most-once excludes several `policy.tries` [default: at-least-once with several `policy.tries`, otherwise depends on the action]"),
    policy!("lease" "D" "30m" |policy| PolicyValue::Lease(&mut policy.lease_ms),
        "How long a run waits for its silent worker before it is LOST or starts elsewhere [default: 5m for commands and containers, less if the task recurs sooner; otherwise 10s]"),
    policy!("time_limit" "D" "45s" |policy| PolicyValue::Limit(&mut policy.time_limit_ms),
        "Time limit of an attempt, or none; after it the whole process tree is killed"),
    policy!("finish_within" "D" "2h" |policy| PolicyValue::Limit(&mut policy.run.finish_within_ms),
        "A run that has not finished this long after its scheduled time is killed and fails, even if tries remain"),
    policy!("needs" "NAME,…" "orders" |policy| PolicyValue::Tasks(&mut policy.needs),
        "Each run waits until these recurring tasks have finished their newest occurrence at or before its time, and gets their results"),
    policy!("needs_all" "" "true" |policy| PolicyValue::Flag(&mut policy.needs_all),
        "With `policy.needs`: wait for all their occurrences since this task's previous one"),
    policy!("priority" "N" "-7" |policy| PolicyValue::Priority(&mut policy.run.priority),
        "Among the due runs of its namespace, higher ones start first, then older ones: -100 to 100"),
    policy!("group" "NAME:LIMIT" "reports:2" |policy| PolicyValue::Group(&mut policy.run.group),
        "At most LIMIT runs of the tasks in this group at once; the others wait. With `policy.rate`, NAME alone is enough"),
    policy!("rate" "N/D" "10/s" |policy| PolicyValue::Rate(&mut policy.run.rate),
        "At most N starts of `policy.group` in every window of this length: 10/s, 100/m, 5/10s"),
    policy!("require" "K=V" "gpu=yes" |policy| PolicyValue::Labels(&mut policy.run.placement.require),
        "Only on workers with this label; may be repeated"),
    policy!("prefer" "K=V" "disk=ssd" |policy| PolicyValue::Labels(&mut policy.run.placement.prefer),
        "Prefer workers with this label; may be repeated"),
    policy!("each_worker" "" "true" |policy| PolicyValue::Flag(&mut policy.run.each_worker),
        "Run on every worker that matches `policy.require`, not on one of them; `policy.overlap` then holds for each worker"),
    policy!("parallel" "N" "2" |policy| PolicyValue::Workers(&mut policy.parallel),
        "With `policy.each_worker`: at most this many workers at once, in the order of their names [default: all]"),
    policy!("stop_after" "N" "1" |policy| PolicyValue::Workers(&mut policy.stop_after),
        "With `policy.each_worker`: start on no more workers once this many have failed [default: never stop]"),
    policy!("keep_finished" "N" "50" |policy| PolicyValue::Number(&mut policy.retention.finished_max, 0..=KEPT_RUNS_MAX),
        "Number of finished runs to keep"),
    policy!("keep_failed" "N" "50" |policy| PolicyValue::Number(&mut policy.retention.failed_max, 0..=KEPT_RUNS_MAX),
        "Number of failed runs to keep"),
    policy!("keep_for" "D" "3d" |policy| PolicyValue::Duration(&mut policy.retention.finished_age_ms_max),
        "Age at which ended runs are deleted"),
    policy!(KEEP_FAILED_FOR "D" "30d" |policy| PolicyValue::Duration(&mut policy.retention.failed_age_ms_max),
        "Age at which failed runs are deleted, if it differs from `policy.keep_for`"),
    policy!("notify" "TO" "mailto:ann@example.org" |policy| PolicyValue::Notify(&mut policy.notify),
        "Send problems to this channel (or none) instead of the default ones, or also to this address (https://…, mailto:…); end=TO gets every run; may be repeated"),
    policy!("alert_after" "N" "3" |policy| PolicyValue::Number(&mut policy.alert_after, 1..=TRIES_MAX),
        "Number of failed or lost runs in a row that opens a problem"),
    policy!("ping_url" "URL" "https://hc-ping.com/eb095278-f28d-448d-87fb-7b75c171a6aa" |policy| PolicyValue::Url(&mut policy.ping_url),
        "Notify a monitoring service (Healthchecks.io's convention) when runs start and end, so that it notices missing ones"),
];

/// Name of the policy for how long failed runs are kept. If a task sets `keep_for` but not this
/// policy, the value of `keep_for` is used for both.
const KEEP_FAILED_FOR: &str = "keep_failed_for";

/// How a policy is written in a task document.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PolicyValueKind {
    /// A string.
    Text,
    /// A number.
    Number,
    /// True or false.
    Flag,
    /// A keyword from this list. Each entry holds a keyword and its meaning.
    Word(Vec<(&'static str, &'static str)>),
    /// A list of strings.
    List,
    /// A mapping of strings to strings; each pair is written `KEY=VALUE`.
    Map,
}

impl PolicyField {
    /// Looks up a policy by its name.
    ///
    /// # Errors
    /// Fails if this release does not know the policy. The error suggests the name that was
    /// probably meant.
    pub fn from_name(name: &str) -> Result<&'static Self, Rejection> {
        if let Some(found) = POLICIES.iter().find(|policy| policy.name == name) {
            return Ok(found);
        }
        let known: Vec<&str> = POLICIES.iter().map(|policy| policy.name).collect();
        let meant = match closest_match(name, &known) {
            Some(meant) => format!("did you mean {meant}?"),
            None => format!("expected one of {}", known.join(", ")),
        };
        let problem = format!("is not a policy that this release knows; {meant}");
        Err(Rejection::invalid(format!("policy.{}", truncate_for_message(name)), problem))
    }

    /// Returns the built-in default as text. If a policy has a built-in default, the cluster's
    /// settings can override it.
    pub fn built_in_default(&self) -> Option<String> {
        self.format_values(&Policy::default()).pop()
    }

    /// Returns the type that the policy's value has in a task document.
    pub fn value_kind(&self) -> PolicyValueKind {
        (self.value_in)(&mut Policy::default()).value_kind()
    }

    /// Parses `text` and stores the value in `policy`. If the policy is a list, the value is
    /// appended.
    fn parse_into(&self, policy: &mut Policy, text: &str) -> Result<(), Rejection> {
        let read = (self.value_in)(policy).parse(text.trim());
        read.map_err(|problem| {
            let problem = format!("{problem}; expected for example {}", self.example);
            Rejection::invalid(format!("policy.{}", self.name), problem)
        })
    }

    /// Formats the policy's value. A list gives one string per item. The result is empty if the
    /// policy does not apply.
    pub fn format_values(&self, policy: &Policy) -> Vec<String> {
        (self.value_in)(&mut policy.clone()).format()
    }
}

/// The policies that a task sets explicitly. It maps each policy name to the value as canonical
/// text. A list value has one string per item.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PolicySpec(BTreeMap<String, Vec<String>>);

impl PolicySpec {
    /// Parses pairs of policy name and value. A list policy takes one pair per item.
    ///
    /// # Errors
    /// Fails if a pair is invalid. The error names the policy and the value, and says what is
    /// accepted.
    pub fn parse<N: AsRef<str>, V: AsRef<str>>(
        pairs: impl IntoIterator<Item = (N, V)>,
    ) -> Result<Self, Rejection> {
        let mut policy = Policy::default();
        let mut fields: Vec<&PolicyField> = Vec::new();
        for (name, text) in pairs {
            let field = PolicyField::from_name(name.as_ref())?;
            let is_new = !fields.iter().any(|known| known.name == field.name);
            if !is_new
                && !matches!(field.value_kind(), PolicyValueKind::List | PolicyValueKind::Map)
            {
                return Err(Rejection::invalid(format!("policy.{}", field.name), "is given twice"));
            }
            field.parse_into(&mut policy, text.as_ref())?;
            if is_new {
                fields.push(field);
            }
        }
        let texts = |field: &PolicyField| (field.name.to_owned(), field.format_values(&policy));
        Ok(Self(fields.into_iter().map(texts).collect()))
    }

    /// Replaces the value of one policy.
    ///
    /// # Errors
    /// Fails in the same cases as [`PolicySpec::parse`].
    pub fn set(&mut self, name: &str, text: &str) -> Result<(), Rejection> {
        self.0.extend(Self::parse([(name, text)])?.0);
        Ok(())
    }

    /// Adds an item to a policy that is a list.
    ///
    /// # Errors
    /// Fails in the same cases as [`PolicySpec::parse`], and then leaves `self` unchanged.
    pub fn add(&mut self, name: &str, text: &str) -> Result<(), Rejection> {
        *self = Self::parse(self.pairs().chain([(name, text)]))?;
        Ok(())
    }

    /// Copies all policies of another spec into this one.
    pub fn merge(&mut self, other: &Self) {
        self.0.extend(other.0.clone());
    }

    /// Returns the policies whose values differ from those in `base`. For a job, these are the
    /// values that an operator has set.
    #[must_use]
    pub fn overrides_of(&self, base: &Self) -> Self {
        let mut own = self.0.clone();
        own.retain(|name, value| base.0.get(name) != Some(value));
        Self(own)
    }

    /// Removes a policy, so that its default applies.
    pub fn unset(&mut self, name: &str) {
        self.0.remove(name);
    }

    /// Returns the value of a policy. If the policy is a list, returns its first item.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.first().map(String::as_str)
    }

    /// Returns all pairs of names and values.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0
            .iter()
            .flat_map(|(name, texts)| texts.iter().map(move |text| (name.as_str(), text.as_str())))
    }

    /// Returns a copy of `defaults` in which the policies in `self` override the default values.
    ///
    /// # Errors
    /// Fails if a newer release has stored a policy that this release does not know.
    pub fn apply_to_defaults(&self, defaults: &Policy) -> Result<Policy, Rejection> {
        let mut policy = defaults.clone();
        for (name, text) in self.pairs() {
            PolicyField::from_name(name)?.parse_into(&mut policy, text)?;
        }
        if self.get("keep_for").is_some() && self.get(KEEP_FAILED_FOR).is_none() {
            policy.retention.failed_age_ms_max = policy.retention.finished_age_ms_max;
        }
        Ok(policy)
    }

    /// Returns the policies for which the task uses the default from the cluster's settings,
    /// because it sets no value itself. Policies that have no default are left out.
    pub fn fields_using_defaults(&self) -> impl Iterator<Item = &'static PolicyField> {
        let follows = self.get("keep_for").is_some();
        POLICIES.iter().filter(move |field| {
            let is_stated =
                self.get(field.name).is_some() || follows && field.name == KEEP_FAILED_FOR;
            !is_stated && field.built_in_default().is_some()
        })
    }
}

impl TaskSpec {
    /// Returns all policies of the task. Policies that the task does not set are taken from
    /// `defaults`.
    ///
    /// # Errors
    /// Fails if policies contradict each other.
    pub fn resolve_policy(&self, defaults: &Policy) -> Result<Policy, Rejection> {
        let asks_for = |name: &str| self.policy.get(name).is_some();
        let invalid =
            |name: &str, problem: &str| Rejection::invalid(format!("policy.{name}"), problem);
        let mut policy = self.policy.apply_to_defaults(defaults)?;
        // If a task explicitly asks for several tries, assume that its action is safe to start
        // again.
        let asks_for_tries = asks_for("tries") && policy.tries.max > 1;
        // Ignore the cluster's default for `tries` if the action executes inside the worker. That
        // default is meant for commands, and must not cause a mail or a POST request to be sent
        // twice.
        let gets_tries = self.action.site != ExecutionLocation::Worker && policy.tries.max > 1;
        policy.site = self.action.site;
        let delivery = *policy.delivery.get_or_insert(if asks_for_tries || gets_tries {
            DeliveryGuarantee::AtLeastOnce
        } else {
            self.action.delivery
        });
        if delivery == DeliveryGuarantee::AtMostOnce && asks_for_tries {
            let problem = "is more than 1 with at-most-once delivery, which starts once";
            return Err(invalid("tries", problem));
        }
        if asks_for("catch_up_every")
            && asks_for("missed")
            && !matches!(policy.missed, MissedRunPolicy::All { .. })
        {
            return Err(invalid(
                "catch_up_every",
                "needs several missed runs: `policy.missed` all:N",
            ));
        }
        if let Some(name) = ["parallel", "stop_after"]
            .into_iter()
            .find(|name| asks_for(name) && !policy.run.each_worker)
        {
            return Err(invalid(name, "needs `policy.each_worker`"));
        }
        if let Some(name) =
            self.name.clone().filter(|_| self.action.is_job && policy.run.rate.is_some())
        {
            // A job has its rate to itself unless it names a group.
            policy
                .run
                .group
                .get_or_insert(ConcurrencyGroup { name, limit: ConcurrencyGroup::UNLIMITED });
        }
        match (&policy.run.group, policy.run.rate) {
            (None, Some(_)) => {
                return Err(invalid("rate", "needs `policy.group`, whose tasks share it"));
            }
            (_, Some(_)) if policy.run.each_worker => {
                return Err(invalid("rate", "does not go with `policy.each_worker`"));
            }
            (Some(group), None) if group.limit == ConcurrencyGroup::UNLIMITED => {
                return Err(invalid(
                    "group",
                    "limits nothing; expected NAME:LIMIT, for example reports:2, or `policy.rate`",
                ));
            }
            _ => {}
        }
        // By default a downstream task queues all overlapping runs. Each run has its own inputs, so
        // no later run would make up for a skipped run.
        if self.is_chained() && !asks_for("overlap") {
            policy.overlap = OverlapPolicy::QueueAll;
        }
        let cannot_queue = match policy.overlap {
            OverlapPolicy::QueueAll => !self.is_chained(),
            overlap => overlap == OverlapPolicy::QueueOne,
        };
        if policy.run.each_worker && cannot_queue {
            if asks_for("overlap") {
                return Err(invalid(
                    "overlap",
                    "cannot queue with `policy.each_worker`; expected skip, allow or replace",
                ));
            }
            policy.overlap = OverlapPolicy::Skip;
        }
        Ok(policy)
    }

    /// Returns the default policies to use when this task definition is updated. A policy that the
    /// definition does not set keeps its current value, even if the cluster's default has changed
    /// since. `settled` holds those current values.
    pub fn defaults_for_update(&self, settled: &Policy, defaults: &Policy) -> Policy {
        let mut kept = defaults.clone();
        for field in self.policy.fields_using_defaults() {
            for text in field.format_values(settled) {
                // Parsing cannot fail, because `format_values` produced the text.
                let read = field.parse_into(&mut kept, &text);
                debug_assert!(read.is_ok(), "{read:?}");
            }
        }
        if self.is_chained() {
            // Reset `overlap` to the cluster's default. The old default was specific to the task's
            // `after_each` schedule, and the update may replace that schedule.
            kept.overlap = defaults.overlap;
        }
        kept
    }

    fn is_chained(&self) -> bool {
        ScheduleKind::from_schedule(&self.schedule) == ScheduleKind::Chained
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schedule::Schedule;
    use crate::task::EncodedAction;

    fn task(pairs: &[(&str, &str)]) -> TaskSpec {
        TaskSpec {
            policy: PolicySpec::parse(pairs.iter().copied()).unwrap(),
            ..TaskSpec::new(Schedule::Now, EncodedAction::default())
        }
    }

    #[test]
    fn every_policy_round_trips_and_rejects_invalid_text() {
        for field in POLICIES {
            let spec = PolicySpec::parse([(field.name, field.example)]).unwrap();
            assert_eq!(
                spec.get(field.name),
                Some(field.example),
                "the example is in canonical form"
            );
            let settled = spec.apply_to_defaults(&Policy::default()).unwrap();
            assert_eq!(field.format_values(&settled), [field.example]);
            assert_ne!(
                settled,
                Policy::default(),
                "{}: the example is not the default",
                field.name
            );
            let problem =
                PolicySpec::parse([(field.name, "no such value,")]).unwrap_err().to_string();
            let named = format!("policy.{}: \"no such value,\"", field.name);
            assert!(problem.starts_with(&named) && problem.contains(field.example), "{problem}");
        }
    }

    #[test]
    fn values_outside_their_range_are_rejected() {
        for (name, text, expected) in [
            ("tries", "0", "from 1 to 1000"),
            ("tries", "1001", "from 1 to 1000"),
            ("priority", "101", "from -100 to 100"),
            ("grace", "1", "2h"),
            ("grace", "11y", "2h"),
            ("time_limit", "0s", "above 0"),
            ("lease", "9s", "from 10s to 1d"),
            ("lease", "25h", "from 10s to 1d"),
            ("missed", "all:5000", "all:10"),
            ("keep_finished", "1000000", "from 0 to 100000"),
            ("retry_factor", "0.5", "from 1 to 100"),
            ("retry_factor", "NaN", "1.5"),
            ("group", "reports:0", "reports:2"),
            ("group", ":1", "reports:2"),
            ("require", "=x", "gpu=yes"),
            ("notify", "end=mailto:ann", "\"ann\" is not a mail address"),
            ("notify", "end=ftp://x", "\"ftp://x\" is not"),
            ("notify", "end=https://x/#a", "secret=NAME"),
            ("notify", "end=https://x/#secret=a,b,c", "secret=NAME"),
            ("ping_url", "hc-ping.com/1", "is not an http or https address"),
            ("needs", "42", "names of tasks"),
            ("needs", "a,b,c,d,e,f,g,h,i,j,k,l,m,n,o,p,q", "at most 16"),
            ("trys", "3", "did you mean tries?"),
        ] {
            let problem = PolicySpec::parse([(name, text)]).unwrap_err().to_string();
            assert!(problem.contains(expected), "{name}={text}: {problem}");
        }
        for (pairs, expected) in [
            (&[("tries", "1"), ("tries", "2")][..], "policy.tries: is given twice"),
            (&[("prefer", "a=1"), ("prefer", "a=2")], "\"a=2\" has a label that is given twice"),
            (&[("notify", "end=http://x"); 5], "at most 4"),
        ] {
            let problem = PolicySpec::parse(pairs.iter().copied()).unwrap_err().to_string();
            assert!(problem.contains(expected), "{problem}");
        }
    }

    #[test]
    fn unset_policies_use_cluster_defaults_and_keep_them_on_update() {
        let cluster = PolicySpec::parse([("tries", "5"), ("priority", "9")]).unwrap();
        let cluster = cluster.apply_to_defaults(&Policy::default()).unwrap();
        let first = task(&[("priority", "1"), ("keep_for", "1d")]);
        let settled = first.resolve_policy(&cluster).unwrap();
        assert_eq!((settled.tries.max, settled.run.priority), (5, 1));
        assert_eq!(settled.retention.failed_age_ms_max, 24 * 60 * 60 * 1000);
        // The defaults change. Policies that were left to the cluster stay; those that are no
        // longer stated are settled again.
        let later = PolicySpec::parse([("tries", "7"), ("priority", "9")]).unwrap();
        let later = later.apply_to_defaults(&Policy::default()).unwrap();
        let second =
            task(&[]).resolve_policy(&first.defaults_for_update(&settled, &later)).unwrap();
        assert_eq!((second.tries.max, second.run.priority), (5, 9));
        assert_eq!(second.retention, Retention::default());
    }

    #[test]
    fn follower_queues_all_runs_only_while_it_is_one() {
        let mut follower = task(&[("each_worker", "true")]);
        let defaults = Policy::default();
        follower.schedule =
            Schedule::After { parents: Vec::new(), on: Default::default(), each: true };
        let settled = follower.resolve_policy(&defaults).unwrap();
        assert_eq!(settled.overlap, OverlapPolicy::QueueAll);
        let updated = task(&[]).resolve_policy(&follower.defaults_for_update(&settled, &defaults));
        assert_eq!(updated.unwrap().overlap, OverlapPolicy::Skip);
    }

    #[test]
    fn delivery_guarantee_depends_on_action_and_tries() {
        let settled = |(delivery, site), pairs: &[(&str, &str)], tries_of_cluster| {
            let mut task = task(pairs);
            task.action.delivery = delivery;
            task.action.site = site;
            let mut cluster = Policy::default();
            cluster.tries.max = tries_of_cluster;
            task.resolve_policy(&cluster).map(|policy| policy.delivery.unwrap())
        };
        let once = DeliveryGuarantee::AtMostOnce;
        let again = DeliveryGuarantee::AtLeastOnce;
        let command = (once, ExecutionLocation::Machine);
        let mail = (once, ExecutionLocation::Worker);
        let get = (again, ExecutionLocation::Worker);
        assert_eq!(settled(command, &[], 1), Ok(once));
        assert_eq!(settled(command, &[("tries", "2")], 1), Ok(again));
        assert_eq!(settled(command, &[], 3), Ok(again));
        assert_eq!(settled(command, &[("tries", "1")], 3), Ok(once));
        assert_eq!(settled(command, &[("delivery", "at-most-once")], 3), Ok(once));
        assert_eq!(settled(mail, &[], 3), Ok(once));
        assert_eq!(settled(mail, &[("tries", "2")], 1), Ok(again));
        assert_eq!(settled(get, &[], 1), Ok(again));
        for pairs in [
            [("delivery", "at-most-once"), ("tries", "2")],
            [("missed", "latest"), ("catch_up_every", "1m")],
            [("each_worker", "true"), ("overlap", "queue-one")],
            [("each_worker", "false"), ("parallel", "2")],
            [("tries", "1"), ("stop_after", "1")],
            [("tries", "1"), ("rate", "1/s")],
            [("tries", "1"), ("group", "g")],
        ] {
            assert!(settled(get, &pairs, 1).is_err(), "{pairs:?}");
        }
    }
}
