//! Charges the [accounts](crate::access::account) of namespaces for what commands store.
//!
//! `set_run` and `set_status` charge for runs and tasks. Handlers write the other records of a
//! namespace with [`ApplyContext::put_charged`] and its relatives. The charges collect in memory,
//! are rolled back with a rejected command, and are written once for each log entry.
//!
//! [`door`] refuses commands by the accounts, and [`room`] lets accepted work wait for room.

pub(crate) mod door;
pub(crate) mod room;

use std::collections::BTreeMap;

use serde::Serialize;

use super::ctx::ApplyContext;
use crate::access::NamespaceRules;
use crate::access::account::{Account, ChargeClass, Usage, record_bytes};
use crate::error::StorageFault;
use crate::ids::RunId;
use crate::run::Run;
use crate::tables::codec::encode;
use crate::tables::{Key, Table, View, record_kind};
use crate::task::TaskStatus;

/// The changes that the current log entry makes to accounts.
#[derive(Default)]
pub(crate) struct PendingAccounts {
    accounts: Vec<PendingAccount>,
    /// The position of each namespace in `accounts`.
    positions: BTreeMap<String, usize>,
    /// The positions of the accounts that the current command has changed, each with the change
    /// that was pending before.
    before_command: Vec<(usize, AccountChange)>,
}

struct PendingAccount {
    namespace: String,
    change: AccountChange,
    /// Whether `before_command` lists the account.
    is_in_command: bool,
    /// The account before this log entry, once it has been read.
    stored: Option<Account>,
    /// The quota in the namespace's rules, once they have been read.
    own_quota: Option<Option<u64>>,
}

#[derive(Clone, Copy, PartialEq, Default)]
struct AccountChange {
    live_bytes: i64,
    history_bytes: i64,
    waiting_runs: i64,
    /// The new finisher, if it has changed.
    finisher: Option<Option<RunId>>,
}

impl AccountChange {
    fn applied_to(self, stored: Account) -> Account {
        Account {
            live_bytes: stored.live_bytes.saturating_add_signed(self.live_bytes),
            history_bytes: stored.history_bytes.saturating_add_signed(self.history_bytes),
            waiting_runs: stored.waiting_runs.saturating_add_signed(self.waiting_runs),
            finisher: self.finisher.unwrap_or(stored.finisher),
        }
    }

    fn add(&mut self, class: ChargeClass, bytes: i64) {
        match class {
            ChargeClass::Live => self.live_bytes += bytes,
            ChargeClass::History => self.history_bytes += bytes,
        }
    }

    /// Replaces the charge `old` with `new`.
    fn replace(&mut self, old: Option<(ChargeClass, u64)>, new: Option<(ChargeClass, u64)>) {
        if let Some((class, bytes)) = old {
            self.add(class, -bytes.cast_signed());
        }
        if let Some((class, bytes)) = new {
            self.add(class, bytes.cast_signed());
        }
    }
}

impl PendingAccounts {
    /// Makes the changes so far final.
    pub(crate) fn savepoint(&mut self) {
        for (position, _) in self.before_command.drain(..) {
            self.accounts[position].is_in_command = false;
        }
    }

    /// Undoes the changes since the last savepoint.
    pub(crate) fn rollback(&mut self) {
        for (position, change) in &self.before_command {
            self.accounts[*position].change = *change;
        }
        self.savepoint();
        self.forget_quotas();
    }

    /// Has the quotas read again, because the rules of a namespace may have changed.
    pub(crate) fn forget_quotas(&mut self) {
        for account in &mut self.accounts {
            account.own_quota = None;
        }
    }

    fn position(&mut self, namespace: &str) -> usize {
        if let Some(position) = self.positions.get(namespace) {
            return *position;
        }

        let position = self.accounts.len();
        self.positions.insert(namespace.to_owned(), position);
        self.accounts.push(PendingAccount {
            namespace: namespace.to_owned(),
            change: AccountChange::default(),
            is_in_command: false,
            stored: None,
            own_quota: None,
        });
        position
    }

    fn change_mut(&mut self, namespace: &str) -> &mut AccountChange {
        let position = self.position(namespace);
        let account = &mut self.accounts[position];
        if !account.is_in_command {
            account.is_in_command = true;
            self.before_command.push((position, account.change));
        }
        &mut account.change
    }
}

impl ApplyContext<'_> {
    /// Returns the usage of a namespace, including the charges of this log entry so far.
    pub(crate) fn usage(&mut self, namespace: &str) -> Result<Usage, StorageFault> {
        let position = self.accounts.position(namespace);
        self.usage_with(position, self.accounts.accounts[position].change)
    }

    /// Returns the usage of the pending account at `position`, as it would be with `change`.
    fn usage_with(
        &mut self,
        position: usize,
        change: AccountChange,
    ) -> Result<Usage, StorageFault> {
        let account = change.applied_to(self.stored_account(position)?);

        let pending = &mut self.accounts.accounts[position];
        if pending.own_quota.is_none() && self.meta.namespaces > 0 {
            let rules = NamespaceRules::read(&self.staged, &pending.namespace)?;
            pending.own_quota = Some(rules.backlog_bytes_max);
        }
        Ok(Usage { account, own_quota: pending.own_quota.flatten(), disks: self.meta.disks })
    }

    fn stored_account(&mut self, position: usize) -> Result<Account, StorageFault> {
        let pending = &self.accounts.accounts[position];
        if let Some(stored) = pending.stored {
            return Ok(stored);
        }

        let stored = self.get(&Key::Account(&pending.namespace))?.unwrap_or_default();
        self.accounts.accounts[position].stored = Some(stored);
        Ok(stored)
    }

    /// Writes the accounts that this log entry has changed.
    pub(crate) fn write_accounts(&mut self) -> Result<(), StorageFault> {
        for position in 0..self.accounts.accounts.len() {
            let change = self.accounts.accounts[position].change;
            if change == AccountChange::default() {
                continue;
            }

            let account = change.applied_to(self.stored_account(position)?);
            let namespace = std::mem::take(&mut self.accounts.accounts[position].namespace);
            self.put_or_delete(&Key::Account(&namespace), &account);
        }

        self.accounts = PendingAccounts::default();
        Ok(())
    }

    /// Charges for the change of a run. `None` means that the run is created or deleted.
    pub(crate) fn charge_run(&mut self, old: Option<&Run>, new: Option<&Run>) {
        let Some(run) = new.or(old) else { return };
        let count_waiting = |run: Option<&Run>| i64::from(run.is_some_and(Run::awaits_room));

        let change = self.accounts.change_mut(&run.namespace);
        change.replace(old.map(Run::charge), new.map(Run::charge));
        change.waiting_runs += count_waiting(new) - count_waiting(old);
    }

    /// Charges for the change of a task. `None` means that the task is created or deleted.
    pub(crate) fn charge_task(&mut self, old: Option<&TaskStatus>, new: Option<&TaskStatus>) {
        let Some(status) = new.or(old) else { return };

        let change = self.accounts.change_mut(&status.namespace);
        change.replace(old.map(TaskStatus::charge), new.map(TaskStatus::charge));
    }

    /// Writes a record under a key that is not in use, and charges `namespace` for it.
    pub(crate) fn insert_charged<T: Serialize>(
        &mut self,
        namespace: &str,
        key: &Key<'_>,
        value: &T,
    ) {
        let table = key.table();
        let key = key.encode();
        // No input can make `expect` panic, because the calling code chooses the variant of `Key`.
        let kind = record_kind(table, &key).expect("the key of a record names its kind");
        let value = encode(kind, value);

        let bytes = record_bytes(&key, &value).cast_signed();
        self.accounts.change_mut(namespace).add(ChargeClass::of(kind), bytes);
        self.staged.put(table, key, value);
    }

    /// Writes or replaces a record, and charges `namespace` for the difference.
    pub(crate) fn put_charged<T: Serialize>(
        &mut self,
        namespace: &str,
        key: &Key<'_>,
        value: &T,
    ) -> Result<(), StorageFault> {
        let encoded_key = key.encode();
        if let Some(old) = self.staged.get(key.table(), &encoded_key)? {
            self.refund(namespace, key.table(), &encoded_key, &old);
        }
        self.insert_charged(namespace, key, value);
        Ok(())
    }

    /// Like [`Self::put_charged`], but saves its read. `old` must be what is stored under `key`.
    pub(crate) fn replace_charged<T: Serialize>(
        &mut self,
        namespace: &str,
        key: &Key<'_>,
        old: &T,
        new: &T,
    ) {
        let encoded_key = key.encode();
        if let Some(kind) = record_kind(key.table(), &encoded_key) {
            self.refund(namespace, key.table(), &encoded_key, &encode(kind, old));
        }
        self.insert_charged(namespace, key, new);
    }

    /// Deletes a record for which `namespace` was charged, if it exists.
    pub(crate) fn delete_charged(
        &mut self,
        namespace: &str,
        key: &Key<'_>,
    ) -> Result<(), StorageFault> {
        self.delete_charged_bytes(namespace, key.table(), key.encode())
    }

    /// Like [`Self::delete_charged`], for a key that is already encoded.
    pub(crate) fn delete_charged_bytes(
        &mut self,
        namespace: &str,
        table: Table,
        key: Vec<u8>,
    ) -> Result<(), StorageFault> {
        if let Some(old) = self.staged.get(table, &key)? {
            self.refund(namespace, table, &key, &old);
            self.staged.delete(table, key);
        }
        Ok(())
    }

    /// Takes back the charge for a stored record. The caller must replace or delete the record.
    pub(crate) fn refund(&mut self, namespace: &str, table: Table, key: &[u8], value: &[u8]) {
        let Some(kind) = record_kind(table, key) else { return };

        let bytes = record_bytes(key, value).cast_signed();
        self.accounts.change_mut(namespace).add(ChargeClass::of(kind), -bytes);
    }
}
