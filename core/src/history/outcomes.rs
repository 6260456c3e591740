//! Stores the outcome of each occurrence of a task with a recurring schedule. Outcomes are kept
//! longer than runs and ledger lines.
//!
//! Evenly spaced occurrences with the same outcome are stored as one *span*, so a regular task
//! needs a new span only when its outcome changes. For example, an hourly task that has failed
//! once:
//!
//! ```text
//! first  last   count  outcome
//! 00:00  08:00  9      Finished
//! 09:00  09:00  1      Failed
//! 10:00  23:00  14     Finished
//! ```
//!
//! In the worst case, an occurrence takes 10 bytes, so a task that runs every minute takes less
//! than 6 MB in 400 days. Each record holds the spans up to the timestamp in its key. The newest
//! record has the key [`Timestamp::MAX`], so that it can be found without a scan when a run ends.
//!
//! If several occurrences in a row are missed, or skipped because of a calendar, `apply` knows only
//! the times of the first and the last. Such a *range* is stored in a separate record. If an
//! occurrence inside a range also has its own outcome, that outcome takes precedence.

use serde::{Deserialize, Serialize};

use crate::error::StorageFault;
use crate::ids::TaskId;
use crate::tables::{Key, Pair, Table, View, decode_record, keys, read_record};
use crate::task::OccurrenceOutcome;
use crate::time::Timestamp;

/// `list_outcomes` reads at most this many span records, and at most this many range records. If
/// every record is full, the reply is half a MiB in size.
const LISTED_RECORDS_MAX: usize = 256;

/// The values of `is_range`, which selects one of the two kinds of records.
pub(crate) const SPAN_RECORDS: bool = false;
pub(crate) const RANGE_RECORDS: bool = true;

/// Occurrences with the same outcome. This type is used for both spans and ranges, but only the
/// occurrences of a span are known to be evenly spaced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Span {
    /// First occurrence.
    pub first: Timestamp,
    /// Last occurrence.
    pub last: Timestamp,
    /// Number of occurrences.
    pub count: u64,
    /// Outcome that all these occurrences share.
    pub outcome: OccurrenceOutcome,
}

/// These methods assume that the span's occurrences are evenly spaced.
impl Span {
    /// Returns the time between two occurrences, and at least 1.
    fn step_ms(&self) -> i64 {
        let steps = i64::try_from(self.count.saturating_sub(1)).unwrap_or(i64::MAX);
        (self.last.millis_since(self.first) / steps.max(1)).max(1)
    }

    /// Returns the occurrences between two instants, both included.
    pub fn within(&self, from: Timestamp, to: Timestamp) -> Option<Self> {
        let step = self.step_ms();
        let from_offset = from.max(self.first).millis_since(self.first);
        let to_offset = to.min(self.last).millis_since(self.first);

        // Round inwards, to the indexes of the first and the last occurrence between the instants.
        let first_index = (from_offset + step - 1) / step;
        let last_index = to_offset.div_euclid(step);
        if first_index > last_index {
            return None;
        }

        Some(Self {
            first: self.first.plus_millis(first_index * step),
            last: self.first.plus_millis(last_index * step),
            count: last_index.abs_diff(first_index) + 1,
            outcome: self.outcome,
        })
    }

    /// Returns the occurrences before `from`, and those after `to`.
    pub fn around(&self, from: Timestamp, to: Timestamp) -> [Option<Self>; 2] {
        let before = self.within(self.first, from.plus_millis(-1));
        let after = self.within(to.plus_millis(1), self.last);
        [before, after]
    }

    /// Extends this span with `next` if both have the same outcome and the occurrences stay evenly
    /// spaced. Returns whether the span was extended.
    pub(crate) fn append(&mut self, next: &Self) -> bool {
        let gap_ms = next.first.millis_since(self.last);
        let keeps_step = |span: &Self| span.count == 1 || span.step_ms() == gap_ms;
        let continues = self.outcome == next.outcome && keeps_step(self) && keeps_step(next);
        if continues {
            self.last = next.last;
            self.count += next.count;
        }
        continues
    }
}

/// The stored form of a list of spans, sorted by time. A span is a series of occurrences with the
/// same outcome.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct OutcomeRecord {
    /// Time of the last change, according to the leader's clock. The record's age is measured from
    /// this time, so outcomes from a backfill of old dates are kept as long as other outcomes.
    pub written_at: Timestamp,
    /// One tuple per span: the gap since the previous span (ms), the span's length (ms), the number
    /// of occurrences, and the outcome. Times are stored as differences, because small numbers take
    /// fewer bytes.
    spans: Vec<(i64, i64, u64, OccurrenceOutcome)>,
}

impl OutcomeRecord {
    /// Creates a record from spans that are sorted by time.
    pub fn new(written_at: Timestamp, spans: &[Span]) -> Self {
        let mut packed = Vec::with_capacity(spans.len());
        let mut previous_end = Timestamp::EPOCH;
        for span in spans {
            let gap = span.first.millis_since(previous_end);
            let length = span.last.millis_since(span.first);
            packed.push((gap, length, span.count, span.outcome));
            previous_end = span.last;
        }
        Self { written_at, spans: packed }
    }

    /// Returns the spans, ascending.
    pub(crate) fn into_spans(self) -> impl Iterator<Item = Span> {
        let mut last = Timestamp::EPOCH;
        self.spans.into_iter().map(move |(gap, length, count, outcome)| {
            let first = last.plus_millis(gap);
            last = first.plus_millis(length);
            Span { first, last, count, outcome }
        })
    }

    /// Whether the record's first span begins at or before `at`.
    fn has_begun_by(&self, at: Timestamp) -> bool {
        // The first gap is measured from the epoch.
        self.spans.first().is_some_and(|(gap, ..)| *gap <= at.as_millis())
    }
}

/// Decodes a record, and returns it with the end time from its key.
fn decode((key, value): &Pair) -> Result<(Timestamp, OutcomeRecord), StorageFault> {
    let (_, _, until) = keys::Outcomes::parts(key)?;
    Ok((until, decode_record(Table::Outcomes, key, value)?))
}

/// Returns the task's first outcome record that ends at or after `at`, together with the end time
/// from the record's key. `is_range` selects range records instead of span records.
pub(crate) fn find_record(
    view: &impl View,
    task: TaskId,
    is_range: bool,
    at: Timestamp,
) -> Result<Option<(Timestamp, OutcomeRecord)>, StorageFault> {
    // The newest span record can be read without a scan.
    if !is_range {
        let newest_key = Key::Outcomes(task, SPAN_RECORDS, Timestamp::MAX);
        let Some(newest) = read_record::<OutcomeRecord>(view, &newest_key)? else {
            return Ok(None);
        };
        if newest.has_begun_by(at) {
            return Ok(Some((Timestamp::MAX, newest)));
        }
    }

    let (from, to) = Key::outcomes_range(task, is_range, at, Timestamp::MAX);
    let pairs = view.scan(Table::Outcomes, &from, &to, 1)?;
    pairs.first().map(decode).transpose()
}

/// Returns the outcome of the occurrence at `scheduled_at`, a time that includes jitter. Returns
/// `None` if the occurrence has no outcome, or if the outcome is no longer stored. An occurrence
/// that is being run again keeps its earlier outcome in the meantime.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn outcome_at(
    view: &impl View,
    task: TaskId,
    scheduled_at: Timestamp,
) -> Result<Option<OccurrenceOutcome>, StorageFault> {
    // The occurrence's own outcome takes precedence over a range that contains the occurrence.
    let (_, record) = find_record(view, task, SPAN_RECORDS, scheduled_at)?.unwrap_or_default();
    let span = record.into_spans().find_map(|span| span.within(scheduled_at, scheduled_at));
    if let Some(span) = span {
        return Ok(Some(span.outcome));
    }

    let (_, record) = find_record(view, task, RANGE_RECORDS, scheduled_at)?.unwrap_or_default();
    let range = record.into_spans().find(|range| range.first <= scheduled_at);
    Ok(range.map(|range| range.outcome))
}

/// The outcomes of a task's newest occurrences at or before a given time.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OutcomeList {
    /// Series of evenly spaced occurrences, oldest first.
    pub spans: Vec<Span>,
    /// Ranges of missed or skipped occurrences, sorted by time. A range's count excludes the
    /// occurrences that also appear in `spans`.
    pub ranges: Vec<Span>,
    /// Whether older outcomes may be missing from this list.
    pub is_cut: bool,
}

/// Lists the newest outcomes of occurrences at or before `until`.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn list_outcomes(
    view: &impl View,
    task: TaskId,
    until: Timestamp,
) -> Result<OutcomeList, StorageFault> {
    let mut list = OutcomeList::default();
    for (is_range, spans) in [(SPAN_RECORDS, &mut list.spans), (RANGE_RECORDS, &mut list.ranges)] {
        let end = find_record(view, task, is_range, until)?.map_or(until, |(end, _)| end);
        let (from, to) = Key::outcomes_range(task, is_range, Timestamp::MIN, end);
        let pairs = view.scan_back(Table::Outcomes, &from, &to, LISTED_RECORDS_MAX)?;

        list.is_cut |= pairs.len() == LISTED_RECORDS_MAX;
        for pair in pairs.iter().rev() {
            let (_, record) = decode(pair)?;
            spans.extend(record.into_spans());
        }
    }

    // A range does not count the occurrences that have an outcome of their own.
    for range in &mut list.ranges {
        let inside = list.spans.iter().filter_map(|span| span.within(range.first, range.last));
        let inside_count: u64 = inside.map(|span| span.count).sum();
        range.count = range.count.saturating_sub(inside_count);
    }

    // The last records that were read can reach beyond `until`.
    list.ranges.retain(|range| range.count > 0 && range.first <= until);
    list.spans = list.spans.iter().filter_map(|span| span.within(span.first, until)).collect();
    Ok(list)
}
