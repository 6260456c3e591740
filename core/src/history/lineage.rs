//! The identity of a state's past, by which a rewritten history is recognized.
//!
//! Raft assumes that no node forgets what it has stored. If a majority returns from old copies of
//! its disks, it uses log indexes and terms a second time, for other entries. So these two do not
//! identify a history.
//!
//! Each leader therefore draws a random number, and puts it into its entries. The entries of one
//! leader are an *epoch*, and a state's recent epochs are its *lineage*. Two states have *forked*
//! if each has entries that the other lacks. The idea is that of PostgreSQL's timelines, and of the
//! leader epochs of Kafka (KIP-101).

use serde::{Deserialize, Serialize};

use crate::error::StorageFault;
use crate::tables::{Key, SchedulerMetadata, View, read_record};
use crate::time::Timestamp;

/// Number of ended epochs that a state remembers. A node or worker that has been away for more
/// elections than this cannot be compared, and counts as merely behind.
pub const ENDED_EPOCHS_KEPT: usize = 32;

/// The entries of one leader, as far as a state has applied them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Epoch {
    /// Counts the epochs of one history, from 0.
    pub number: u64,
    /// The leader's random number.
    pub id: u64,
    /// The first time to which this leader has advanced the state.
    pub first_at: Option<Timestamp>,
    /// Log index of the last entry that has changed the state.
    pub last_index: u64,
    /// Time of the state after that entry.
    pub last_at: Timestamp,
}

/// The recent epochs of a state, oldest first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Lineage(pub Vec<Epoch>);

/// The part of one history that another history lacks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MissingPart {
    /// Time of the last entry that both have, or `None` if they remember no common epoch.
    pub since: Option<Timestamp>,
    /// Time of the last missing entry, or the latest time at which it can have been written.
    pub until: Timestamp,
}

/// The record of changes that the cluster once had, and has lost.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LostHistory {
    /// When the changes were made.
    pub part: MissingPart,
    /// Who remembers them.
    pub witness: Witness,
    /// Whether an operator has taken note of the loss.
    pub is_dismissed: bool,
}

/// A program that remembers a state of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Witness {
    /// The node with this name.
    Node(String),
    /// The worker with this name.
    Worker(String),
}

impl LostHistory {
    /// The subject of the alarm about lost history.
    pub const ALARM: &str = "lost";

    /// Reads the record, if the cluster has ever lost a part of its history.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read(view: &impl View) -> Result<Option<Self>, StorageFault> {
        read_record(view, &Key::LostHistory)
    }
}

impl Lineage {
    /// Reads the lineage of a state.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read(view: &impl View) -> Result<Self, StorageFault> {
        let current = SchedulerMetadata::read(view)?.epoch;
        Self::read_with_current(view, current)
    }

    /// Reads the ended epochs of a state, and adds `current` to them.
    pub(crate) fn read_with_current(
        view: &impl View,
        current: Epoch,
    ) -> Result<Self, StorageFault> {
        let mut lineage: Self = read_record(view, &Key::EndedEpochs)?.unwrap_or_default();
        lineage.0.push(current);
        Ok(lineage)
    }

    /// Returns the newest epoch.
    pub fn current(&self) -> Epoch {
        self.0.last().copied().unwrap_or_default()
    }

    /// Returns this lineage's version of an epoch, which may be longer or shorter.
    pub fn find(&self, epoch: &Epoch) -> Option<&Epoch> {
        self.0.iter().find(|own| own.number == epoch.number && own.id == epoch.id)
    }

    /// Returns the part of `other` that this lineage lacks. That alone is normal for a state that
    /// is behind. For the leader's state it is a loss.
    pub fn lacks(&self, other: &Self) -> Option<MissingPart> {
        let newest = other.0.last()?;
        let until = newest.last_at;

        let newest_common = other.0.iter().rev().find_map(|epoch| Some((self.find(epoch)?, epoch)));
        let Some((own, theirs)) = newest_common else {
            let is_too_old_to_compare =
                self.0.first().is_some_and(|own| newest.number < own.number);
            return if is_too_old_to_compare {
                None
            } else {
                Some(MissingPart { since: None, until })
            };
        };

        if theirs == newest && theirs.last_index <= own.last_index {
            return None;
        }
        let shorter = if own.last_index < theirs.last_index { own } else { theirs };
        Some(MissingPart { since: Some(shorter.last_at), until })
    }

    /// Extends a lost part over the whole time in which this history has no entries. A witness may
    /// have missed the end of the lost history, and may not know where it began.
    pub(crate) fn extend_over_gap(&self, part: MissingPart) -> MissingPart {
        let mut last_before = None;
        for epoch in &self.0 {
            if epoch.last_at <= part.until {
                last_before = Some(epoch.last_at);
                continue;
            }

            return match epoch.first_at {
                Some(resumed_at) if resumed_at > part.until => MissingPart {
                    since: part.since.or(last_before),
                    until: resumed_at.plus_millis(-1),
                },
                _ => part,
            };
        }
        part
    }

    /// Whether each of the two has entries that the other lacks.
    pub fn has_forked_from(&self, other: &Self) -> bool {
        self.lacks(other).is_some() && other.lacks(self).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a lineage from the number, id and last index of each epoch. An entry's time is its
    /// index.
    fn lineage(epochs: &[(u64, u64, u64)]) -> Lineage {
        let to_epoch = |&(number, id, last_index): &(u64, u64, u64)| {
            let last_at = Timestamp::from_millis(last_index.cast_signed());
            Epoch { number, id, first_at: None, last_index, last_at }
        };
        Lineage(epochs.iter().map(to_epoch).collect())
    }

    #[test]
    fn histories_fork_only_if_each_has_what_the_other_lacks() {
        let own = lineage(&[(5, 55, 100), (6, 66, 200)]);
        for (case, other, lacking_ms, has_forked) in [
            ("equal", lineage(&[(5, 55, 100), (6, 66, 200)]), None, false),
            ("behind", lineage(&[(5, 55, 90)]), None, false),
            ("far behind", lineage(&[(4, 44, 10)]), None, false),
            ("empty", lineage(&[]), None, false),
            ("ahead", lineage(&[(6, 66, 250)]), Some((Some(200), 250)), false),
            (
                "in a later epoch",
                lineage(&[(6, 66, 200), (7, 77, 300)]),
                Some((Some(200), 300)),
                false,
            ),
            ("far ahead", lineage(&[(40, 1, 900)]), Some((None, 900)), false),
            ("more of an ended epoch", lineage(&[(5, 55, 150)]), Some((Some(100), 150)), true),
            ("another leader", lineage(&[(5, 55, 90), (6, 1, 95)]), Some((Some(90), 95)), true),
            ("nothing in common", lineage(&[(6, 1, 95)]), Some((None, 95)), true),
        ] {
            let lacking = own
                .lacks(&other)
                .map(|part| (part.since.map(Timestamp::as_millis), part.until.as_millis()));
            assert_eq!(lacking, lacking_ms, "{case}");
            assert_eq!(own.has_forked_from(&other), has_forked, "{case}");
            assert_eq!(other.has_forked_from(&own), has_forked, "{case}");
        }
    }
}
