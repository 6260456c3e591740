//! Linearizability check. It searches for an order of the calls on a task in which a single copy of
//! the task, taking one call at a time, would have given the same answers. Each call takes effect
//! at some time between its sending and its answer.
//!
//! The search is the algorithm of Wing and Gong with Lowe's cache of refuted configurations. It is
//! implemented here because it must support calls without an answer, which may take effect at any
//! later time or never. The available crates either do not, or bring a benchmark harness along.

use std::collections::{BTreeMap, HashSet};
use std::rc::Rc;

use super::history::{ApiRequest, History, Operation, Reply};
use super::report::{Report, ViolationClass};

/// Maximum number of configurations per task. Calls without an answer multiply them. A history that
/// needs more has too many such calls on one task and is rejected.
const CONFIGURATIONS_MAX: usize = 2_000_000;

/// Result of the search for one task.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum SearchResult {
    /// An order exists.
    Found,
    /// No order exists. Holds the length of the longest partial order, and the first call that does
    /// not fit.
    None { ordered: usize, stuck: String },
    /// The search reached its limit.
    Undecided,
}

pub(super) fn check(history: &History, report: &mut Report) {
    let mut by_key: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for operation in &history.operations {
        by_key.entry(&operation.key).or_default().push(operation);
    }
    for (key, operations) in by_key {
        report.figures.operations += operations.len() as u64;
        let calls = operations.len();
        match find_order(operations) {
            SearchResult::Found => {}
            SearchResult::None { ordered, stuck } => {
                let detail = format!(
                    "{calls} calls, at most {ordered} can be put in an order; then there is \
                     {stuck}"
                );
                report.add_violation(ViolationClass::NotLinearizable, key, detail);
            }
            SearchResult::Undecided => {
                report.figures.operations_undecided += 1;
                report.reject(format!(
                    "{key}: no order found among {calls} calls within {CONFIGURATIONS_MAX} steps"
                ));
            }
        }
    }
}

/// Sequential model of a task, as promised by the API.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct Register {
    task: Option<Record>,
    // Ids are assigned in ascending order.
    id_max: u64,
    // Answers by request key, for keys that are used again. Rejections are not remembered.
    remembered: BTreeMap<Rc<str>, Option<u64>>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Record {
    /// `None` if a submit without an answer created the task, until a later answer tells the id.
    id: Option<u64>,
    generation: u64,
    paused: Option<Rc<str>>,
    at_ms: Option<i64>,
}

impl Record {
    /// Returns whether this record can have that id, and assigns it if none was known.
    fn match_id(&mut self, id: u64, id_max: &mut u64) -> bool {
        match self.id {
            Some(known) => known == id,
            None if id > *id_max => {
                self.id = Some(id);
                *id_max = id;
                true
            }
            None => false,
        }
    }
}

/// Applies a call and returns whether the answer is possible. An unknown answer always is.
fn apply_with_deduplication(
    copy: &mut Register,
    call: &ApiRequest,
    reply: &Reply,
    repeated: &HashSet<&str>,
) -> bool {
    if let Some(request) = request_key(call)
        && let Some(answer) = copy.remembered.get_mut(request)
    {
        return match (reply, &answer) {
            (Reply::Unknown, _) => true,
            (Reply::Done { id }, Some(known)) => id == known,
            (Reply::Done { id }, None) => {
                *answer = Some(*id);
                // The record that this call created, if it still exists.
                match &mut copy.task {
                    Some(record) if record.id.is_none() => record.match_id(*id, &mut copy.id_max),
                    _ => true,
                }
            }
            _ => false,
        };
    }
    let agreed = apply_call(copy, call, reply);
    if let Some(done) = agreed
        && done
        && let Some(request) = request_key(call).filter(|request| repeated.contains(request))
    {
        let id = match reply {
            Reply::Done { id } => Some(*id),
            _ => None,
        };
        copy.remembered.insert(request.into(), id);
    }
    agreed.is_some()
}

fn request_key(call: &ApiRequest) -> Option<&str> {
    match call {
        ApiRequest::Get => None,
        ApiRequest::Submit { request, .. }
        | ApiRequest::Pause { request, .. }
        | ApiRequest::Resume { request }
        | ApiRequest::Dequeue { request }
        | ApiRequest::Move { request, .. } => Some(request),
    }
}

/// Returns `None` if the answer is impossible, else whether the call changed anything.
fn apply_call(copy: &mut Register, request: &ApiRequest, reply: &Reply) -> Option<bool> {
    let Register { task, id_max, .. } = copy;
    match request {
        ApiRequest::Submit { at_ms, .. } => submit(task, id_max, *at_ms, reply),
        ApiRequest::Get => get(task, id_max, reply).then_some(false),
        // All other calls need a task. A call that is computed from the task may have found it and
        // then come too late.
        ApiRequest::Move { .. } | ApiRequest::Resume { .. }
            if task.is_none() && *reply == Reply::WrongState =>
        {
            Some(false)
        }
        _ if task.is_none() => matches!(reply, Reply::NotFound | Reply::Unknown).then_some(false),
        _ => change(task, id_max, request, reply),
    }
}

fn submit(
    task: &mut Option<Record>,
    id_max: &mut u64,
    at_ms: Option<i64>,
    reply: &Reply,
) -> Option<bool> {
    if let Some(record) = task {
        return match reply {
            Reply::NameTaken { by } => record.match_id(*by, id_max).then_some(false),
            Reply::Unknown => Some(false),
            _ => None,
        };
    }
    let id = match reply {
        Reply::Done { id } if *id > *id_max => {
            *id_max = *id;
            Some(*id)
        }
        Reply::Unknown => None,
        _ => return None,
    };
    *task = Some(Record { id, generation: 1, paused: None, at_ms });
    Some(true)
}

fn get(task: &mut Option<Record>, id_max: &mut u64, reply: &Reply) -> bool {
    match (task, reply) {
        (_, Reply::Unknown) | (None, Reply::NotFound) => true,
        (Some(record), Reply::Found { id, generation, paused, at_ms }) => {
            record.generation == *generation
                && record.paused.as_deref() == paused.as_deref()
                && record.at_ms == *at_ms
                && record.match_id(*id, id_max)
        }
        _ => false,
    }
}

fn change(
    task: &mut Option<Record>,
    id_max: &mut u64,
    request: &ApiRequest,
    reply: &Reply,
) -> Option<bool> {
    let record = task.as_mut()?;
    let refused = match request {
        ApiRequest::Resume { .. } if record.paused.is_none() => Some(Reply::WrongState),
        ApiRequest::Move { .. } if record.at_ms.is_none() => Some(Reply::WrongState),
        ApiRequest::Move { generation: Some(wanted), .. } if *wanted != record.generation => {
            Some(Reply::Conflict { actual: record.generation })
        }
        _ => None,
    };
    if let Some(refused) = refused {
        return (*reply == refused || *reply == Reply::Unknown).then_some(false);
    }
    match reply {
        Reply::Done { id } if !record.match_id(*id, id_max) => return None,
        Reply::Done { .. } | Reply::Unknown => {}
        // The leader computes these from the task it read. If another change comes between, nothing
        // is done.
        Reply::Conflict { .. }
            if matches!(
                request,
                ApiRequest::Resume { .. } | ApiRequest::Move { generation: None, .. }
            ) =>
        {
            return Some(false);
        }
        _ => return None,
    }
    record.generation += 1;
    match request {
        ApiRequest::Pause { note, .. } => record.paused = Some(note.as_str().into()),
        ApiRequest::Resume { .. } => record.paused = None,
        ApiRequest::Move { at_ms, .. } => record.at_ms = Some(*at_ms),
        ApiRequest::Dequeue { .. } => *task = None,
        ApiRequest::Submit { .. } | ApiRequest::Get => {}
    }
    Some(true)
}

/// Set of the calls that are in the order so far.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct CallSet(Vec<u64>);

impl CallSet {
    fn empty(len: usize) -> Self {
        Self(vec![0; len.div_ceil(64)])
    }

    fn contains(&self, index: usize) -> bool {
        self.0[index / 64] & (1 << (index % 64)) != 0
    }

    fn with(&self, index: usize) -> Self {
        let mut more = self.clone();
        more.0[index / 64] |= 1 << (index % 64);
        more
    }
}

/// Searches for an order of the calls on one task.
pub(super) fn find_order(mut calls: Vec<&Operation>) -> SearchResult {
    // Skip calls that had no effect, and reads without an answer.
    calls.retain(|op| {
        op.reply != Reply::NotDone && !(op.reply == Reply::Unknown && op.call == ApiRequest::Get)
    });
    calls.sort_by_key(|op| op.called_at_us);
    let mut keys = HashSet::new();
    let repeated: HashSet<&str> = calls
        .iter()
        .filter_map(|op| request_key(&op.call))
        .filter(|request| !keys.insert(*request))
        .collect();
    let answered = |op: &Operation| match op.reply {
        Reply::Unknown => i64::MAX,
        _ => op.answered_at_us.unwrap_or(i64::MAX),
    };
    let wanted = calls.iter().filter(|op| op.reply != Reply::Unknown).count();
    let mut refuted: HashSet<(CallSet, Register)> = HashSet::new();
    // Configurations to continue from: the calls taken, the state after them, the number of
    // answered calls among them, and the first call not taken.
    let mut open = vec![(CallSet::empty(calls.len()), Register::default(), 0, 0)];
    let mut best = (0, String::from("nothing"));
    while let Some((taken, copy, ordered, first)) = open.pop() {
        if ordered == wanted {
            return SearchResult::Found;
        }
        if refuted.len() >= CONFIGURATIONS_MAX {
            return SearchResult::Undecided;
        }
        let first =
            (first..calls.len()).find(|index| !taken.contains(*index)).unwrap_or(calls.len());
        // Every call sent before the earliest outstanding answer may be next.
        let mut until = i64::MAX;
        let mut next = Vec::new();
        for (index, op) in calls.iter().enumerate().skip(first) {
            if op.called_at_us > until {
                break;
            }
            if !taken.contains(index) {
                until = until.min(answered(op));
                next.push(index);
            }
        }
        if ordered >= best.0
            && let Some(index) = next.iter().find(|index| calls[**index].reply != Reply::Unknown)
        {
            best = (ordered, format!("{:?} on {copy:?}", calls[*index]));
        }
        // Push in reverse, so that the earliest call is tried first.
        for index in next.into_iter().rev() {
            let op = calls[index];
            let mut after = copy.clone();
            if op.called_at_us > until
                || !apply_with_deduplication(&mut after, &op.call, &op.reply, &repeated)
            {
                continue;
            }
            let unknown = op.reply == Reply::Unknown;
            if unknown && after == copy {
                // No effect: the same as if it was never carried out.
                continue;
            }
            let more = taken.with(index);
            if refuted.insert((more.clone(), after.clone())) {
                open.push((more, after, ordered + usize::from(!unknown), first));
            }
        }
    }
    SearchResult::None { ordered: best.0, stuck: best.1 }
}
