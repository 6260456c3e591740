//! The settings and limits of group keys.
//!
//! A call's *group key* names whose work it is, such as a customer. The keys of a job
//! [take turns](super::lanes). The job's policies can limit each key, beside the limits of the
//! whole job. An operator can pause one key, or give it a weight or other limits.
//!
//! Calls without a group key take turns like one more key, but have no limits of their own.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::lanes::{Lane, LaneColumn, LaneCounts};
use crate::error::{Rejection, StorageFault, reject_if};
use crate::ids::TaskId;
use crate::limits::{GROUP_KEY_WEIGHT_MAX, GROUP_LIMIT_MAX};
use crate::run::rate::Rate;
use crate::tables::{Key, Table, View, decode_record, keys, read_record};
use crate::task::TaskStatus;
use crate::time::Timestamp;

/// What an operator has set for one group key of a job. The default is not stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GroupKeySettings {
    /// Number of calls that the key starts in each round. `None` means one.
    pub weight: Option<u32>,
    /// Replaces the job's policy `group_key_concurrency`.
    pub concurrency: Option<u32>,
    /// Replaces the job's policy `group_key_rate`.
    pub rate: Option<Rate>,
    /// Time since which the key is paused.
    pub paused_since: Option<Timestamp>,
}

/// A change of [`GroupKeySettings`]. A field that is `None` leaves its setting alone, and
/// `Some(None)` unsets it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GroupKeyChange {
    /// New weight.
    pub weight: Option<Option<u32>>,
    /// New limit on calls at once.
    pub concurrency: Option<Option<u32>>,
    /// New rate limit.
    pub rate: Option<Option<Rate>>,
    /// Whether the key is paused from now on.
    pub is_paused: Option<bool>,
}

impl GroupKeyChange {
    /// Checks the new values against the limits.
    ///
    /// # Errors
    /// The error names the invalid field, and says what is accepted.
    pub fn validate(&self) -> Result<(), Rejection> {
        let numbers = [
            ("weight", self.weight, GROUP_KEY_WEIGHT_MAX),
            ("concurrency", self.concurrency, GROUP_LIMIT_MAX),
        ];
        for (field, value, value_max) in numbers {
            let is_invalid = value.flatten().is_some_and(|value| !(1..=value_max).contains(&value));
            reject_if(is_invalid, field, format_args!("expected 1 to {value_max}"))?;
        }
        Ok(())
    }

    /// Whether the change may need a new record. Otherwise it only unsets or resumes.
    pub(crate) fn stores_setting(&self) -> bool {
        let on_default = self.apply_to(GroupKeySettings::default(), Timestamp::MIN);
        on_default != GroupKeySettings::default()
    }

    /// Returns the settings after this change.
    pub(crate) fn apply_to(&self, old: GroupKeySettings, now: Timestamp) -> GroupKeySettings {
        let paused_since = match self.is_paused {
            Some(true) => old.paused_since.or(Some(now)),
            Some(false) => None,
            None => old.paused_since,
        };

        GroupKeySettings {
            weight: self.weight.unwrap_or(old.weight),
            concurrency: self.concurrency.unwrap_or(old.concurrency),
            rate: self.rate.unwrap_or(old.rate),
            paused_since,
        }
    }
}

/// What holds for one group key: its own settings, or else the policies of its job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GroupKeyLimits {
    /// Number of calls that the key starts in each round.
    pub weight: u32,
    /// Maximum number of its calls that run at once.
    pub concurrency: Option<u32>,
    /// Limit on the starts of its calls.
    pub rate: Option<Rate>,
    /// Whether a call that has started must end before the next one starts.
    pub is_ordered: bool,
    /// Whether none of its calls may start.
    pub is_paused: bool,
}

impl GroupKeyLimits {
    /// What holds for the calls without a group key.
    const WITHOUT_KEY: Self =
        Self { weight: 1, concurrency: None, rate: None, is_ordered: false, is_paused: false };

    /// Reads the limits of a group key. The empty text stands for the calls without a key.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read(
        view: &impl View,
        task: TaskId,
        status: &TaskStatus,
        group_key: &str,
    ) -> Result<Self, StorageFault> {
        let mut settings = GroupKeySettings::default();
        if status.has_group_key_settings() && !group_key.is_empty() {
            settings = read_record(view, &Key::GroupKey(task, group_key))?.unwrap_or_default();
        }
        Ok(Self::new(status, group_key, settings))
    }

    /// Returns the limits of a group key with these settings.
    pub fn new(status: &TaskStatus, group_key: &str, settings: GroupKeySettings) -> Self {
        if group_key.is_empty() {
            return Self::WITHOUT_KEY;
        }

        let policy = &status.policy.group_keys;
        let concurrency =
            if policy.is_ordered { Some(1) } else { settings.concurrency.or(policy.concurrency) };
        Self {
            weight: settings.weight.unwrap_or(1),
            concurrency,
            rate: settings.rate.or(policy.rate),
            is_ordered: policy.is_ordered,
            is_paused: settings.paused_since.is_some(),
        }
    }

    /// Whether one of the key's calls may have to wait for another.
    pub fn has_limit(&self) -> bool {
        self.concurrency.is_some() || self.rate.is_some()
    }

    /// Returns how many more calls the limit on concurrency admits. `counts` are those of all lanes
    /// of the key. An admitted call counts, so that each of them is allowed to start.
    pub fn free_capacity(&self, counts: &LaneCounts) -> u64 {
        let Some(concurrency) = self.concurrency else { return u64::MAX };

        let mut taken = counts[LaneColumn::Admitted] + counts[LaneColumn::Running];
        if self.is_ordered {
            taken += counts[LaneColumn::Interrupted];
        }
        u64::from(concurrency).saturating_sub(taken)
    }
}

impl TaskStatus {
    fn has_group_key_settings(&self) -> bool {
        self.job.as_ref().is_some_and(|job| job.configured_group_keys > 0)
    }

    /// Whether any group key of the job may have a limit.
    pub fn may_limit_group_keys(&self) -> bool {
        self.has_group_key_settings() || self.policy.group_keys != Default::default()
    }
}

/// Returns the name of the [start log](crate::run::rate::StartLog) of a group key. No group can
/// have this name, because it contains a control character.
pub fn start_log_name(task: TaskId, group_key: &str) -> String {
    format!("{task}\u{1f}{group_key}")
}

/// Reads the settings of a job's group keys, or of `only` one.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn read_settings(
    view: &impl View,
    task: TaskId,
    status: &TaskStatus,
    only: Option<&str>,
) -> Result<BTreeMap<String, GroupKeySettings>, StorageFault> {
    let count = status.job.as_ref().map_or(0, |job| job.configured_group_keys);
    let (from, to) = keys::GroupKey::with(task).matching(only);

    let mut settings = BTreeMap::new();
    for (key, value) in view.scan(Table::Jobs, &from, &to, count as usize)? {
        let (_, group_key) = keys::GroupKey::parts(&key)?;
        settings.insert(group_key.to_owned(), decode_record(Table::Jobs, &key, &value)?);
    }
    Ok(settings)
}

/// Reads the lanes of a group key, each with its id. [`crate::limits::LANES_PER_GROUP_KEY_MAX`]
/// bounds their number.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn read_lanes(
    view: &impl View,
    task: TaskId,
    group_key: &str,
) -> Result<Vec<(u64, Lane)>, StorageFault> {
    let mut lanes = Vec::new();
    for (key, lane) in keys::Lane::with(task).with(group_key).records(view, usize::MAX)? {
        let (.., id) = keys::Lane::parts(&key)?;
        lanes.push((id, lane));
    }
    Ok(lanes)
}

/// Returns the numbers of calls in all lanes of a group key.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn read_counts(
    view: &impl View,
    task: TaskId,
    group_key: &str,
) -> Result<LaneCounts, StorageFault> {
    let mut counts = LaneCounts::default();
    for (_, lane) in read_lanes(view, task, group_key)? {
        counts += lane.counts;
    }
    Ok(counts)
}
