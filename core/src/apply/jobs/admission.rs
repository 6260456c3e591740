//! Keeps the counters of [lanes](crate::jobs::lanes), and admits calls from them.
//!
//! Admission is where a [group key](crate::jobs::group_keys) meets its limits. An admitted call
//! counts against them, so it is allowed to start. The other calls of a key at its limit stay in
//! the backlog, until a call of that key changes or a timer of its rate ends.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use crate::apply::ctx::{ApplyContext, CallChange, LanePlace};
use crate::apply::runs::group::{set_rate_timer, state_in_group};
use crate::apply::runs::rate::count_allowed_starts;
use crate::error::StorageFault;
use crate::ids::{RunId, TaskId};
use crate::jobs::CallAdmission;
use crate::jobs::group_keys::{GroupKeyLimits, read_lanes, start_log_name};
use crate::jobs::lanes::LaneColumn::{Admitted, Backlog, Running};
use crate::jobs::lanes::{Lane, LaneCounts, LaneId, Rotation, RotationId};
use crate::limits::ADMITTED_CALLS_MAX;
use crate::run::Run;
use crate::tables::{Key, Table, View, decode_record};
use crate::task::{TaskState, TaskStatus};
use crate::time::Timestamp;

/// Number of adjacent calls from which one scan costs less than a lookup for each.
const SCANNED_CALLS_MIN: usize = 8;

/// A change of a call lets its lane admit this many calls. That bounds the work of one command, and
/// yet lets a lane double its admitted calls when it gets more places.
const ADMISSIONS_PER_CHANGE: u64 = 2;

/// A lane that is being changed.
struct OpenLane {
    id: u64,
    lane: Lane,
    admissions_max: u64,
    is_changed: bool,
}

/// What the limits of a group key still allow, while its lanes admit calls.
struct KeyRoom {
    limits: GroupKeyLimits,
    /// Numbers of the calls in all open lanes of the key.
    counts: LaneCounts,
    /// Number of calls that may be admitted beyond the `admissions_max` of their lanes, because
    /// other lanes of the key have freed capacity.
    shared_admissions: u64,
}

/// Changes lanes of one job. [`Self::finish`] stores their rotations.
pub(super) struct LaneWriter<'a> {
    task: TaskId,
    status: &'a TaskStatus,
    /// The rotations that were read, each as it is stored and as it is now.
    rotations: BTreeMap<RotationId, (Rotation, Rotation)>,
    /// The key with a limit that was filled last. Its counters do not show those admissions yet.
    filled_key: Option<String>,
}

impl<'a> LaneWriter<'a> {
    pub(super) fn new(task: TaskId, status: &'a TaskStatus) -> Self {
        Self { task, status, rotations: BTreeMap::new(), filled_key: None }
    }

    /// Adds changes of calls to the counters of their lanes, and fills the places that are free.
    pub(super) fn settle(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        changes: &[CallChange],
    ) -> Result<(), StorageFault> {
        let mut lanes_by_key = BTreeMap::new();
        for change in changes {
            let from = change.from.as_ref().and_then(|place| place.lane.as_ref());
            let to = change.to.as_ref().and_then(|place| place.lane.as_ref());
            let columns = (from.map(|place| place.column), to.map(|place| place.column));
            let is_admission = columns == (Some(Backlog), Some(Admitted));
            let admissions = if is_admission { 0 } else { ADMISSIONS_PER_CHANGE };

            if let Some(place) = from {
                let open = self.open_lane(ctx, &mut lanes_by_key, place)?;
                open.lane.counts[place.column] = open.lane.counts[place.column].saturating_sub(1);
                open.admissions_max += admissions;

                if columns == (Some(Admitted), Some(Running))
                    && let Some(id) = &open.lane.rotation
                {
                    let rotation = self.rotation(ctx, id)?;
                    rotation.turn = rotation.turn.max(place.turn);
                }
            }

            if let Some(place) = to {
                let open = self.open_lane(ctx, &mut lanes_by_key, place)?;
                add_call(&mut open.lane, place, change.run.number);
                if place.column == Backlog {
                    open.admissions_max += admissions;
                }
            }
        }

        for (group_key, lanes) in lanes_by_key {
            self.admit_and_store(ctx, group_key, lanes)?;
        }
        Ok(())
    }

    /// Admits as many calls of a lane as it has places for, and returns their number. The lanes
    /// must come in the order of their keys.
    pub(super) fn fill(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        id: LaneId<'_>,
    ) -> Result<u64, StorageFault> {
        let Some(lane) = ctx.get::<Lane>(&id.key())? else { return Ok(0) };
        if lane.counts[Backlog] == 0 || self.filled_key.as_deref() == Some(id.group_key) {
            return Ok(0);
        }

        // All lanes of a key with a limit are filled together, and must not be filled again.
        if GroupKeyLimits::read(&ctx.staged, self.task, self.status, id.group_key)?.has_limit() {
            self.filled_key = Some(id.group_key.to_owned());
        }

        let admissions_max = ADMITTED_CALLS_MAX;
        let open = OpenLane { id: id.lane, lane, admissions_max, is_changed: false };
        self.admit_and_store(ctx, id.group_key, vec![open])
    }

    pub(super) fn finish(self, ctx: &mut ApplyContext<'_>) {
        for ((priority, queue), (stored, rotation)) in &self.rotations {
            let key = Key::Rotation(self.task, *priority, queue);
            if rotation.lanes == 0 && stored.lanes > 0 {
                ctx.delete(&key);
            } else if rotation.lanes > 0 && rotation != stored {
                ctx.put(&key, rotation);
            }
        }
    }

    /// Returns the lane of a call. Reads or creates it, unless `lanes_by_key` has it.
    fn open_lane<'l, 'p>(
        &self,
        ctx: &ApplyContext<'_>,
        lanes_by_key: &'l mut BTreeMap<&'p str, Vec<OpenLane>>,
        place: &'p LanePlace,
    ) -> Result<&'l mut OpenLane, StorageFault> {
        let lanes = lanes_by_key.entry(&place.group_key).or_default();
        let position = lanes.partition_point(|open| open.id < place.id);

        if lanes.get(position).is_none_or(|open| open.id != place.id) {
            let stored = ctx.get(&Key::Lane(self.task, &place.group_key, place.id))?;
            let lane = stored.unwrap_or_else(|| Lane {
                priority: place.priority,
                queue: place.queue.clone(),
                ..Lane::default()
            });
            let open = OpenLane { id: place.id, lane, admissions_max: 0, is_changed: true };
            lanes.insert(position, open);
        }
        Ok(&mut lanes[position])
    }

    fn rotation(
        &mut self,
        ctx: &ApplyContext<'_>,
        id: &RotationId,
    ) -> Result<&mut Rotation, StorageFault> {
        let (_, rotation) = match self.rotations.entry(id.clone()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let (priority, queue) = id;
                let stored = ctx.get(&Key::Rotation(self.task, *priority, queue))?;
                entry.insert((stored.unwrap_or_default(), stored.unwrap_or_default()))
            }
        };
        Ok(rotation)
    }

    /// Returns the rotation in which the calls take turns that a lane admits now.
    fn rotation_of(&self, lane: &Lane) -> RotationId {
        let priority = lane.priority.unwrap_or(self.status.policy.run.priority);
        let queue = lane.queue.as_ref().or(self.status.queue.as_ref());
        (priority, queue.cloned().unwrap_or_default())
    }

    /// Moves a lane into another rotation, or out of its own.
    fn set_rotation(
        &mut self,
        ctx: &ApplyContext<'_>,
        lane: &mut Lane,
        new: Option<RotationId>,
    ) -> Result<(), StorageFault> {
        if let Some(id) = &lane.rotation {
            let rotation = self.rotation(ctx, id)?;
            rotation.lanes = rotation.lanes.saturating_sub(1);
        }
        if let Some(id) = &new {
            self.rotation(ctx, id)?.lanes += 1;
        }
        lane.rotation = new;
        Ok(())
    }

    /// Admits calls from lanes of one group key, and stores the lanes. Returns how many calls it
    /// has admitted.
    fn admit_and_store(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        group_key: &str,
        mut lanes: Vec<OpenLane>,
    ) -> Result<u64, StorageFault> {
        for open in lanes.iter_mut().filter(|open| open.lane.counts[Admitted] == 0) {
            self.set_rotation(ctx, &mut open.lane, None)?;
        }

        let mut admitted = 0;
        if lanes.iter().any(|open| open.admissions_max > 0) {
            admitted = self.admit_calls_of_key(ctx, group_key, &mut lanes)?;
        }

        for OpenLane { id, lane, .. } in lanes.iter().filter(|open| open.is_changed) {
            let key = Key::Lane(self.task, group_key, *id);
            if lane.counts == LaneCounts::default() {
                ctx.delete(&key);
            } else {
                ctx.put(&key, lane);
            }
        }
        Ok(admitted)
    }

    /// Admits calls of a key, as far as its limits allow. If the key has a limit, this adds its
    /// other lanes to `lanes`, because they share that limit.
    fn admit_calls_of_key(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        group_key: &str,
        lanes: &mut Vec<OpenLane>,
    ) -> Result<u64, StorageFault> {
        let limits = GroupKeyLimits::read(&ctx.staged, self.task, self.status, group_key)?;
        let mut room = KeyRoom { limits, counts: LaneCounts::default(), shared_admissions: 0 };

        if limits.has_limit() {
            room.shared_admissions = lanes.iter().map(|open| open.admissions_max).sum();
            for (id, lane) in read_lanes(&ctx.staged, self.task, group_key)? {
                if !lanes.iter().any(|open| open.id == id) {
                    lanes.push(OpenLane { id, lane, admissions_max: 0, is_changed: false });
                }
            }
            self.sort_by_precedence(ctx, group_key, lanes, limits.is_ordered)?;
        }
        for open in lanes.iter() {
            room.counts += open.lane.counts;
        }

        let mut admitted = 0;
        for open in lanes.iter_mut().filter(|open| open.lane.counts[Backlog] > 0) {
            let count = self.admit_calls_of_lane(ctx, group_key, open, &room)?;
            room.counts[Admitted] += count;
            room.shared_admissions = room.shared_admissions.saturating_sub(count);
            admitted += count;

            // No later call may pass the first one, even if that cannot be admitted now.
            if limits.is_ordered {
                break;
            }
        }
        Ok(admitted)
    }

    /// Sorts the lanes of a key by priority, and then by their first calls. In strict order, only
    /// the first calls count.
    fn sort_by_precedence(
        &self,
        ctx: &ApplyContext<'_>,
        group_key: &str,
        lanes: &mut [OpenLane],
        is_ordered: bool,
    ) -> Result<(), StorageFault> {
        if lanes.iter().filter(|open| open.lane.counts[Backlog] > 0).count() < 2 {
            return Ok(());
        }

        for OpenLane { id, lane, .. } in lanes.iter_mut() {
            let id = LaneId { task: self.task, group_key, lane: *id };
            if let Some(first) = lane.scan_backlog(&ctx.staged, id, 1)?.pop() {
                lane.front = first;
            }
        }

        lanes.sort_by_key(|OpenLane { lane, .. }| {
            let priority = lane.priority.unwrap_or(self.status.policy.run.priority);
            (Reverse(if is_ordered { 0 } else { priority }), lane.front)
        });
        Ok(())
    }

    /// Admits calls from the front of a lane, and returns their number.
    fn admit_calls_of_lane(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        group_key: &str,
        open: &mut OpenLane,
        room: &KeyRoom,
    ) -> Result<u64, StorageFault> {
        let mut count = self.count_admissible(ctx, open, room)?;
        let mut rate_timer = None;
        if let Some(rate) = room.limits.rate {
            let name = start_log_name(self.task, group_key);
            let log = Key::StartLog(&self.status.namespace, &name);
            let reserved = room.counts[Admitted];
            (count, rate_timer) = count_allowed_starts(ctx, &log, rate, reserved, count)?;
        }

        // The call after the admitted ones gets the timer. While a sweep cancels calls, read that
        // entry too, so that the front moves past the cancelled calls.
        let reads_next = rate_timer.is_some() || self.status.is_cancelling_calls();
        let limit = count as usize + usize::from(reads_next);
        let id = LaneId { task: self.task, group_key, lane: open.id };

        let mut numbers = Vec::with_capacity(limit);
        for (due, number) in open.lane.scan_backlog(&ctx.staged, id, limit)? {
            open.lane.front = (due, number);
            open.is_changed = true;
            if self.status.cancels_backlog_up_to(group_key, number) {
                break;
            }

            if numbers.len() < count as usize {
                numbers.push(number);
            } else if rate_timer.is_some() {
                let call = ctx.listed_run(RunId::new(self.task, number))?;
                set_rate_timer(ctx, &call, rate_timer)?;
            }
        }

        // The calls can be read in advance, because admitting one changes no other call in the
        // backlog.
        for call in read_calls(ctx, self.task, &numbers)? {
            self.admit(ctx, &mut open.lane, &call, &room.limits)?;
        }
        Ok(numbers.len() as u64)
    }

    /// Returns how many calls a lane may admit, apart from the rate of its key.
    fn count_admissible(
        &mut self,
        ctx: &ApplyContext<'_>,
        open: &OpenLane,
        room: &KeyRoom,
    ) -> Result<u64, StorageFault> {
        let OpenLane { lane, .. } = open;
        let is_dequeued = self.status.state == TaskState::Terminated;
        if is_dequeued || self.status.pause.is_some() || room.limits.is_paused {
            return Ok(0);
        }

        let id = self.rotation_of(lane);
        let mut rotation = *self.rotation(ctx, &id)?;
        if lane.rotation != Some(id) {
            rotation.lanes += 1;
        }
        let free_places = rotation.places(room.limits.weight).saturating_sub(lane.counts[Admitted]);

        // A lane without admitted calls may see no further change, so it always gets one.
        let admissions_max = open.admissions_max.max(room.shared_admissions).max(1);
        let free_capacity = room.limits.free_capacity(&room.counts);
        Ok(lane.counts[Backlog].min(free_places).min(free_capacity).min(admissions_max))
    }

    /// Gives a call its turn and the current policies of its job.
    fn admit(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        lane: &mut Lane,
        old: &Run,
        limits: &GroupKeyLimits,
    ) -> Result<(), StorageFault> {
        let turn = self.take_turn(ctx, lane, old, limits.weight)?;

        let mut new = old.clone();
        if let Some(call) = &mut new.call {
            let has_concurrency_limit = limits.concurrency.is_some();
            call.admission = CallAdmission { turn, has_concurrency_limit, rate: limits.rate };
        }
        new.adopt_policy(self.status);
        new.rate_timer = None;
        new.state = state_in_group(ctx, &new)?;
        ctx.update_run(old, &new)
    }

    /// Returns the turn of a call that a lane admits.
    fn take_turn(
        &mut self,
        ctx: &ApplyContext<'_>,
        lane: &mut Lane,
        call: &Run,
        weight: u32,
    ) -> Result<u64, StorageFault> {
        let id = self.rotation_of(lane);
        let is_member = lane.rotation.as_ref() == Some(&id);
        if !is_member {
            self.set_rotation(ctx, lane, Some(id.clone()))?;
        }

        let rotation = *self.rotation(ctx, &id)?;
        let next_turn = rotation.next_turn(is_member.then_some(lane.last_turn), weight);

        if !is_member {
            lane.last_turn = next_turn;
            lane.last_passing_turn = None;
        }

        // A call that has started before is older than the other admitted calls of its lane. It
        // passes them, unless that would cost another lane its turn.
        let own_turn = if call.attempts_count > 0 && rotation.lanes == 1 {
            let turn = rotation.passing_turn(lane.last_passing_turn, weight).min(next_turn);
            lane.last_passing_turn = Some(turn);
            Some(turn)
        } else {
            call.kept_turn()
        };

        let turn = own_turn.map_or(next_turn, |turn| turn.min(next_turn));
        lane.last_turn = lane.last_turn.max(turn);
        Ok(turn)
    }
}

/// Counts a call in its lane.
fn add_call(lane: &mut Lane, place: &LanePlace, number: u64) {
    let position: (Timestamp, u64) = (place.due, number);
    if place.column == Backlog && (lane.counts[Backlog] == 0 || position < lane.front) {
        lane.front = position;
    }
    lane.counts[place.column] += 1;
}

/// Reads calls that an index lists, in the order of `numbers`.
fn read_calls(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    numbers: &[u64],
) -> Result<Vec<Run>, StorageFault> {
    let mut calls = Vec::with_capacity(numbers.len());
    for adjacent in numbers.chunk_by(|number, next| number + 1 == *next) {
        let first = adjacent[0];
        let count = adjacent.len();

        if count >= SCANNED_CALLS_MIN {
            let from = Key::Run(RunId::new(task, first)).encode();
            let to = Key::Run(RunId::new(task, first + count as u64)).encode();
            let records = ctx.staged.scan(Table::Runs, &from, &to, count)?;
            // If a record is missing, the lookups below name it.
            if records.len() == count {
                for (key, value) in records {
                    calls.push(decode_record(Table::Runs, &key, &value)?);
                }
                continue;
            }
        }

        for number in adjacent {
            calls.push(ctx.listed_run(RunId::new(task, *number))?);
        }
    }
    Ok(calls)
}
