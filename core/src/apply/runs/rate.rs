//! Applies the [rates](crate::run::rate) of groups.
//!
//! A start counts at its assignment, which is refused beyond the rate. So that the dispatcher does not try in vain, each ready run reserves
//! a start, and the others are blocked. Only the first blocked run has a timer, so a backlog costs nothing while it waits.

use crate::apply::ctx::ApplyContext;
use crate::error::StorageFault;
use crate::limits::ITEMS_PER_COMMAND_MAX;
use crate::run::Run;
use crate::run::rate::StartLog;
use crate::tables::{Key, Table, View, keys};
use crate::time::Timestamp;

impl ApplyContext<'_> {
    /// Returns [`StartLog::next_start`] for a run, with or without a rate.
    pub(crate) fn next_start(&self, run: &Run, reserved: u64) -> Result<Option<Timestamp>, StorageFault> {
        let Some((group, rate)) = run.rate() else {
            return Ok(Some(self.now()));
        };
        if self.time_unconfirmed {
            // While the leader's clock is unconfirmed, a start would be logged with an old time, and stop counting too early.
            return Ok(Some(self.now().plus_millis(1)));
        }
        let mut log: StartLog = self.get(&Key::StartLog(&run.namespace, group))?.unwrap_or_default();
        log.advance_to(self.now());
        Ok(log.next_start(rate, reserved))
    }

    /// Whether the rate of a run forbids a start now, if `reserved` others come first.
    pub(crate) fn exceeds_rate(&self, run: &Run, reserved: u64) -> Result<bool, StorageFault> {
        Ok(self.next_start(run, reserved)?.is_none_or(|at| at > self.now()))
    }

    /// Counts a start of a run, if it has a rate.
    pub(crate) fn count_start(&mut self, run: &Run) -> Result<(), StorageFault> {
        let Some((group, rate)) = run.rate() else { return Ok(()) };
        self.change_start_log(&run.namespace, group, |log, now| log.add(rate, now))
    }

    /// Stops the starts in the group of a run for a time, if it has a rate.
    pub(crate) fn hold_group(&mut self, run: &Run, delay_ms: u64) -> Result<(), StorageFault> {
        let Some((group, _)) = run.rate() else { return Ok(()) };
        self.change_start_log(&run.namespace, group, |log, now| log.hold(now, delay_ms))
    }

    fn change_start_log(
        &mut self,
        namespace: &str,
        group: &str,
        change: impl FnOnce(&mut StartLog, Timestamp),
    ) -> Result<(), StorageFault> {
        let key = Key::StartLog(namespace, group);
        let expiry = |log: &StartLog| Key::StartLogExpiry(log.expires_at(), namespace, group);
        let old: Option<StartLog> = self.get(&key)?;
        let (old_expiry, mut log) = (old.as_ref().map(expiry), old.unwrap_or_default());
        log.advance_to(self.now());
        change(&mut log, self.now());
        self.put(&key, &log);
        self.move_key(&old_expiry, &Some(expiry(&log)));
        Ok(())
    }

    /// Deletes expired logs, and returns their number. An application may have a group for each of its customers.
    pub(crate) fn prune_start_logs(&mut self) -> Result<u64, StorageFault> {
        let (from, to) = keys::StartLogExpiry::until(self.now());
        let expired = self.staged.scan(Table::Groups, &from, &to, ITEMS_PER_COMMAND_MAX)?;
        for (expiry, _) in &expired {
            if let Some((_, namespace, group)) = keys::StartLogExpiry::decode(expiry) {
                self.delete(&Key::StartLog(namespace, group));
            }
            self.staged.delete(Table::Groups, expiry.clone());
        }
        Ok(expired.len() as u64)
    }
}
