//! openraft's test suite for log storage and state machine, on RocksDB.

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use sched_core::apply::apply_entry;
use sched_storage::DataDir;
use tempfile::TempDir;

use super::support::open_group;
use crate::fault::FirstFailureCell;
use crate::log::Log;
use crate::machine::StateMachine;
use crate::reads::views::TablesWithSharedView;
use crate::shared::ApplyPublisher;
use crate::timers::ElectionTimers;
use crate::types::{Runtime, TypeConfig};

struct Builder;

/// Keeps the folder while a test case uses it.
type Guard = (DataDir, TempDir);

impl StoreBuilder<TypeConfig, Log, StateMachine, Guard> for Builder {
    async fn build(&self) -> Result<(Guard, Log, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let (data, group) = open_group(dir.path());
        let faults = FirstFailureCell::new(1, dir.path().display().to_string());
        let log = Log::new(group.log, faults.clone(), ElectionTimers::new(75, 250..500));
        let views = TablesWithSharedView::new(group.state);
        let machine =
            StateMachine::open(views, group.snapshots, apply_entry, ApplyPublisher::new(), faults)
                .unwrap();
        Ok(((data, dir), log, machine))
    }
}

// Tier: ci.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openraft_suite_passes_on_rocksdb() {
    let suite = Suite::<TypeConfig, Log, StateMachine, Builder, Guard>::test_all(Builder);
    Runtime::scope(1, suite).await.unwrap();
}
