//! Commands and tables for the unit tests of several modules.

use sched_core::Timestamp;
use sched_core::access::{AllowList, ClusterKeyRecord, EncryptedValue, Secret};
use sched_core::codec::{Kind, encode};
use sched_core::command::{Command, FireItem};
use sched_core::tables::{Change, Key, MemTables};
use sched_core::task::{NextRun, Policy, TaskSpec};

pub(crate) fn submit_command(spec: TaskSpec, policy: Policy, first: NextRun) -> Command {
    Command::Submit {
        spec: Box::new(spec),
        policy: Box::new(policy),
        first,
    }
}

/// Returns the command of a leader that has led since the epoch.
pub(crate) fn fire_command(items: Vec<FireItem>) -> Command {
    Command::Fire {
        leader_since: Timestamp::EPOCH,
        items,
    }
}

/// Returns the command that opens the session of a new worker with four slots.
pub(crate) fn session_open_command() -> Command {
    Command::SessionOpen {
        worker: "w".into(),
        journal: 7,
        node: None,
        slots: 4,
        labels: Default::default(),
        held: Vec::new(),
        queues: Default::default(),
        position: None,
        openings: Vec::new(),
    }
}

pub(crate) fn sealed_value(epoch: u32) -> EncryptedValue {
    EncryptedValue {
        epoch,
        salt: [0; 16],
        ciphertext: Vec::new(),
    }
}

/// Returns tables with a record of keys, and a secret of version 3 for each epoch. Their names are `000`, `001` and so on.
pub(crate) fn tables_with_secrets(trust: &ClusterKeyRecord, epochs: impl Iterator<Item = u32>) -> MemTables {
    let put = |key: Key<'_>, value| Change::Put {
        table: key.table(),
        key: key.encode(),
        value,
    };
    let mut changes = vec![put(Key::Trust, encode(Kind::Trust, trust))];
    for (number, epoch) in epochs.enumerate() {
        let secret = Secret {
            version: 3,
            value: sealed_value(epoch),
            hosts: AllowList::ANY,
            changed_at: Timestamp::EPOCH,
            by: String::new(),
        };
        let name = format!("{number:03}");
        changes.push(put(Key::Secret("shop", &name), encode(Kind::Secret, &secret)));
    }
    let mut tables = MemTables::new();
    tables.write(changes);
    tables
}
