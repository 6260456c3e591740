//! The lanes of a job's backlog, and the turns that they take.
//!
//! Each [group key](super::group_keys) has lanes of its own, and so have the calls without a key.
//! The lanes whose calls compete for the same workers, because they have the same priority and
//! queue, form a *rotation*.
//!
//! A call gets a *turn* when it is admitted, and the calls of a rotation start in the order of
//! their turns. A turn is a point in virtual time, as in self-clocked fair queueing (Golestani,
//! 1994). The rotation's time is the turn of the call that has started last. The turns of one lane
//! are a round apart, divided by the weight of its key. A lane that was idle joins before the next
//! round, so its call waits for at most one call of each other key of the same weight.
//!
//! A key at its limit admits no call, so it takes no part in the rotation and costs nothing.

use serde::{Deserialize, Serialize};

use crate::error::StorageFault;
use crate::ids::TaskId;
use crate::limits::ADMITTED_CALLS_MAX;
use crate::tables::{Key, Table, View, keys};
use crate::time::Timestamp;

/// Length of a round in virtual time. All weights up to 16 divide it.
const ROUND: u64 = 720_720;

/// The categories in which a lane counts its calls. Their order is part of the disk format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LaneColumn {
    /// The call waits for its due time, and has had no attempt.
    Scheduled,
    /// The call has had its turn, and waits for its next try, for a step or for room.
    Interrupted,
    /// The call waits for an earlier call with the same unique key.
    Successor,
    /// The call waits for admission.
    Backlog,
    /// The call is admitted, and has no worker yet.
    Admitted,
    /// The call is assigned to a worker.
    Running,
    /// The call has failed, and needs attention.
    Failed,
}

/// Numbers of calls, by [`LaneColumn`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LaneCounts([u64; 7]);

impl std::ops::Index<LaneColumn> for LaneCounts {
    type Output = u64;

    fn index(&self, column: LaneColumn) -> &u64 {
        &self.0[column as usize]
    }
}

impl std::ops::IndexMut<LaneColumn> for LaneCounts {
    fn index_mut(&mut self, column: LaneColumn) -> &mut u64 {
        &mut self.0[column as usize]
    }
}

impl std::ops::AddAssign for LaneCounts {
    fn add_assign(&mut self, other: Self) {
        for (count, more) in self.0.iter_mut().zip(other.0) {
            *count += more;
        }
    }
}

impl LaneCounts {
    /// Returns the number of calls that wait for a time or a step.
    pub fn scheduled(&self) -> u64 {
        self[LaneColumn::Scheduled] + self[LaneColumn::Interrupted]
    }

    /// Returns the number of calls that are due, and have no worker yet.
    pub fn waiting(&self) -> u64 {
        self[LaneColumn::Successor] + self[LaneColumn::Backlog] + self[LaneColumn::Admitted]
    }
}

/// Calls of one group key that can start under the same conditions. The record is stored only while
/// it counts a call.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Lane {
    /// The priority that its calls have in place of the job's.
    pub priority: Option<i8>,
    /// The queue that its calls have in place of the job's.
    pub queue: Option<String>,
    /// Numbers of its calls.
    pub counts: LaneCounts,
    /// Due time and run number before which the lane has no call in the backlog. Reads begin here,
    /// so that they need not step over the deleted entries of all earlier calls.
    pub front: (Timestamp, u64),
    /// The highest turn of a call that it has admitted.
    pub last_turn: u64,
    /// Turn of the last call that came back and passed the lane's other admitted calls.
    pub last_passing_turn: Option<u64>,
    /// The rotation that counts this lane. It is set while the lane has admitted calls.
    pub rotation: Option<RotationId>,
}

/// Identifies a lane.
#[derive(Clone, Copy, Debug)]
pub struct LaneId<'a> {
    /// The job.
    pub task: TaskId,
    /// The group key, or the empty text for calls without one.
    pub group_key: &'a str,
    /// See [`super::CallDetails::lane`].
    pub lane: u64,
}

impl<'a> LaneId<'a> {
    /// Returns the key of the lane's record.
    pub fn key(self) -> Key<'a> {
        Key::Lane(self.task, self.group_key, self.lane)
    }
}

impl Lane {
    /// Returns the due times and run numbers of the first `limit` calls in the lane's backlog.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn scan_backlog(
        &self,
        view: &impl View,
        LaneId { task, group_key, lane }: LaneId<'_>,
        limit: usize,
    ) -> Result<Vec<(Timestamp, u64)>, StorageFault> {
        let limit = limit.min(self.counts[LaneColumn::Backlog] as usize);
        if limit == 0 {
            return Ok(Vec::new());
        }

        let (front_due, front_number) = self.front;
        let from = Key::Backlog(task, group_key, lane, front_due, front_number).encode();

        // With many keys, most lanes admit single calls. A lookup costs less than a scan.
        if limit == 1 && view.get(Table::Backlog, &from)?.is_some() {
            return Ok(vec![self.front]);
        }
        let (_, to) = keys::Backlog::with(task).with(group_key).with(lane).all();

        let mut calls = Vec::with_capacity(limit);
        for (key, _) in view.scan(Table::Backlog, &from, &to, limit)? {
            let (.., due, number) = keys::Backlog::parts(&key)?;
            calls.push((due, number));
        }
        Ok(calls)
    }
}

/// The priority and the queue that the admitted calls of a rotation have.
pub type RotationId = (i8, String);

/// Lanes that take turns. The record is stored only while one of them has admitted calls.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Rotation {
    /// The highest turn of a call that has started.
    pub turn: u64,
    /// Number of the lanes that have admitted calls.
    pub lanes: u64,
}

impl Rotation {
    /// Returns how many admitted calls a lane of the rotation may have. The lanes share
    /// [`ADMITTED_CALLS_MAX`] places, but each has at least those for one round.
    pub(crate) fn places(self, weight: u32) -> u64 {
        let share = ADMITTED_CALLS_MAX.div_ceil(self.lanes.max(1));
        (share * u64::from(weight)).min(ADMITTED_CALLS_MAX)
    }

    /// Returns the turn of a lane's next call. `last_turn` is that of the lane's newest admitted
    /// call, or `None` if it has none.
    pub(crate) fn next_turn(self, last_turn: Option<u64>, weight: u32) -> u64 {
        let stride = ROUND / u64::from(weight);
        let before_next_round = self.turn.saturating_add(stride - 1);

        match last_turn {
            Some(turn) => turn.saturating_add(stride).max(before_next_round),
            None => before_next_round,
        }
    }

    /// Returns the turn of a call that passes the other admitted calls of its lane. Such calls are
    /// a round apart too, so that a lane that joins later does not wait for all of them.
    pub(crate) fn passing_turn(self, last_passing_turn: Option<u64>, weight: u32) -> u64 {
        let stride = ROUND / u64::from(weight);
        last_passing_turn.map_or(self.turn, |turn| turn.saturating_add(stride).max(self.turn))
    }
}
