//! Keeps the counters of [lanes](crate::jobs::lanes), and admits calls from them.
//!
//! Admission is where a [group key](crate::jobs::group_keys) meets its limits. An admitted call
//! counts against them, so it is allowed to start. The other calls of a key at its limit stay in
//! the backlog, until a call of that key changes or a timer of its rate ends.
//!
//! A lane that waits for a seat counts against the limits of its key like one admitted call. Each
//! change of its key decides again whether it may stay in the line.

use std::cmp::Reverse;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use crate::apply::ctx::{ApplyContext, CallChange, LanePlace};
use crate::apply::index::move_key;
use crate::apply::runs::group::{set_rate_timer, state_in_group};
use crate::apply::runs::rate::count_allowed_starts;
use crate::error::StorageFault;
use crate::ids::{RotationId, RunId, TaskId};
use crate::jobs::CallAdmission;
use crate::jobs::group_keys::{GroupKeyLimits, read_lanes, start_log_name};
use crate::jobs::lanes::LaneColumn::{Admitted, Backlog, Running};
use crate::jobs::lanes::{Lane, LaneCounts, LaneId, Rotation, SEATS, Standing, turn_after};
use crate::limits::{ADMITTED_CALLS_MAX, ITEMS_PER_COMMAND_MAX};
use crate::run::Run;
use crate::tables::{Key, LinePosition, Table, View, decode_record, keys};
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
    /// Its standing before the change.
    old_standing: Standing,
    admissions_max: u64,
    /// The rotation in which it gets a seat now, whatever other lanes wait there.
    offered_seat: Option<RotationId>,
    is_changed: bool,
}

impl OpenLane {
    fn new(id: u64, lane: Lane) -> Self {
        let old_standing = lane.standing;
        Self { id, lane, old_standing, admissions_max: 0, offered_seat: None, is_changed: false }
    }

    /// Returns the turn of a call that the lane admits. `is_member` says whether the lane has
    /// other admitted calls in the rotation.
    fn take_turn(
        &mut self,
        (id, rotation): (RotationId, Rotation),
        is_member: bool,
        call: &Run,
        weight: u32,
    ) -> u64 {
        let lane = &mut self.lane;
        let next_turn = match self.old_standing.turn_in_line(id) {
            // The time that a lane has waited in the line costs it no turn.
            Some(_) if is_member => turn_after(lane.last_turn, weight),
            Some(turn) => turn,
            None => rotation.next_turn(is_member.then_some(lane.last_turn), weight),
        };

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
        turn
    }
}

/// What the limits of a group key still allow, while its lanes admit calls.
struct KeyRoom {
    limits: GroupKeyLimits,
    /// Numbers of the calls in all open lanes of the key.
    counts: LaneCounts,
    /// Number of calls that may be admitted beyond the `admissions_max` of their lanes, because
    /// other lanes of the key have freed capacity.
    shared_admissions: u64,
    /// Whether strict order forbids all further admissions.
    is_closed: bool,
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
                remove_call(&mut open.lane, place, change.run.number);
                open.admissions_max += admissions;

                if columns == (Some(Admitted), Some(Running))
                    && let Some(id) = open.lane.standing.rotation()
                {
                    self.rotation(ctx, id)?.advance_to(place.turn);
                }

                // A call that is replaced keeps its turn, so its lane must keep its seat.
                let keeps_turn = to.is_some_and(|to| to.turn == place.turn);
                if columns == (Some(Admitted), Some(Backlog)) && keeps_turn {
                    open.offered_seat = open.lane.standing.rotation();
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

        let open = OpenLane { admissions_max: ADMITTED_CALLS_MAX, ..OpenLane::new(id.lane, lane) };
        self.admit_and_store(ctx, id.group_key, vec![open])
    }

    /// Gives the free seats of rotations to the first lanes in their lines, which then admit calls.
    pub(super) fn seat_lanes(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        rotations: BTreeSet<RotationId>,
    ) -> Result<(), StorageFault> {
        if !self.may_admit() {
            return Ok(());
        }

        // The rotations share the work that one of them may cause. Their other seats are filled
        // when their calls start.
        let lanes_max = SEATS.div_ceil(rotations.len().max(1) as u64);

        let mut lanes_by_key: BTreeMap<String, Vec<OpenLane>> = BTreeMap::new();
        for rotation in rotations {
            for (group_key, id) in self.read_line(ctx, rotation, lanes_max)? {
                let Some(lane) = ctx.get(&Key::Lane(self.task, &group_key, id))? else {
                    let message =
                        format!("a line of job {} has a lane without a record", self.task);
                    return Err(StorageFault::Inconsistent(message));
                };

                let open = OpenLane { offered_seat: Some(rotation), ..OpenLane::new(id, lane) };
                lanes_by_key.entry(group_key).or_default().push(open);
            }
        }

        // Each lane admits its calls for a whole round, as long as that is little work.
        let mut spare_admissions = ITEMS_PER_COMMAND_MAX as u64;
        for (group_key, mut lanes) in lanes_by_key {
            for open in &mut lanes {
                open.admissions_max = 1 + spare_admissions;
            }
            let admitted = self.admit_and_store(ctx, &group_key, lanes)?;
            spare_admissions = spare_admissions.saturating_sub(admitted.saturating_sub(1));
        }
        Ok(())
    }

    /// Returns group key and id of the first lanes in a line, as many as there are free seats.
    fn read_line(
        &mut self,
        ctx: &ApplyContext<'_>,
        id: RotationId,
        lanes_max: u64,
    ) -> Result<Vec<(String, u64)>, StorageFault> {
        let line = keys::LaneInLine::with(self.task).with(id);
        let rotation = self.rotation(ctx, id)?;
        let (from, to) = line.starting_at(rotation.line_front);
        let limit = rotation.seats_for_line().min(lanes_max) as usize;

        let mut lanes = Vec::with_capacity(limit);
        for (key, _) in ctx.staged.scan(Table::Backlog, &from, &to, limit)? {
            let (.., position, group_key, lane) = keys::LaneInLine::parts(&key)?;
            rotation.line_front = position;
            lanes.push((group_key.to_owned(), lane));
        }
        Ok(lanes)
    }

    pub(super) fn finish(self, ctx: &mut ApplyContext<'_>) {
        for (id, (stored, rotation)) in &self.rotations {
            if rotation.seats_for_line() > 0 && self.may_admit() {
                ctx.rotations_to_seat.entry(self.task).or_default().insert(*id);
            }

            let key = Key::Rotation(self.task, *id);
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
            lanes.insert(position, OpenLane { is_changed: true, ..OpenLane::new(place.id, lane) });
        }
        Ok(&mut lanes[position])
    }

    fn rotation(
        &mut self,
        ctx: &ApplyContext<'_>,
        id: RotationId,
    ) -> Result<&mut Rotation, StorageFault> {
        let (_, rotation) = match self.rotations.entry(id) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let stored = ctx.get(&Key::Rotation(self.task, id))?;
                entry.insert((stored.unwrap_or_default(), stored.unwrap_or_default()))
            }
        };
        Ok(rotation)
    }

    /// Returns the rotation in which the calls take turns that a lane admits now.
    fn rotation_of(&self, lane: &Lane) -> RotationId {
        let priority = lane.priority.unwrap_or(self.status.policy.run.priority);
        let queue = lane.queue.as_deref().or(self.status.queue.as_deref());
        RotationId::new(priority, queue.unwrap_or_default())
    }

    /// Whether the job admits calls at all.
    fn may_admit(&self) -> bool {
        self.status.pause.is_none() && self.status.state != TaskState::Terminated
    }

    /// Changes the standing of a lane, with its entry in a line and the counters of its rotation.
    fn set_standing(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        group_key: &str,
        open: &mut OpenLane,
        new: Standing,
    ) -> Result<(), StorageFault> {
        let old = std::mem::replace(&mut open.lane.standing, new);
        if old == new {
            return Ok(());
        }
        open.is_changed = true;

        if let Some(id) = old.rotation() {
            self.rotation(ctx, id)?.remove_lane(old);
        }
        if let Some(id) = new.rotation() {
            self.rotation(ctx, id)?.add_lane(new);
        }

        let id = LaneId { task: self.task, group_key, lane: open.id };
        move_key(ctx, &id.line_key(old), &id.line_key(new));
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
        for open in &mut lanes {
            let Lane { counts, standing, .. } = open.lane;
            let column = if standing.is_in_line() { Backlog } else { Admitted };
            if counts[column] == 0 {
                self.set_standing(ctx, group_key, open, Standing::Idle)?;
            }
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
        let counts = LaneCounts::default();
        let mut room = KeyRoom { limits, counts, shared_admissions: 0, is_closed: false };

        if limits.has_limit() {
            room.shared_admissions = lanes.iter().map(|open| open.admissions_max).sum();
            for (id, lane) in read_lanes(&ctx.staged, self.task, group_key)? {
                if !lanes.iter().any(|open| open.id == id) {
                    lanes.push(OpenLane::new(id, lane));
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
            room.counts[Admitted] += count + u64::from(open.lane.standing.is_in_line());
            room.shared_admissions = room.shared_admissions.saturating_sub(count);
            admitted += count;

            // No later call may pass the first one, even if that cannot be admitted now.
            room.is_closed = limits.is_ordered;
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

    /// Admits calls from the front of a lane, and returns their number. A lane that needs a seat
    /// for them joins the line instead.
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

        if count > 0 && self.must_wait(ctx, open)? {
            // A lane that has a seat first uses up its admitted calls.
            if !open.lane.standing.has_admitted() {
                self.join_line(ctx, group_key, open, room.limits.weight)?;
            }
            return Ok(0);
        }

        let id = LaneId { task: self.task, group_key, lane: open.id };
        let numbers = self.choose_calls(ctx, id, open, count, rate_timer)?;

        // The calls can be read in advance, because admitting one changes no other call in the
        // backlog.
        for call in read_calls(ctx, self.task, &numbers)? {
            self.admit(ctx, group_key, open, &call, &room.limits)?;
        }

        if open.lane.standing.is_in_line() {
            self.set_standing(ctx, group_key, open, Standing::Idle)?;
        }
        Ok(numbers.len() as u64)
    }

    /// Whether a lane must let the line of its rotation go first, or finds no free seat.
    fn must_wait(&mut self, ctx: &ApplyContext<'_>, open: &OpenLane) -> Result<bool, StorageFault> {
        let id = self.rotation_of(&open.lane);
        if open.offered_seat == Some(id) {
            return Ok(false);
        }

        let rotation = self.rotation(ctx, id)?;
        let needs_seat = !open.lane.standing.has_admitted_in(id);
        Ok(rotation.in_line > 0 || (needs_seat && rotation.seated >= SEATS))
    }

    /// Puts a lane into the line of its rotation. A lane that is there already moves only forward,
    /// as it does when its key gets a higher weight.
    fn join_line(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        group_key: &str,
        open: &mut OpenLane,
        weight: u32,
    ) -> Result<(), StorageFault> {
        let id = self.rotation_of(&open.lane);
        let mut turn = self.rotation(ctx, id)?.next_turn(None, weight);

        // A lane that comes from a seat has not been idle. It must not miss the next round, even if
        // that has begun in the same log entry.
        if open.old_standing == Standing::Seated(id) {
            turn = turn.min(turn_after(open.lane.last_turn, weight));
        }
        if open.lane.standing.turn_in_line(id).is_some_and(|own| own <= turn) {
            return Ok(());
        }

        let (due, number) = open.lane.front;
        let position = LinePosition { turn, due, number };
        self.set_standing(ctx, group_key, open, Standing::InLine(id, position))
    }

    /// Returns the run numbers of the first `count` calls in a lane's backlog, and moves its front.
    /// The call after them gets the `rate_timer`.
    fn choose_calls(
        &self,
        ctx: &mut ApplyContext<'_>,
        id: LaneId<'_>,
        open: &mut OpenLane,
        count: u64,
        rate_timer: Option<Timestamp>,
    ) -> Result<Vec<u64>, StorageFault> {
        // While a sweep cancels calls, read the next entry too, so that the front moves past the
        // cancelled calls.
        let reads_next = rate_timer.is_some() || self.status.is_cancelling_calls();
        let limit = count as usize + usize::from(reads_next);

        let mut numbers = Vec::with_capacity(limit);
        for (due, number) in open.lane.scan_backlog(&ctx.staged, id, limit)? {
            open.lane.front = (due, number);
            open.lane.has_call_at_front = false;
            open.is_changed = true;
            if self.status.cancels_backlog_up_to(id.group_key, number) {
                break;
            }

            if numbers.len() < count as usize {
                numbers.push(number);
            } else if rate_timer.is_some() {
                let call = ctx.listed_run(RunId::new(self.task, number))?;
                set_rate_timer(ctx, &call, rate_timer)?;
            }
        }
        Ok(numbers)
    }

    /// Returns how many calls a lane may admit, apart from the rate of its key.
    fn count_admissible(
        &mut self,
        ctx: &ApplyContext<'_>,
        open: &OpenLane,
        room: &KeyRoom,
    ) -> Result<u64, StorageFault> {
        let OpenLane { lane, .. } = open;
        if !self.may_admit() || room.limits.is_paused || room.is_closed {
            return Ok(0);
        }

        let id = self.rotation_of(lane);
        let mut rotation = *self.rotation(ctx, id)?;
        if lane.standing.rotation() != Some(id) {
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
        group_key: &str,
        open: &mut OpenLane,
        old: &Run,
        limits: &GroupKeyLimits,
    ) -> Result<(), StorageFault> {
        let mut new = old.clone();
        new.adopt_policy(self.status);

        let id = self.rotation_of(&open.lane);
        let is_member = open.lane.standing.has_admitted_in(id);
        let is_aside = open.lane.standing == Standing::Aside(id) || self.excludes_release(&new);
        let standing = if is_aside { Standing::Aside(id) } else { Standing::Seated(id) };
        self.set_standing(ctx, group_key, open, standing)?;

        let rotation = *self.rotation(ctx, id)?;
        let turn = open.take_turn((id, rotation), is_member, old, limits.weight);
        if let Some(call) = &mut new.call {
            let has_concurrency_limit = limits.concurrency.is_some();
            call.admission = CallAdmission { turn, has_concurrency_limit, rate: limits.rate };
        }

        new.rate_timer = None;
        new.state = state_in_group(ctx, &new)?;
        ctx.update_run(old, &new)
    }

    /// Whether some release of the job must not run an admitted call, because it has refused the
    /// call's arguments, or is older than the code that has written its steps.
    fn excludes_release(&self, call: &Run) -> bool {
        let published = self.status.job.as_ref().map_or(0, |job| job.releases.len());
        call.releases.as_ref().is_some_and(|releases| releases.len() < published)
    }
}

/// Has the free seats of all rotations of a job filled, after its last step of sweeping.
pub(super) fn wake_lines(ctx: &mut ApplyContext<'_>, task: TaskId) -> Result<(), StorageFault> {
    let rotations = keys::Rotation::with(task).records::<Rotation>(&ctx.staged, usize::MAX)?;
    for (key, rotation) in rotations {
        if rotation.seats_for_line() > 0 {
            let (_, id) = keys::Rotation::parts(&key)?;
            ctx.rotations_to_seat.entry(task).or_default().insert(id);
        }
    }
    Ok(())
}

/// Counts a call in its lane.
fn add_call(lane: &mut Lane, place: &LanePlace, number: u64) {
    let position: (Timestamp, u64) = (place.due, number);
    if place.column == Backlog && (lane.counts[Backlog] == 0 || position < lane.front) {
        lane.front = position;
        lane.has_call_at_front = true;
    }
    lane.counts[place.column] += 1;
}

/// Stops counting a call in its lane.
fn remove_call(lane: &mut Lane, place: &LanePlace, number: u64) {
    if place.column == Backlog && (place.due, number) == lane.front {
        lane.has_call_at_front = false;
    }
    lane.counts[place.column] = lane.counts[place.column].saturating_sub(1);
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
