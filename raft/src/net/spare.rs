//! In a steady load, only the fastest quorum gets each entry at once. The other voters are *spare*,
//! and get their entries in batches.
//!
//! That saves a spare follower most of its messages and syncs. It is the "thrifty" mode of Moraru,
//! Andersen and Kaminsky, "There Is More Consensus in Egalitarian Parliaments" (2013). It cannot
//! affect safety, because Raft allows any message to be late.
//!
//! A voter becomes spare when it acknowledges entries that a quorum already had. New entries are
//! then held back from it until one of these happens:
//!
//! - [`BATCH_INTERVAL`] has passed since it last got entries.
//! - The held entries reach [`BATCH_BYTES_MAX`], or their size is unknown.
//! - Batching is *suspended* for all followers, because an entry was not committed within
//!   [`HEDGE_DELAY`], a follower waits to serve a read, or leadership is being transferred.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use crate::log::EntrySizes;
use crate::types::LogId;

/// Time between two batches for a spare follower.
const BATCH_INTERVAL: Duration = Duration::from_millis(200);

/// Size at which a batch is sent early. A follower that is catching up is therefore never slowed.
const BATCH_BYTES_MAX: u64 = 64 * 1024;

/// If an entry is not committed after this time, all followers get it. So this is the most that a
/// slow or dead follower adds to a commit.
const HEDGE_DELAY: Duration = Duration::from_millis(10);

/// How long a suspension lasts. All followers get their entries at once during it, so the fastest
/// quorum is found anew.
const SUSPENSION: Duration = Duration::from_millis(100);

/// Decides which followers are spare, and when they get their entries.
#[derive(Default)]
pub(crate) struct SpareFollowers {
    /// The other voters, each with the last entry that it has acknowledged.
    voters: Mutex<BTreeMap<u64, Option<LogId>>>,
    suspended_until: watch::Sender<Option<Instant>>,
    committed: watch::Sender<u64>,
    sizes: EntrySizes,
}

impl SpareFollowers {
    pub(crate) fn new(committed: watch::Sender<u64>, sizes: EntrySizes) -> Self {
        Self { committed, sizes, ..Self::default() }
    }

    /// Sets the voters other than this node. Known voters keep their acknowledgements.
    ///
    /// While the voters are being changed, a commit needs a majority of both the old and the new
    /// set, and so may need a follower that counts as spare here. That follower then gets the
    /// entries after [`HEDGE_DELAY`].
    pub(crate) fn set_voters(&self, others: impl Iterator<Item = u64>) {
        let mut voters = self.voters.lock();
        *voters = others.map(|voter| (voter, voters.get(&voter).copied().flatten())).collect();
    }

    /// Records that a member has acknowledged entries. Returns whether it is spare, because a
    /// quorum had them earlier.
    pub(super) fn record_acknowledgement(&self, member: u64, last: Option<LogId>) -> bool {
        let mut voters = self.voters.lock();
        let faster_voters =
            voters.iter().filter(|(voter, acked)| **voter != member && **acked >= last).count();

        let Some(acked) = voters.get_mut(&member) else { return false };
        *acked = last;

        // Together with the leader, half of the other voters are a quorum.
        2 * faster_voters >= voters.len()
    }

    /// Sends the held entries now, and holds back no others for a while.
    pub(crate) fn suspend(&self) {
        self.suspended_until.send_replace(Some(Instant::now() + SUSPENSION));
    }

    /// Waits until the next batch is due for a spare follower, which got the entries up to the
    /// index `sent` at `sent_at`.
    pub(super) async fn wait_for_batch(
        &self,
        sent: u64,
        sent_at: Instant,
        log_end: watch::Receiver<u64>,
    ) {
        let mut suspended = self.suspended_until.subscribe();
        tokio::select! {
            biased;
            _ = suspended.wait_for(|until| until.is_some_and(|until| Instant::now() < until)) => {}
            () = sleep_until(sent_at + BATCH_INTERVAL) => {}
            () = self.wait_until_batch_needed(sent, log_end) => {}
        }
    }

    /// Waits until the entries after the index `sent` must go out early: their size is large or
    /// unknown, or one of them is not committed in time.
    async fn wait_until_batch_needed(&self, sent: u64, mut log_end: watch::Receiver<u64>) {
        let mut committed = self.committed.subscribe();

        while self.sizes.bytes_after(sent) < BATCH_BYTES_MAX && self.sizes.covers(sent) {
            let end = *log_end.borrow_and_update();
            let commit = committed.wait_for(|index| *index >= end);
            let is_commit_late = timeout(HEDGE_DELAY, commit).await.is_err();
            if is_commit_late {
                self.suspend();
                return;
            }

            if log_end.changed().await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;

    #[test]
    fn voters_after_the_fastest_quorum_are_spare_and_learners_never() {
        for (others, spare) in [(1, vec![]), (2, vec![2]), (3, vec![3]), (4, vec![3, 4])] {
            let followers = SpareFollowers::default();
            followers.set_voters(1..=others);
            let is_spare =
                |member: &u64| followers.record_acknowledgement(*member, Some(log_id(1, 7)));
            assert_eq!(
                (0..=5).filter(is_spare).collect::<Vec<_>>(),
                spare,
                "{others} other voters"
            );
            assert!(
                !followers.record_acknowledgement(others, Some(log_id(1, 8))),
                "it has overtaken the others"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn batch_waits_only_while_it_is_small_and_nobody_needs_it() {
        for (case, sent, bytes, committed, is_suspended, wait) in [
            ("usual", 7, 100, 8, false, BATCH_INTERVAL),
            ("the quorum does not answer", 7, 100, 7, false, HEDGE_DELAY),
            ("a follower reads", 7, 100, 8, true, Duration::ZERO),
            ("a large entry", 7, BATCH_BYTES_MAX, 8, false, Duration::ZERO),
            ("entries from before the leader's restart", 3, 100, 8, false, Duration::ZERO),
        ] {
            let followers =
                SpareFollowers::new(watch::Sender::new(committed), EntrySizes::default());
            followers
                .sizes
                .record_append(&[7, 8].map(|index| (index, vec![0; bytes as usize].into())));
            if is_suspended {
                followers.suspend();
            }

            let began = Instant::now();
            let log_end = watch::Sender::new(8);
            followers.wait_for_batch(sent, began, log_end.subscribe()).await;

            assert_eq!(began.elapsed(), wait, "{case}");
            assert_eq!(
                followers.suspended_until.borrow().is_some(),
                is_suspended || committed < 8,
                "{case}"
            );
        }
    }
}
