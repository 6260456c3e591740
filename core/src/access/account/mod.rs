//! The accounts of namespaces: every stored byte has an owner.
//!
//! A namespace is *charged* for all that the tables hold for it, in one [`Account`]. The bytes are
//! *live* if the cluster still needs them, and *history* if they only tell of the past. Live bytes
//! count against the namespace's *quota*. History counts only while the disks are short of space,
//! and only above the namespace's *share* of it.
//!
//! The quota refuses new work. Work that was accepted needs room to finish, so it may go on for a
//! few *margins* above the quota. [`Fullness`] lists these zones.
//!
//! A run that *waits for room* holds no slot. Runs that wait may themselves hold the room that they
//! wait for, so one of them, the *finisher*, may go further than the others. While the finisher
//! waits for subtasks, it lends its role to one of them at a time.

mod charges;

pub use charges::ChargeClass;
pub(crate) use charges::{definition_bytes, record_bytes};
use serde::{Deserialize, Serialize};

use super::NamespaceRules;
use crate::error::StorageFault;
use crate::ids::RunId;
use crate::limits::{
    CALL_VALUE_BYTES_MAX, ITEMS_PER_COMMAND_MAX, QUOTA_MARGIN_BYTES_MIN, STEPS_BYTES_MAX,
};
use crate::run::Run;
use crate::run::steps::{Step, StepKind};
use crate::tables::{DiskLevel, DiskState, Key, Pair, Table, View, decode_run, keys, read_record};

/// What the tables hold for one namespace. An empty account is not stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Account {
    /// Bytes that the cluster still needs: tasks, unfinished runs, failed calls, calendars and so
    /// on.
    pub live_bytes: u64,
    /// Bytes that only tell of the past: ended runs and tasks, ledgers, revisions and so on.
    pub history_bytes: u64,
    /// Number of runs that wait for room.
    pub waiting_runs: u64,
    /// The run that may go on while the others wait for room.
    pub finisher: Option<RunId>,
}

/// How far a namespace has gone beyond its quota. The zones are one margin wide.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fullness {
    /// Within the quota. New work is accepted.
    Open,
    /// New work is refused. Accepted work goes on freely.
    Closed,
    /// A step is stored, and then its run waits for room.
    Crowded,
    /// Only the finisher stores steps, and the bulky parts of reports.
    FinisherOnly,
    /// No run stores anything bulky. Applications can still publish their jobs, because new workers
    /// may be the remedy.
    Full,
    /// Nothing that a caller can repeat may grow the account.
    Overfull,
}

/// An account, with the limits that apply to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Usage {
    /// The account.
    pub account: Account,
    /// The quota that the namespace's rules set.
    pub own_quota: Option<u64>,
    /// The state of the disks.
    pub disks: DiskState,
}

impl Usage {
    /// Reads the usage of one namespace.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read(view: &impl View, namespace: &str, disks: DiskState) -> Result<Self, StorageFault> {
        let account = read_record(view, &Key::Account(namespace))?.unwrap_or_default();
        let own_quota = NamespaceRules::read(view, namespace)?.backlog_bytes_max;
        Ok(Self { account, own_quota, disks })
    }

    /// Reads the usage of each namespace that has an account.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read_all(
        view: &impl View,
        disks: DiskState,
    ) -> Result<Vec<(String, Self)>, StorageFault> {
        let mut all = Vec::new();
        for (key, account) in keys::Account::prefix().records(view, usize::MAX)? {
            let namespace = keys::Account::parts(&key)?;
            let own_quota = NamespaceRules::read(view, namespace)?.backlog_bytes_max;
            all.push((namespace.to_owned(), Self { account, own_quota, disks }));
        }
        Ok(all)
    }

    /// Returns the quota in bytes, or `u64::MAX` if there is none.
    pub fn quota(&self) -> u64 {
        self.own_quota.or(self.disks.default_quota).unwrap_or(u64::MAX)
    }

    /// Returns the history above the namespace's share, which is half of its quota. The share is
    /// never below half of the default quota, so that history cannot block a tiny quota.
    pub fn excess_history_bytes(&self) -> u64 {
        let default_quota = self.disks.default_quota.unwrap_or(u64::MAX);
        let share = self.quota().max(default_quota) / 2;
        self.account.history_bytes.saturating_sub(share)
    }

    /// Returns the bytes that count against the quota.
    pub fn used_bytes(&self) -> u64 {
        match self.disks.level {
            DiskLevel::Ample => self.account.live_bytes,
            DiskLevel::Tight | DiskLevel::Low => {
                self.account.live_bytes.saturating_add(self.excess_history_bytes())
            }
        }
    }

    fn margin(&self) -> u64 {
        (self.quota() / 4).max(QUOTA_MARGIN_BYTES_MIN)
    }

    /// Returns the quota plus a number of margins.
    fn limit(&self, margins: u64) -> u64 {
        self.quota().saturating_add(self.margin().saturating_mul(margins))
    }

    /// Returns the maximum size of all steps of a run. The finisher has one margin in which to end,
    /// so its steps must fit into that.
    pub fn steps_bytes_max(&self) -> u64 {
        (self.margin() / 2).min(STEPS_BYTES_MAX)
    }

    /// Returns the zone that the namespace is in. While the disks are low, every namespace counts
    /// as full.
    pub fn fullness(&self) -> Fullness {
        use Fullness::{Closed, Crowded, FinisherOnly, Full, Open, Overfull};

        let zones = [(0, Open), (1, Closed), (2, Crowded), (3, FinisherOnly), (4, Full)];
        let zone = zones.into_iter().find(|(margins, _)| self.used_bytes() <= self.limit(*margins));
        let own = zone.map_or(Overfull, |(_, fullness)| fullness);

        if self.disks.level == DiskLevel::Low { own.max(Full) } else { own }
    }

    /// Decides which of the runs that wait for room go on now.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn plan_wakes(&self, view: &impl View, namespace: &str) -> Result<Wakes, StorageFault> {
        let waiting = || keys::AwaitsRoom::with(namespace);
        let scan = |(from, to): (Vec<u8>, Vec<u8>), limit| {
            let limit = if self.account.waiting_runs == 0 { 0 } else { limit };
            view.scan(Table::Running, &from, &to, limit)
        };

        let finisher = self.remaining_finisher(view)?;
        let to_runs =
            |keys: Vec<Pair>| keys.iter().filter_map(|(key, _)| decode_run(key)).collect();

        match self.fullness() {
            Fullness::Open | Fullness::Closed => {
                // Each woken run stores at least one step, and all these steps must fit.
                let steps = (self.limit(2) - self.used_bytes()) / CALL_VALUE_BYTES_MAX as u64;
                let keys = scan(waiting().all(), steps.min(ITEMS_PER_COMMAND_MAX as u64) as usize)?;
                Ok(Wakes { finisher: None, runs: to_runs(keys) })
            }
            Fullness::Crowded | Fullness::FinisherOnly => {
                // The first run in the index tends to be the oldest, and so the nearest to its end.
                let root = match (finisher, scan(waiting().all(), 1)?.first()) {
                    (Some(finisher), _) => finisher.root,
                    (None, Some((key, _))) => keys::AwaitsRoom::parts(key)?.1,
                    (None, None) => return Ok(Wakes { finisher: None, runs: Vec::new() }),
                };
                let keys = scan(waiting().with(root).all(), ITEMS_PER_COMMAND_MAX)?;
                plan_wakes_of_family(view, finisher, to_runs(keys))
            }
            Fullness::Full | Fullness::Overfull => {
                Ok(Wakes { finisher: finisher.map(|finisher| finisher.run), runs: Vec::new() })
            }
        }
    }

    /// Returns the finisher, unless it must make way for another run.
    fn remaining_finisher(&self, view: &impl View) -> Result<Option<Finisher>, StorageFault> {
        let Some(finisher) = self.finisher(view)? else { return Ok(None) };

        // A finisher that sleeps, or waits for an answer, would hold up all others. But once the
        // last margin is in use, a second finisher could leave neither of them enough to end.
        let makes_way = finisher.is_idle && self.fullness() <= Fullness::Crowded;
        let is_needed = self.fullness() > Fullness::Closed;

        if makes_way || !is_needed { Ok(None) } else { Ok(Some(finisher)) }
    }

    /// Returns the finisher. If that was a subtask and has ended, the role is back with the run
    /// from which it descends.
    pub(crate) fn finisher(&self, view: &impl View) -> Result<Option<Finisher>, StorageFault> {
        let read_run = |id| read_record::<Run>(view, &Key::Run(id));
        let has_ended = |run: &Run| run.state.is_terminal() || run.state.is_lost();

        let Some(id) = self.account.finisher else { return Ok(None) };
        let holder = match read_run(id)? {
            Some(run) if has_ended(&run) => read_run(run.root())?,
            run => run,
        };
        let Some(run) = holder.filter(|run| !has_ended(run)) else { return Ok(None) };

        let awaited_step = match run.awaited_step() {
            Some((_, name)) => read_record::<Step>(view, &Key::Step(run.id, name))?,
            None => None,
        };
        let is_gathering = awaited_step.is_some_and(|step| step.kind == StepKind::Gather);

        Ok(Some(Finisher {
            run: run.id,
            root: run.root(),
            is_idle: run.is_suspended() && !run.awaits_room(),
            // A run in the middle of the family may have to go on before its root can.
            lends_role: (is_gathering && !run.awaits_room()) || run.id != id,
        }))
    }
}

/// The run that may use the last margin.
#[derive(Clone, Copy)]
pub(crate) struct Finisher {
    pub(crate) run: RunId,
    /// The run from which it descends, or itself. That run and all its subtasks are a *family*.
    pub(crate) root: RunId,
    /// Whether it waits for something other than room.
    is_idle: bool,
    /// Whether another run of its family may take the role.
    lends_role: bool,
}

impl Finisher {
    /// Whether `run` has the role, or may take it.
    pub(crate) fn yields_to(&self, run: &Run) -> bool {
        run.id == self.run || (self.lends_role && run.root() == self.root)
    }
}

/// Decides which runs of one family go on: the one that has or gets the finisher's role, and all
/// that were only held back from starting.
fn plan_wakes_of_family(
    view: &impl View,
    finisher: Option<Finisher>,
    waiting: Vec<RunId>,
) -> Result<Wakes, StorageFault> {
    let mut wakes = Wakes { finisher: finisher.map(|finisher| finisher.run), runs: Vec::new() };
    let mut is_role_taken = false;

    for id in waiting {
        let Some(run) = read_record::<Run>(view, &Key::Run(id))? else { continue };

        let takes_role = !is_role_taken && finisher.is_none_or(|finisher| finisher.yields_to(&run));
        if takes_role {
            wakes.finisher = Some(id);
            is_role_taken = true;
        }
        if takes_role || run.room_wait().is_none() {
            wakes.runs.push(id);
        }
    }
    Ok(wakes)
}

/// The result of [`Usage::plan_wakes`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Wakes {
    /// The finisher from now on.
    pub finisher: Option<RunId>,
    /// The runs that stop waiting.
    pub runs: Vec<RunId>,
}
