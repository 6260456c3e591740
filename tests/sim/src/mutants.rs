//! Faults of the product that the simulation must find, one at a time. Each is made where the
//! product meets its environment.

/// An injected fault.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Mutant {
    /// The log reports writes as durable that are not.
    FsyncSkipped,
    /// A client is told that its task is accepted before it is committed.
    AckBeforeCommit,
    /// A report counts for the current attempt, whichever it names.
    TokenIgnored,
    /// A restarted worker does not read its journal.
    JournalNotRead,
    /// An occurrence fires, and the task's next run time stays the same.
    CursorNotMoved,
    /// A vote is given and forgotten in a crash.
    VoteNotSaved,
    /// A snapshot holds more than the index it names.
    SnapshotNewer,
    /// A lease ends for the leader long before it ends for the worker, whose clock is too slow.
    LeaseNotAwaited,
    /// A repeated call is executed again.
    DedupDropped,
    /// The operations of the spool are executed out of order.
    DrainOutOfOrder,
    /// The key of a call is lost on its way.
    KeyDropped,
    /// The rate of a call arrives ten times as high.
    RateRaised,
    /// A worker reports a prefetched job as finished when it gives it back.
    PrefetchDropped,
    /// A crash of a worker fails all its jobs.
    CrashFailsNeighbours,
    /// A polling worker keeps an exclusive job beyond its lease.
    ExclusiveJobKept,
    /// The group key of a call is lost on its way.
    GroupKeyDropped,
    /// The limit on a job's calls at once arrives ten times as high.
    JobConcurrencyRaised,
    /// The limit on each group key's calls at once arrives ten times as high.
    GroupKeyConcurrencyRaised,
    /// The rate of each group key arrives ten times as high.
    GroupKeyRateRaised,
}

impl Mutant {
    /// All of them.
    pub const ALL: [Self; 19] = [
        Self::FsyncSkipped,
        Self::AckBeforeCommit,
        Self::TokenIgnored,
        Self::JournalNotRead,
        Self::CursorNotMoved,
        Self::VoteNotSaved,
        Self::SnapshotNewer,
        Self::LeaseNotAwaited,
        Self::DedupDropped,
        Self::DrainOutOfOrder,
        Self::KeyDropped,
        Self::RateRaised,
        Self::PrefetchDropped,
        Self::CrashFailsNeighbours,
        Self::ExclusiveJobKept,
        Self::GroupKeyDropped,
        Self::JobConcurrencyRaised,
        Self::GroupKeyConcurrencyRaised,
        Self::GroupKeyRateRaised,
    ];
}
