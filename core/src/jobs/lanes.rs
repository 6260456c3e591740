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
//!
//! A rotation has [`SEATS`] for lanes with admitted calls. When all are taken, further lanes get
//! their next turn all the same, but wait in a *line* until a seat is free. So a job with a million
//! keys has as few admitted calls as any other: a pause takes back few, and the records of an
//! admitted call change so soon again that the disk never sees them.

use serde::{Deserialize, Serialize};

use crate::error::StorageFault;
use crate::ids::{RotationId, TaskId};
use crate::limits::ADMITTED_CALLS_MAX;
use crate::tables::{Key, LinePosition, Table, View, keys};
use crate::time::Timestamp;

/// Length of a round in virtual time. All weights up to 16 divide it.
const ROUND: u64 = 720_720;

/// Number of the lanes of a rotation that may have admitted calls. The first lanes got several
/// places each, and keep their seats for as many rounds. They are fewer than
/// [`ADMITTED_CALLS_MAX`], so that as many seats again are left for the line.
pub const SEATS: u64 = 2 * ADMITTED_CALLS_MAX;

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
    /// Whether `front` is known to be a call in the backlog. With many keys, most lanes admit
    /// single calls, which then needs no read.
    pub has_call_at_front: bool,
    /// The highest turn of a call that it has admitted.
    pub last_turn: u64,
    /// Turn of the last call that came back and passed the lane's other admitted calls.
    pub last_passing_turn: Option<u64>,
    /// Its part in a rotation.
    pub standing: Standing,
}

/// The part that a lane takes in a rotation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Standing {
    /// It has no admitted call, and may admit none.
    #[default]
    Idle,
    /// It may admit a call, and waits for a seat.
    InLine(RotationId, LinePosition),
    /// It has admitted calls.
    Seated(RotationId),
    /// It has admitted a call that only some releases of its job may run. It takes no seat, because
    /// lanes that wait for a few workers could otherwise take them all.
    Aside(RotationId),
}

impl Standing {
    /// Returns the rotation that counts the lane.
    pub fn rotation(self) -> Option<RotationId> {
        match self {
            Self::Idle => None,
            Self::InLine(id, _) | Self::Seated(id) | Self::Aside(id) => Some(id),
        }
    }

    /// Whether the lane waits for a seat.
    pub fn is_in_line(self) -> bool {
        matches!(self, Self::InLine(..))
    }

    /// Returns the turn with which the lane waits in the line of a rotation.
    pub(crate) fn turn_in_line(self, rotation: RotationId) -> Option<u64> {
        match self {
            Self::InLine(id, position) if id == rotation => Some(position.turn),
            _ => None,
        }
    }

    /// Whether the lane has admitted calls.
    pub fn has_admitted(self) -> bool {
        matches!(self, Self::Seated(_) | Self::Aside(_))
    }

    /// Whether the lane has admitted calls that take their turns in this rotation.
    pub(crate) fn has_admitted_in(self, rotation: RotationId) -> bool {
        self.has_admitted() && self.rotation() == Some(rotation)
    }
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

    /// Returns the lane's index entry in a line, if it waits in one.
    pub(crate) fn line_key(self, standing: Standing) -> Option<Key<'a>> {
        let Standing::InLine(rotation, position) = standing else { return None };
        Some(Key::LaneInLine(self.task, rotation, position, self.group_key, self.lane))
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
        if limit == 1 && self.has_call_at_front {
            return Ok(vec![self.front]);
        }

        let (front_due, front_number) = self.front;
        let from = Key::Backlog(task, group_key, lane, front_due, front_number).encode();
        let (_, to) = keys::Backlog::with(task).with(group_key).with(lane).all();

        let mut calls = Vec::with_capacity(limit);
        for (key, _) in view.scan(Table::Backlog, &from, &to, limit)? {
            let (.., due, number) = keys::Backlog::parts(&key)?;
            calls.push((due, number));
        }
        Ok(calls)
    }
}

/// Lanes that take turns. The record is stored only while it counts a lane.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Rotation {
    /// The highest turn of a call that has started, but none beyond the front of the line.
    pub turn: u64,
    /// Number of its lanes, whatever their [`Standing`].
    pub lanes: u64,
    /// Number of its lanes that have a seat.
    pub seated: u64,
    /// Number of its lanes that wait for a seat.
    pub in_line: u64,
    /// The position before which the line has no lane. Reads begin here, so that they need not step
    /// over deleted entries.
    pub line_front: LinePosition,
}

impl Rotation {
    /// Counts a lane.
    pub(crate) fn add_lane(&mut self, standing: Standing) {
        self.lanes += 1;
        self.seated += u64::from(matches!(standing, Standing::Seated(_)));

        if let Standing::InLine(_, position) = standing {
            if self.in_line == 0 || position < self.line_front {
                self.line_front = position;
            }
            self.in_line += 1;
        }
    }

    /// Stops counting a lane.
    pub(crate) fn remove_lane(&mut self, standing: Standing) {
        let had_seat = matches!(standing, Standing::Seated(_));
        self.lanes = self.lanes.saturating_sub(1);
        self.seated = self.seated.saturating_sub(had_seat.into());
        self.in_line = self.in_line.saturating_sub(standing.is_in_line().into());
    }

    /// Notes that a call with this turn has started. Calls of later rounds can start early while
    /// lanes wait in the line. That must not move the time, or a new lane would wait for all rounds
    /// in between.
    pub(crate) fn advance_to(&mut self, turn: u64) {
        let reached = if self.in_line > 0 { turn.min(self.line_front.turn) } else { turn };
        self.turn = self.turn.max(reached);
    }

    /// Returns how many lanes of the line can get a seat now.
    pub(crate) fn seats_for_line(self) -> u64 {
        SEATS.saturating_sub(self.seated).min(self.in_line)
    }

    /// Returns how many admitted calls a lane of the rotation may have. The lanes share
    /// [`ADMITTED_CALLS_MAX`] places, but each has at least those for one round.
    pub(crate) fn places(self, weight: u32) -> u64 {
        let share = ADMITTED_CALLS_MAX.div_ceil(self.lanes.max(1));
        (share * u64::from(weight)).min(ADMITTED_CALLS_MAX)
    }

    /// Returns the turn of a lane's next call. `last_turn` is that of the lane's newest admitted
    /// call, or `None` if it has none.
    pub(crate) fn next_turn(self, last_turn: Option<u64>, weight: u32) -> u64 {
        let before_next_round = turn_after(self.turn, weight) - 1;

        match last_turn {
            Some(turn) => turn_after(turn, weight).max(before_next_round),
            None => before_next_round,
        }
    }

    /// Returns the turn of a call that passes the other admitted calls of its lane. Such calls are
    /// a round apart too, so that a lane that joins later does not wait for all of them.
    pub(crate) fn passing_turn(self, last_passing_turn: Option<u64>, weight: u32) -> u64 {
        last_passing_turn.map_or(self.turn, |turn| turn_after(turn, weight).max(self.turn))
    }
}

/// Returns the turn that follows `turn` in a lane with this weight.
pub(crate) fn turn_after(turn: u64, weight: u32) -> u64 {
    turn.saturating_add(ROUND / u64::from(weight))
}
