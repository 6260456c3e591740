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
    /// Names of the tokens and people that may answer the task's waits. Empty allows every runner.
    pub approvers: Vec<String>,
    /// Whether the caller that has started a run must not answer its waits.
    pub no_self_approval: bool,
    /// Maximum number of a job's runs at once. It lowers the limit of the group in `run`, so it
    /// also counts the runs of other tasks in that group.
    pub concurrency: Option<u32>,
    /// The limits for each group key of a job.
    pub group_keys: GroupKeyPolicy,
    /// Policies that are copied into each run.
    pub run: RunPolicy,
}

/// The limits that each [group key](crate::jobs::group_keys) of a job has to itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GroupKeyPolicy {
    /// Maximum number of calls at once.
    pub concurrency: Option<u32>,
    /// Rate limit for starting calls.
    pub rate: Option<Rate>,
    /// Whether calls run one after the other, in the order of their due times, also across retries.
    pub is_ordered: bool,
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
            approvers: Vec::new(),
            no_self_approval: false,
            concurrency: None,
            group_keys: GroupKeyPolicy::default(),
            run: RunPolicy::default(),
        }
    }
}

impl Policy {
    /// Whether only some callers may answer the task's waits.
    pub fn controls_answers(&self) -> bool {
        !self.approvers.is_empty() || self.no_self_approval
    }

    /// Whether the policy `approvers` lets the caller with this name answer.
    pub fn admits_approver(&self, caller: &str) -> bool {
        self.approvers.is_empty() || self.approvers.iter().any(|approver| approver == caller)
    }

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

/// All policies, in the order in which help texts and documents list them.
pub static POLICIES: &[PolicyField] = &[
    PolicyField {
        name: "overlap",
        value: "POLICY",
        help: "What happens to an occurrence that comes due while a run of the task is live",
        example: "queue-one",
        value_in: |policy| PolicyValue::Overlap(&mut policy.overlap),
    },
    PolicyField {
        name: "missed",
        value: "POLICY",
        help: "Which missed occurrences within `policy.grace` run: skip, latest, all:N",
        example: "all:10",
        value_in: |policy| PolicyValue::Missed(&mut policy.missed),
    },
    PolicyField {
        name: "catch_up_every",
        value: "D",
        help: "Minimum time between runs for missed occurrences; they always run one after the \
               other",
        example: "10m",
        value_in: |policy| PolicyValue::Duration(&mut policy.catch_up_every_ms),
    },
    PolicyField {
        name: "grace",
        value: "D",
        help: "How late an occurrence may come due, for example after an outage; waiting for a \
               worker does not count. A task that runs once has no limit, unless it states this or \
               `policy.missed`",
        example: "2h",
        value_in: |policy| PolicyValue::Duration(&mut policy.grace_ms),
    },
    PolicyField {
        name: "tries",
        value: "N",
        help: "Maximum number of tries, including the first; more than 1 makes `policy.delivery` \
               at-least-once",
        example: "3",
        value_in: |policy| PolicyValue::Number(&mut policy.tries.max, 1..=TRIES_MAX),
    },
    PolicyField {
        name: "retry_delay",
        value: "D",
        help: "Delay before the second try; jitter adds up to a quarter to each delay",
        example: "30s",
        value_in: |policy| PolicyValue::Duration(&mut policy.tries.delay_ms),
    },
    PolicyField {
        name: "retry_factor",
        value: "F",
        help: "Factor by which each further delay grows",
        example: "1.5",
        value_in: |policy| PolicyValue::Factor(&mut policy.tries.factor_percent),
    },
    PolicyField {
        name: "retry_delay_max",
        value: "D",
        help: "Longest delay between tries",
        example: "10m",
        value_in: |policy| PolicyValue::Duration(&mut policy.tries.delay_ms_max),
    },
    PolicyField {
        name: "snooze_max",
        value: "D",
        help: "Longest total snooze of a run (exit code 75, Retry-After); after that it fails",
        example: "4h",
        value_in: |policy| PolicyValue::Duration(&mut policy.tries.snooze_ms_max),
    },
    PolicyField {
        name: "delivery",
        value: "POLICY",
        help: "Whether a run with an unknown outcome starts again; at-most-once excludes several \
               `policy.tries`, except those that a job's code asks for [default: at-least-once \
               with several `policy.tries`, otherwise depends on the action]",
        example: "at-least-once",
        value_in: |policy| PolicyValue::Delivery(&mut policy.delivery),
    },
    PolicyField {
        name: "lease",
        value: "D",
        help: "How long a run waits for its silent worker before it is LOST or starts elsewhere \
               [default: 5m for commands and containers, less if the task recurs sooner; otherwise \
               10s]",
        example: "30m",
        value_in: |policy| PolicyValue::Lease(&mut policy.lease_ms),
    },
    PolicyField {
        name: "time_limit",
        value: "D",
        help: "Time limit of an attempt, or none; after it the whole process tree is killed",
        example: "45s",
        value_in: |policy| PolicyValue::Limit(&mut policy.time_limit_ms),
    },
    PolicyField {
        name: "finish_within",
        value: "D",
        help: "A run that has not finished this long after its scheduled time is killed and fails, \
               even if tries remain",
        example: "2h",
        value_in: |policy| PolicyValue::Limit(&mut policy.run.finish_within_ms),
    },
    PolicyField {
        name: "needs",
        value: "NAME,…",
        help: "Each run waits until these recurring tasks have finished their newest occurrence at \
               or before its time, and gets their results",
        example: "orders",
        value_in: |policy| PolicyValue::Tasks(&mut policy.needs),
    },
    PolicyField {
        name: "needs_all",
        value: "",
        help: "With `policy.needs`: wait for all their occurrences since this task's previous one",
        example: "true",
        value_in: |policy| PolicyValue::Flag(&mut policy.needs_all),
    },
    PolicyField {
        name: "priority",
        value: "N",
        help: "Among the due runs of its namespace, higher ones start first, then older ones: -100 \
               to 100",
        example: "-7",
        value_in: |policy| PolicyValue::Priority(&mut policy.run.priority),
    },
    PolicyField {
        name: "group",
        value: "NAME:LIMIT",
        help: "At most LIMIT runs of the tasks in this group at once; the others wait. With \
               `policy.rate`, NAME alone is enough",
        example: "reports:2",
        value_in: |policy| PolicyValue::Group(&mut policy.run.group),
    },
    PolicyField {
        name: "rate",
        value: "N/D",
        help: "At most N starts of `policy.group` in every window of this length: 10/s, 100/m, \
               5/10s",
        example: "10/s",
        value_in: |policy| PolicyValue::Rate(&mut policy.run.rate),
    },
    PolicyField {
        name: "concurrency",
        value: "N",
        help: "For a job: at most N of its calls at once, whatever their group keys",
        example: "4",
        value_in: |policy| PolicyValue::Runs(&mut policy.concurrency),
    },
    PolicyField {
        name: "group_key_concurrency",
        value: "N",
        help: "For a job: at most N calls of each group key at once",
        example: "2",
        value_in: |policy| PolicyValue::Runs(&mut policy.group_keys.concurrency),
    },
    PolicyField {
        name: "group_key_rate",
        value: "N/D",
        help: "For a job: at most N starts of each group key in every window of this length",
        example: "5/m",
        value_in: |policy| PolicyValue::Rate(&mut policy.group_keys.rate),
    },
    PolicyField {
        name: "group_key_ordered",
        value: "",
        help: "For a job: the calls of each group key run one at a time, and none passes a call \
               that waits for its next try",
        example: "true",
        value_in: |policy| PolicyValue::Flag(&mut policy.group_keys.is_ordered),
    },
    PolicyField {
        name: "require",
        value: "K=V",
        help: "Only on workers with this label; may be repeated",
        example: "gpu=yes",
        value_in: |policy| PolicyValue::Labels(&mut policy.run.placement.require),
    },
    PolicyField {
        name: "prefer",
        value: "K=V",
        help: "Prefer workers with this label; may be repeated",
        example: "disk=ssd",
        value_in: |policy| PolicyValue::Labels(&mut policy.run.placement.prefer),
    },
    PolicyField {
        name: "each_worker",
        value: "",
        help: "Run on every worker that matches `policy.require`, not on one of them; \
               `policy.overlap` then holds for each worker",
        example: "true",
        value_in: |policy| PolicyValue::Flag(&mut policy.run.each_worker),
    },
    PolicyField {
        name: "parallel",
        value: "N",
        help: "With `policy.each_worker`: at most this many workers at once, in the order of their \
               names [default: all]",
        example: "2",
        value_in: |policy| PolicyValue::Workers(&mut policy.parallel),
    },
    PolicyField {
        name: "stop_after",
        value: "N",
        help: "With `policy.each_worker`: start on no more workers once this many have failed \
               [default: never stop]",
        example: "1",
        value_in: |policy| PolicyValue::Workers(&mut policy.stop_after),
    },
    PolicyField {
        name: "keep_finished",
        value: "N",
        help: "Number of finished runs to keep",
        example: "50",
        value_in: |policy| {
            PolicyValue::Number(&mut policy.retention.finished_max, 0..=KEPT_RUNS_MAX)
        },
    },
    PolicyField {
        name: "keep_failed",
        value: "N",
        help: "Number of failed runs to keep",
        example: "50",
        value_in: |policy| PolicyValue::Number(&mut policy.retention.failed_max, 0..=KEPT_RUNS_MAX),
    },
    PolicyField {
        name: "keep_for",
        value: "D",
        help: "Age at which ended runs are deleted",
        example: "3d",
        value_in: |policy| PolicyValue::Duration(&mut policy.retention.finished_age_ms_max),
    },
    PolicyField {
        name: KEEP_FAILED_FOR,
        value: "D",
        help: "Age at which failed runs are deleted, if it differs from `policy.keep_for`",
        example: "30d",
        value_in: |policy| PolicyValue::Duration(&mut policy.retention.failed_age_ms_max),
    },
    PolicyField {
        name: "notify",
        value: "TO",
        help: "Send problems to this channel (or none) instead of the default ones, or also to \
               this address (https://…, mailto:…); end=TO gets every run; may be repeated",
        example: "mailto:ann@example.org",
        value_in: |policy| PolicyValue::Notify(&mut policy.notify),
    },
    PolicyField {
        name: "alert_after",
        value: "N",
        help: "Number of failed or lost runs in a row that opens a problem",
        example: "3",
        value_in: |policy| PolicyValue::Number(&mut policy.alert_after, 1..=TRIES_MAX),
    },
    PolicyField {
        name: "ping_url",
        value: "URL",
        help: "Notify a monitoring service (Healthchecks.io's convention) when runs start and end, \
               so that it notices missing ones",
        example: "https://hc-ping.com/eb095278-f28d-448d-87fb-7b75c171a6aa",
        value_in: |policy| PolicyValue::Url(&mut policy.ping_url),
    },
    PolicyField {
        name: "approvers",
        value: "NAME,…",
        help: "Only tokens and people with these names may answer a run's waits, once it asks",
        example: "ann@example.org",
        value_in: |policy| PolicyValue::Names(&mut policy.approvers),
    },
    PolicyField {
        name: "no_self_approval",
        value: "",
        help: "Whoever has started a run may not answer its waits",
        example: "true",
        value_in: |policy| PolicyValue::Flag(&mut policy.no_self_approval),
    },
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
    /// Whether only the job of an application can have this policy.
    pub fn is_only_for_jobs(&self) -> bool {
        self.name == "concurrency" || self.name.starts_with("group_key_")
    }

    /// Looks up a policy by its name.
    ///
    /// # Errors
    /// Fails if this release does not know the policy. The error suggests the name that was
    /// probably meant.
    pub fn from_name(name: &str) -> Result<&'static Self, Rejection> {
        if let Some(field) = POLICIES.iter().find(|field| field.name == name) {
            return Ok(field);
        }

        let names: Vec<&str> = POLICIES.iter().map(|field| field.name).collect();
        let hint = match closest_match(name, &names) {
            Some(similar) => format!("did you mean {similar}?"),
            None => format!("expected one of {}", names.join(", ")),
        };
        let message = format!("is not a policy that this release knows; {hint}");
        Err(Rejection::invalid(format!("policy.{}", truncate_for_message(name)), message))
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

    /// Whether the policy takes several items, and may therefore be given several times.
    fn is_repeatable(&self) -> bool {
        matches!(self.value_kind(), PolicyValueKind::List | PolicyValueKind::Map)
    }

    /// Parses `text` and stores the value in `policy`. If the policy is a list, the value is
    /// appended.
    fn parse_into(&self, policy: &mut Policy, text: &str) -> Result<(), Rejection> {
        let value = (self.value_in)(policy);
        value.parse_and_store(text.trim()).map_err(|error| {
            let message = format!("{error}; expected for example {}", self.example);
            invalid_policy(self.name, message)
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
            if !is_new && !field.is_repeatable() {
                return Err(invalid_policy(field.name, "is given twice"));
            }

            field.parse_into(&mut policy, text.as_ref())?;
            if is_new {
                fields.push(field);
            }
        }

        // Formatting the parsed values gives their canonical text.
        let texts = |field: &PolicyField| (field.name.to_owned(), field.format_values(&policy));
        Ok(Self(fields.into_iter().map(texts).collect()))
    }

    /// Replaces the value of one policy.
    ///
    /// # Errors
    /// Fails in the same cases as [`PolicySpec::parse`].
    pub fn set(&mut self, name: &str, text: &str) -> Result<(), Rejection> {
        let parsed = Self::parse([(name, text)])?;
        self.0.extend(parsed.0);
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
        let mut overrides = self.0.clone();
        overrides.retain(|name, value| base.0.get(name) != Some(value));
        Self(overrides)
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
        let sets_keep_for = self.get("keep_for").is_some();
        POLICIES.iter().filter(move |field| {
            let follows_keep_for = sets_keep_for && field.name == KEEP_FAILED_FOR;
            let is_stated = self.get(field.name).is_some() || follows_keep_for;
            !is_stated && field.built_in_default().is_some()
        })
    }
}

impl TaskSpec {
    /// Returns all policies of the task. Policies that the task does not set are taken from
    /// `defaults`, with these exceptions:
    ///
    /// - `delivery` follows from the number of tries and from the action.
    /// - A job with a `rate` or a `concurrency` but no `group` gets a group of its own.
    /// - `overlap` is `queue-all` for a task that follows each run of other tasks. With
    ///   `each_worker`, any other default that would queue becomes `skip`.
    ///
    /// # Errors
    /// Fails if policies contradict each other.
    pub fn resolve_policy(&self, defaults: &Policy) -> Result<Policy, Rejection> {
        let defaults = if self.is_watched() { &self.watched_defaults() } else { defaults };
        let mut policy = self.policy.apply_to_defaults(defaults)?;
        policy.site = self.action.site;
        policy.delivery = Some(self.resolve_delivery(&policy)?);
        self.check_prerequisites(&policy)?;

        // A job has its limits to itself unless it names a group.
        let has_limit = policy.run.rate.is_some() || policy.concurrency.is_some();
        if self.action.is_job
            && has_limit
            && let Some(name) = &self.name
        {
            let own = ConcurrencyGroup { name: name.clone(), limit: ConcurrencyGroup::UNLIMITED };
            let group = policy.run.group.get_or_insert(own);
            group.limit = group.limit.min(policy.concurrency.unwrap_or(u32::MAX));
        }
        check_group_and_rate(&policy.run)?;

        policy.overlap = self.resolve_overlap(&policy)?;
        Ok(policy)
    }

    /// Returns the task's delivery guarantee. Unless `policy` has one, it depends on the number of
    /// tries and on the action.
    fn resolve_delivery(&self, policy: &Policy) -> Result<DeliveryGuarantee, Rejection> {
        // If a task explicitly asks for several tries, assume that its action is safe to start
        // again.
        let asks_for_tries = self.sets_policy("tries") && policy.tries.max > 1;
        // Ignore the cluster's default for `tries` if the action executes inside the worker. That
        // default is meant for commands, and must not cause a mail or a POST request to be sent
        // twice.
        let has_tries_outside_worker =
            self.action.site != ExecutionLocation::Worker && policy.tries.max > 1;
        let default_delivery = if asks_for_tries || has_tries_outside_worker {
            DeliveryGuarantee::AtLeastOnce
        } else {
            self.action.delivery
        };

        let delivery = policy.delivery.unwrap_or(default_delivery);
        if delivery == DeliveryGuarantee::AtMostOnce && asks_for_tries && !self.action.is_job {
            let message = "is more than 1 with at-most-once delivery, which starts once";
            return Err(invalid_policy("tries", message));
        }
        Ok(delivery)
    }

    /// Rejects a policy that the task sets, but that has no effect without another policy.
    fn check_prerequisites(&self, policy: &Policy) -> Result<(), Rejection> {
        let runs_all_missed = matches!(policy.missed, MissedRunPolicy::All { .. });
        if self.sets_policy("catch_up_every") && self.sets_policy("missed") && !runs_all_missed {
            let message = "needs several missed runs: `policy.missed` all:N";
            return Err(invalid_policy("catch_up_every", message));
        }

        for name in ["parallel", "stop_after"] {
            if self.sets_policy(name) && !policy.run.each_worker {
                return Err(invalid_policy(name, "needs `policy.each_worker`"));
            }
        }

        for PolicyField { name, .. } in POLICIES.iter().filter(|field| field.is_only_for_jobs()) {
            if self.sets_policy(name) && !self.action.is_job {
                let message =
                    "is only for the jobs of applications; other tasks have `policy.group`";
                return Err(invalid_policy(name, message));
            }
        }

        let GroupKeyPolicy { concurrency, is_ordered, .. } = policy.group_keys;
        if is_ordered && concurrency.is_some_and(|limit| limit > 1) {
            let message =
                "is more than 1 with `policy.group_key_ordered`, which runs one at a time";
            return Err(invalid_policy("group_key_concurrency", message));
        }
        Ok(())
    }

    /// Returns the task's overlap policy. The default is adjusted for a downstream task, and for a
    /// task that runs on each worker.
    fn resolve_overlap(&self, policy: &Policy) -> Result<OverlapPolicy, Rejection> {
        let is_stated = self.sets_policy("overlap");

        // By default a downstream task queues all overlapping runs. Each run has its own inputs, so
        // no later run would make up for a skipped run.
        if self.is_chained() && !is_stated {
            return Ok(OverlapPolicy::QueueAll);
        }

        let suits_each_worker = match policy.overlap {
            OverlapPolicy::Allow | OverlapPolicy::Skip | OverlapPolicy::Replace => true,
            OverlapPolicy::QueueAll => self.is_chained(),
            OverlapPolicy::QueueOne => false,
        };
        if !policy.run.each_worker || suits_each_worker {
            return Ok(policy.overlap);
        }

        // Reject an unsuitable policy that the task states, but replace an unsuitable default.
        if is_stated {
            let message = "cannot queue with `policy.each_worker`; expected skip, allow or replace";
            return Err(invalid_policy("overlap", message));
        }
        Ok(OverlapPolicy::Skip)
    }

    /// Returns the default policies to use when this task definition is updated. A policy that the
    /// definition does not set keeps its current value, even if the cluster's default has changed
    /// since. `settled` holds those current values.
    pub fn defaults_for_update(&self, settled: &Policy, defaults: &Policy) -> Policy {
        let mut kept = defaults.clone();
        for field in self.policy.fields_using_defaults() {
            for text in field.format_values(settled) {
                // Parsing cannot fail, because `format_values` produced the text.
                let result = field.parse_into(&mut kept, &text);
                debug_assert!(result.is_ok(), "{result:?}");
            }
        }

        if self.is_chained() {
            // Reset `overlap` to the cluster's default. The old default was specific to the task's
            // `after_each` schedule, and the update may replace that schedule.
            kept.overlap = defaults.overlap;
        }
        kept
    }

    /// Whether the task sets this policy explicitly.
    fn sets_policy(&self, name: &str) -> bool {
        self.policy.get(name).is_some()
    }

    fn is_chained(&self) -> bool {
        ScheduleKind::from_schedule(&self.schedule) == ScheduleKind::Chained
    }
}

/// Checks that a rate has a group, and that a group has a rate or a concurrency limit.
fn check_group_and_rate(policy: &RunPolicy) -> Result<(), Rejection> {
    let has_rate = policy.rate.is_some();
    if has_rate && policy.group.is_none() {
        return Err(invalid_policy("rate", "needs `policy.group`, whose tasks share it"));
    }
    if has_rate && policy.each_worker {
        return Err(invalid_policy("rate", "does not go with `policy.each_worker`"));
    }

    if let Some(group) = &policy.group
        && group.limit == ConcurrencyGroup::UNLIMITED
        && !has_rate
    {
        let message =
            "limits nothing; expected NAME:LIMIT, for example reports:2, or `policy.rate`";
        return Err(invalid_policy("group", message));
    }
    Ok(())
}

/// Returns the rejection of the policy with this name.
fn invalid_policy(name: &str, message: impl Into<String>) -> Rejection {
    Rejection::invalid(format!("policy.{name}"), message)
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
