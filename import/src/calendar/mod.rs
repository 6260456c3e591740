//! Reads the event times from iCalendar files (RFC 5545). A calendar can then be closed during
//! these times, or open only during them.
//!
//! Real files often break the standard, with Windows zone names, dates without a type, or events
//! without an end. Where possible, such input is interpreted as libical, ical.js and
//! recurring-ical-events interpret it. An unreadable event is skipped and reported in
//! [`Events::left_out`]. A whole file is rejected only if it is incomplete, not a calendar, or too
//! large.
//!
//! The cluster stores closed times, not rules, so recurring events are expanded up to
//! [`Options::until`]. `schedcli check` warns before the expanded times run out.
//!
//! A recurring event is a *series*, and a single event is read as a series with one occurrence.
//! Other entries can change a series:
//!
//! * An *exception* removes an occurrence. It comes from an EXDATE line, or from an override.
//! * An *override* is a separate event with the UID of the series, and a RECURRENCE-ID that names
//!   the occurrence which it replaces.
//! * A *move* is an override with `RANGE=THISANDFUTURE`. It also reschedules all later occurrences.
//!
//! An event is *selected* if it passes the caller's filters and is not cancelled. Only selected
//! events add times, but an override that is not selected still removes the occurrence that it
//! names.
//!
//! `event.rs` collects the lines of each event, `times.rs` expands recurrence rules, and this file
//! applies exceptions and moves. `closed.rs` turns the resulting times into a calendar.
//!
//! The crate `calcard` also reads such files, but it reports no line numbers, and expands rules
//! without a limit. Recurrence rules are evaluated by `core`.

mod closed;
mod event;
mod line;
mod times;
mod zone;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

pub use closed::{EventEffect, Events};
use event::{Event, File};
pub use event::{Options, SkippedEntry};
use jiff::civil::{Date, Time};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Span, Unit};
use line::{DateOrTimeKind, Line, LineError};
use sched_core::Timestamp;
use sched_core::schedule::Interval;
use sched_core::text::truncate_for_message;
use times::{
    DAY_MS, EVENT_OCCURRENCES_MAX, Failure, Series, StepBudget, epoch_day, local_to_instant,
    to_jiff_timestamp, too_many_times_error,
};
use zone::ZoneResolver;

use crate::clock::from_jiff;

/// Maximum file size in bytes. It is enough for about ten thousand events, including some with
/// embedded pictures.
pub const FILE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Step limit for all recurrence rules of a file: a few seconds of work. An ordinary rule takes a
/// few thousand steps.
pub const RECURRENCE_STEPS_MAX: u64 = 50_000_000;

/// How far ahead recurring events are expanded by default: two years. Files rarely list movable
/// holidays beyond that.
pub const HORIZON_MS: i64 = 2 * 366 * DAY_MS;

/// How long a calendar keeps past closed times by default. It is a year, because backfills need
/// these times.
pub const RETENTION_MS: i64 = 366 * DAY_MS;

/// Cost of comparing a recurring event with an event that overrides one of its occurrences. Each
/// comparison takes this many steps from the file's step budget.
const STEPS_PER_OVERRIDE_COMPARISON: u64 = 20;

/// To decide whether an unreadable event is already over, the importer assumes that the event lasts
/// at most a year.
const ASSUMED_EVENT_LENGTH_MAX_MS: i64 = 366 * DAY_MS;

/// Reads the events of a file.
///
/// # Errors
/// Fails if the file is not a calendar, is incomplete, or is too large. Also fails if no event can
/// be read, or if no event matches the filter `options.only`. The message begins with the line
/// number.
pub fn read(bytes: &[u8], options: &Options<'_>) -> Result<Events, String> {
    if bytes.len() > FILE_BYTES_MAX {
        return Err(format!(
            "line 1: the file is larger than {FILE_BYTES_MAX} bytes; split it into several \
             calendars"
        ));
    }

    read_events(bytes, options).map_err(|error| error.to_string())
}

/// Parses a file, and expands its events into days and intervals.
fn read_events(bytes: &[u8], options: &Options<'_>) -> Result<Events, LineError> {
    let file = File::read(bytes, options)?;

    let resolver = ZoneResolver {
        zones: options.zones,
        definitions: file.definitions,
        budget: StepBudget::new(options.steps),
        until: options.until,
        cache: RefCell::default(),
    };
    let named_zone = find_calendar_zone(&resolver, options.zone, file.zone.as_deref())?;
    let is_zone_assumed = named_zone.is_none();
    let zone = named_zone.unwrap_or_else(|| "UTC".to_owned());
    let Some(calendar_zone) = options.zones.zone(&zone) else {
        return Err(LineError::new(1, format!("time zone {zone:?} is not known")));
    };

    let count = file.events.iter().filter(|event| event.is_selected).count();
    if count == 0 && !file.events.is_empty() && !options.only.is_empty() {
        let texts = options.only.join("\", \"");
        let message = format!("no event has \"{texts}\" in its summary, categories or description");
        return Err(LineError::new(1, message));
    }

    let events = Events {
        zone,
        assumes_utc: false,
        count,
        left_out: file.left_out,
        days: Vec::new(),
        intervals: Vec::new(),
        from: options.from,
        until: options.until,
    };
    let mut reader = Reader {
        resolver,
        calendar_zone,
        uses_calendar_zone: false,
        obsolete_overrides: BTreeSet::new(),
        events,
    };
    let unreadable_count = reader.read(&file.events)?;

    let mut events = reader.events;
    events.assumes_utc = is_zone_assumed && reader.uses_calendar_zone;
    events.left_out.sort_by_key(|left_out| left_out.line);

    // A file without events is valid. A file with only unreadable events is rejected, because
    // importing it would remove all of the calendar's closed times.
    let is_all_unreadable = count > 0 && unreadable_count == count;
    if is_all_unreadable && let Some(first) = events.left_out.first() {
        let message = format!("{}; the file has no event that can be read", first.reason);
        return Err(LineError::new(first.line, message));
    }
    Ok(events)
}

/// Returns the IANA name of the calendar's zone, if there is one. In order of preference: the
/// caller's zone, X-WR-TIMEZONE, or the file's only VTIMEZONE.
fn find_calendar_zone(
    resolver: &ZoneResolver<'_>,
    caller_zone: Option<&str>,
    file_zone: Option<&str>,
) -> Result<Option<String>, LineError> {
    if let Some(zone) = caller_zone {
        return Ok(Some(zone.to_owned()));
    }

    let only_definition = match resolver.definitions.len() {
        1 => resolver.definitions.keys().next().map(String::as_str),
        _ => None,
    };
    for name in [file_zone, only_definition].into_iter().flatten() {
        match resolver.find(name) {
            Ok(Some(zone)) if zone.name.is_some() => return Ok(zone.name),
            Err(Failure::File(error)) => return Err(error),
            _ => {}
        }
    }
    Ok(None)
}

/// How long an event takes.
enum EventLength {
    /// Whole days.
    Days(i32),
    /// Length given by DTEND.
    To {
        /// The end of the first occurrence.
        first_end: Timestamp,
        /// The length of later occurrences in wall-clock time, so an event from 22:00 to 06:00 ends
        /// at 06:00 even across a clock change.
        wall_clock_length: SignedDuration,
    },
    /// Length given by the DURATION property.
    For(Span),
}

impl EventLength {
    /// Returns the end of the occurrence that begins at `at`.
    fn end_time(&self, at: Timestamp, series: &Series) -> Timestamp {
        let end = match self {
            EventLength::Days(days) => Some(at.plus_millis(i64::from(*days) * DAY_MS)),
            EventLength::To { first_end, .. } if at == series.first => Some(*first_end),
            EventLength::To { wall_clock_length, .. } => {
                let local = series.to_local(at).checked_add(*wall_clock_length);
                local.ok().and_then(|local| local_to_instant(local, &series.zone))
            }
            EventLength::For(span) => {
                let end =
                    to_jiff_timestamp(at).to_zoned_datetime(series.zone.clone()).checked_add(*span);
                end.ok().map(|end| from_jiff(end.timestamp()))
            }
        };
        end.unwrap_or(Timestamp::MAX)
    }
}

/// One occurrence of an event.
#[derive(Clone, Copy)]
struct Occurrence {
    from: Timestamp,
    to: Timestamp,
    /// Whether it covers whole days, which `from` and `to` give as midnights in UTC.
    is_day: bool,
}

/// An occurrence that is excluded from a series.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ExcludedOccurrence {
    /// All occurrences on this local day. Not used for all-day series.
    Day(Date),
    At(Timestamp),
}

/// Describes how an event with `RANGE=THISANDFUTURE` reschedules the later occurrences of its
/// series.
struct SeriesMove {
    /// How far the occurrences move, in local time.
    shift: SignedDuration,
    series: Series,
    length: EventLength,
}

impl SeriesMove {
    /// Reschedules the occurrence of the `original` series that begins at `at`.
    fn apply(&self, at: Timestamp, original: &Series) -> Occurrence {
        let local = original.to_local(at).saturating_add(self.shift);
        let from = local_to_instant(local, &self.series.zone).unwrap_or(Timestamp::MAX);
        let to = self.length.end_time(from, &self.series);
        Occurrence { from, to, is_day: self.series.is_day }
    }
}

/// All `THISANDFUTURE` changes to a series, keyed by the first occurrence that each change affects.
/// A value of `None` drops the affected occurrences, for example because they were cancelled.
type SeriesMoves = BTreeMap<Timestamp, Option<SeriesMove>>;

/// Expands the events of a file, and collects their times in `events`.
struct Reader<'a> {
    resolver: ZoneResolver<'a>,
    /// Time zone for all-day events, and for times that specify no zone.
    calendar_zone: TimeZone,
    /// Whether any event depends on `calendar_zone`.
    uses_calendar_zone: bool,
    /// Line numbers of overriding events that are ignored, because EXDATE removes the occurrence
    /// they override.
    obsolete_overrides: BTreeSet<usize>,
    events: Events,
}

impl Reader<'_> {
    /// Reads all events. Returns how many were skipped because they cannot be read.
    fn read(&mut self, events: &[Event]) -> Result<usize, LineError> {
        let mut overrides_by_uid: BTreeMap<&str, Vec<&Event>> = BTreeMap::new();
        for event in events {
            if !event.uid.is_empty() && event.recurrence_id.is_some() {
                overrides_by_uid.entry(&event.uid).or_default().push(event);
            }
        }

        let mut unreadable_count = 0;
        for event in events_in_reading_order(events) {
            let overrides: &[&Event] = match overrides_by_uid.get(event.uid.as_str()) {
                Some(overrides) if event.recurrence_id.is_none() => overrides.as_slice(),
                _ => &[],
            };

            match self.add_event(event, overrides) {
                Ok(()) => {}
                // Do not report unreadable events that are already over. Old calendars have many of
                // them, and they do not affect future runs.
                Err(Failure::Event(_)) if self.is_over(event) => {}
                Err(Failure::Event(error)) => {
                    if event.is_selected {
                        unreadable_count += 1;
                    }
                    self.report_left_out(event, error);
                }
                Err(Failure::File(error)) => return Err(error),
            }
        }
        Ok(unreadable_count)
    }

    /// Adds the occurrences of an event, as its exceptions and `overrides` change them.
    fn add_event(&mut self, event: &Event, overrides: &[&Event]) -> Result<(), Failure> {
        if let Some(error) = &event.error {
            return Err(error.clone().into());
        }
        if self.obsolete_overrides.contains(&event.line) {
            return Ok(());
        }
        let Some(start) = &event.start else {
            return Err(LineError::new(event.line, "the event has no DTSTART").into());
        };

        let series = self.parse_series(start)?;
        let length = self.parse_length(event, start, &series)?;
        let exceptions = self.collect_exceptions(event, overrides, &series)?;
        let moves = self.collect_moves(overrides, &series)?;

        // List the occurrences as they are before any exception or move.
        let repeats = event.recurrence_id.is_none() && event.has_recurrence();
        let start_times = if repeats {
            self.expand_start_times(event, &series, &length, &moves)?
        } else {
            vec![series.first]
        };
        let periods = if repeats { self.parse_periods(event, &series)? } else { Vec::new() };
        let occurrences = start_times.into_iter().map(|from| {
            let to = length.end_time(from, &series);
            Occurrence { from, to, is_day: series.is_day }
        });

        for original in occurrences.chain(periods) {
            let latest_move = moves.range(..=original.from).next_back();
            let occurrence = match latest_move {
                Some((_, Some(series_move))) => series_move.apply(original.from, &series),
                None if event.is_selected => original,
                // The move that covers this occurrence is not selected, or no move covers it and
                // the series is not selected.
                _ => continue,
            };

            let is_too_late = repeats && occurrence.from > self.events.until;
            if is_too_late || is_exception(&exceptions, original.from, &series) {
                continue;
            }

            self.add_occurrence(occurrence);
            if self.events.days.len() + self.events.intervals.len() > EVENT_OCCURRENCES_MAX {
                return Err(too_many_times_error(start));
            }
        }

        self.report_unsupported_range(event);
        Ok(())
    }

    /// Returns the start times of a series, from its RRULEs and RDATEs.
    ///
    /// The series is expanded over a wider range than requested. An occurrence that begins before
    /// `from` can end after `from`, and a rescheduled occurrence can enter the range from either
    /// side.
    fn expand_start_times(
        &self,
        event: &Event,
        series: &Series,
        length: &EventLength,
        moves: &SeriesMoves,
    ) -> Result<Vec<Timestamp>, Failure> {
        let mut margin_before_ms = length.end_time(series.first, series).millis_since(series.first);
        let mut margin_after_ms: i64 = 0;
        for (original_start, series_move) in moves {
            let Some(series_move) = series_move else { continue };
            let new_start = series_move.series.first;
            let new_end = series_move.length.end_time(new_start, &series_move.series);

            let delay_ms = new_end.millis_since(*original_start);
            let advance_ms = original_start.plus_millis(DAY_MS).millis_since(new_start);
            margin_before_ms = margin_before_ms.max(delay_ms);
            margin_after_ms = margin_after_ms.max(advance_ms);
        }

        let from = self.events.from.plus_millis(-margin_before_ms - DAY_MS);
        let until = self.events.until.plus_millis(margin_after_ms);
        let parse_instant = |line: &Line, text: &str| self.parse_instant(line, text, series);
        let budget = &self.resolver.budget;
        budget.expand_series(series, &event.rules, &event.dates, &parse_instant, from, until)
    }

    /// Reports an override whose RANGE is not `THISANDFUTURE`.
    fn report_unsupported_range(&mut self, event: &Event) {
        if let Some(line) = &event.recurrence_id
            && line.parameter("RANGE").is_some()
            && event.future_range().is_none()
        {
            let message =
                "has a RANGE other than THISANDFUTURE; only this time of the series is moved";
            self.report_left_out(event, line.error_at_line(message));
        }
    }

    /// Reads the RDATEs that have an end or a duration of their own.
    fn parse_periods(&self, event: &Event, series: &Series) -> Result<Vec<Occurrence>, Failure> {
        // An RDATE period always has a time of day, even if it belongs to a series of all-day
        // events.
        let zone = if series.is_day { &self.calendar_zone } else { &series.zone };
        let timed_series = Series { first: series.first, zone: zone.clone(), is_day: false };

        let mut periods = Vec::new();
        for line in &event.dates {
            for (start, end) in line.items().filter_map(|item| item.split_once('/')) {
                let from = self.parse_instant(line, start, &timed_series)?;
                let to = if end.contains('P') {
                    let length = EventLength::For(parse_duration(line, end)?);
                    length.end_time(from, &timed_series)
                } else {
                    self.parse_instant(line, end, &timed_series)?
                };
                if to <= from {
                    return Err(line.error_at_line("has a period that takes no time").into());
                }

                periods.push(Occurrence { from, to, is_day: false });
            }
        }
        Ok(periods)
    }

    /// Parses the events with `RANGE=THISANDFUTURE`, each of which overrides all later occurrences
    /// of `series`.
    fn collect_moves(
        &mut self,
        overrides: &[&Event],
        series: &Series,
    ) -> Result<SeriesMoves, Failure> {
        let mut moves = SeriesMoves::new();
        for event in overrides.iter().filter(|event| event.error.is_none()) {
            let Some(line) = event.future_range() else { continue };
            match self.parse_move(event, line, series) {
                Ok((at, series_move)) => {
                    moves.insert(at, series_move);
                }
                // Ignore this unreadable override here. It is reported later, when it is read as an
                // event of its own.
                Err(Failure::Event(_)) => {}
                Err(failure) => return Err(failure),
            }
        }
        Ok(moves)
    }

    /// Returns the first occurrence of the `original` series that an override affects, and how it
    /// moves. The move is `None` if the override is not selected. `line` is its RECURRENCE-ID.
    fn parse_move(
        &mut self,
        event: &Event,
        line: &Line,
        original: &Series,
    ) -> Result<(Timestamp, Option<SeriesMove>), Failure> {
        let at = match self.parse_exception(line, &line.value, original)? {
            ExcludedOccurrence::At(at) => at,
            ExcludedOccurrence::Day(day) => {
                let time_of_day = original.to_local(original.first).time();
                let local = day.to_datetime(time_of_day);
                local_to_instant(local, &original.zone).ok_or_else(|| out_of_range_error(line))?
            }
        };
        if !event.is_selected {
            return Ok((at, None));
        }

        let Some(start) = &event.start else {
            return Err(line.error_at_line("has no DTSTART beside it").into());
        };
        let mut series = self.parse_series(start)?;
        let length = self.parse_length(event, start, &series)?;

        // Keep the time zone of the original series. When a series is moved, calendar programs give
        // its new start time in UTC, although the series still repeats in its original zone.
        if !series.is_day && !original.is_day {
            series.zone = original.zone.clone();
        }

        let shift = series.to_local(series.first).duration_since(original.to_local(at));
        Ok((at, Some(SeriesMove { shift, series, length })))
    }

    /// Whether an event is over. This works even for an event that cannot be read completely.
    fn is_over(&self, event: &Event) -> bool {
        if event.has_recurrence() {
            return false;
        }

        let Some(line) = &event.start else { return false };
        let Ok(moment) = line.parse_date_or_time(&line.value) else { return false };
        let Some(start) = local_to_instant(moment.local, &TimeZone::UTC) else { return false };
        start.plus_millis(ASSUMED_EVENT_LENGTH_MAX_MS) < self.events.from
    }

    /// Adds an entry to `left_out`, the list of what could not be read. It removes no times.
    fn report_left_out(&mut self, event: &Event, error: LineError) {
        self.events.left_out.push(SkippedEntry {
            line: error.line,
            summary: event.summary.clone(),
            reason: error.message,
        });
    }

    /// Adds an occurrence, unless it is already over.
    fn add_occurrence(&mut self, Occurrence { from, to, is_day }: Occurrence) {
        // Keep all-day events one day longer. Their bounds are stored as UTC midnights, but in the
        // calendar's zone the day can end up to a day later.
        let latest_end = if is_day { to.plus_millis(DAY_MS) } else { to };
        if latest_end <= self.events.from || to <= from {
            return;
        }

        if is_day {
            self.events.days.push((epoch_day(from), epoch_day(to)));
        } else {
            self.events.intervals.push(Interval { from, to });
        }
    }

    /// Parses a DTSTART line, and records whether the event depends on the calendar's zone.
    fn parse_series(&mut self, start: &Line) -> Result<Series, Failure> {
        let moment = start.parse_date_or_time(&start.value)?;
        let is_day = moment.form == DateOrTimeKind::Day;

        let event_zone = match moment.form {
            DateOrTimeKind::Local => self.resolve_line_zone(start)?,
            DateOrTimeKind::Day | DateOrTimeKind::Utc => Some(TimeZone::UTC),
        };
        if is_day || event_zone.is_none() {
            self.uses_calendar_zone = true;
        }
        let zone = event_zone.unwrap_or_else(|| self.calendar_zone.clone());

        // The epoch is a placeholder: `to_instant` needs a series, but does not read `first`.
        let mut series = Series { first: Timestamp::EPOCH, zone, is_day };
        series.first = series.to_instant(moment).ok_or_else(|| out_of_range_error(start))?;
        Ok(series)
    }

    /// Returns the time zone in the line's TZID parameter, or `None` if the line has no TZID.
    fn resolve_line_zone(&self, line: &Line) -> Result<Option<TimeZone>, Failure> {
        let Some(name) = line.parameter("TZID") else {
            return Ok(None);
        };

        match self.resolver.find(name)? {
            Some(zone) => Ok(Some(zone.rules)),
            None => {
                let name = truncate_for_message(name);
                let message = format!(
                    "names time zone {name:?}, which the file does not define; expected an IANA \
                     or Windows name such as Europe/Zurich"
                );
                Err(line.error_at_line(message).into())
            }
        }
    }

    /// Parses a date or time of a series. A time without a zone is in the zone of the series.
    fn parse_instant(
        &self,
        line: &Line,
        text: &str,
        series: &Series,
    ) -> Result<Timestamp, Failure> {
        let moment = line.parse_date_or_time(text)?;
        let zone = match moment.form {
            DateOrTimeKind::Local if !series.is_day => self.resolve_line_zone(line)?,
            _ => None,
        };

        let at = match zone {
            Some(zone) => local_to_instant(moment.local, &zone),
            None => series.to_instant(moment),
        };
        at.ok_or_else(|| out_of_range_error(line).into())
    }

    /// Returns the length of an event, from its DTEND or DURATION. The length must be positive.
    fn parse_length(
        &self,
        event: &Event,
        start: &Line,
        series: &Series,
    ) -> Result<EventLength, Failure> {
        if series.is_day {
            return all_day_length(event, start, series).map_err(Failure::Event);
        }

        let (line, length) = match (&event.end, &event.duration) {
            (Some(line), _) => {
                let first_end = self.parse_instant(line, &line.value, series)?;
                let local_start = series.to_local(series.first);
                let wall_clock_length = series.to_local(first_end).duration_since(local_start);
                (line, EventLength::To { first_end, wall_clock_length })
            }
            (None, Some(line)) => (line, EventLength::For(parse_duration(line, &line.value)?)),
            (None, None) => {
                let message = "has no DTEND or DURATION beside it, so it takes no time";
                return Err(start.error_at_line(message).into());
            }
        };

        let end = length.end_time(series.first, series);
        if end <= series.first {
            let message = if end == series.first {
                "ends the event when it begins, so it takes no time"
            } else {
                "ends the event before it begins"
            };
            return Err(line.error_at_line(message).into());
        }
        Ok(length)
    }

    /// Returns the occurrences of a series that EXDATE removes, or that other events replace. An
    /// override of an occurrence that EXDATE removes is added to `obsolete_overrides`.
    fn collect_exceptions(
        &mut self,
        event: &Event,
        overrides: &[&Event],
        series: &Series,
    ) -> Result<BTreeSet<ExcludedOccurrence>, Failure> {
        let mut exceptions = BTreeSet::new();
        for line in &event.exceptions {
            for item in line.items() {
                exceptions.insert(self.parse_exception(line, item, series)?);
            }
        }

        // Collect the overridden occurrences separately, because only an EXDATE makes an override
        // obsolete.
        let mut overridden = Vec::new();
        for override_event in overrides {
            let Some(line) = &override_event.recurrence_id else { continue };
            self.resolver.budget.spend(line, STEPS_PER_OVERRIDE_COMPARISON)?;

            match self.parse_exception(line, &line.value, series) {
                Ok(exception) => {
                    if exceptions.contains(&exception) {
                        self.obsolete_overrides.insert(override_event.line);
                    }
                    overridden.push(exception);
                }
                // The RECURRENCE-ID is unreadable, so report it. Both the overriding event and the
                // original occurrence stay in the calendar.
                Err(Failure::Event(error)) => self.report_left_out(override_event, error),
                Err(failure) => return Err(failure),
            }
        }

        exceptions.extend(overridden);
        Ok(exceptions)
    }

    /// Parses an EXDATE or RECURRENCE-ID value. In a series with times of day, a date stands for
    /// all occurrences on that day.
    fn parse_exception(
        &self,
        line: &Line,
        text: &str,
        series: &Series,
    ) -> Result<ExcludedOccurrence, Failure> {
        let moment = line.parse_date_or_time(text)?;
        if moment.form == DateOrTimeKind::Day && !series.is_day {
            return Ok(ExcludedOccurrence::Day(moment.local.date()));
        }

        self.parse_instant(line, text, series).map(ExcludedOccurrence::At)
    }
}

/// Returns the events that must be read. Each series comes before all overrides, because its
/// excluded dates (EXDATE) make some overrides obsolete.
fn events_in_reading_order(events: &[Event]) -> Vec<&Event> {
    // Find the series that are rescheduled by an override. If the override passed the filters, its
    // series must be read too, even if the filters exclude the series.
    let moved_uids: BTreeSet<&str> = events
        .iter()
        .filter(|event| event.is_selected && event.future_range().is_some())
        .map(|event| event.uid.as_str())
        .collect();

    let series = events
        .iter()
        .filter(|event| event.recurrence_id.is_none())
        .filter(|event| event.is_selected || moved_uids.contains(event.uid.as_str()));
    let overrides =
        events.iter().filter(|event| event.recurrence_id.is_some() && event.is_selected);
    series.chain(overrides).collect()
}

fn is_exception(exceptions: &BTreeSet<ExcludedOccurrence>, at: Timestamp, series: &Series) -> bool {
    if exceptions.is_empty() {
        return false;
    }

    let day = series.to_local(at).date();
    exceptions.contains(&ExcludedOccurrence::At(at))
        || exceptions.contains(&ExcludedOccurrence::Day(day))
}

fn out_of_range_error(line: &Line) -> LineError {
    line.error_at_line("is outside the years 1 to 9999")
}

/// Returns the length of an all-day event, in days.
fn all_day_length(event: &Event, start: &Line, series: &Series) -> Result<EventLength, LineError> {
    let (line, days) = match (&event.end, &event.duration) {
        (Some(line), _) => {
            let end = line.parse_date_or_time(&line.value)?.local;
            let mut end_day = days_since_epoch(end.date());
            // If the event ends partway through a day, count that whole day.
            if end.time() != Time::midnight() {
                end_day += 1;
            }
            (line, end_day - epoch_day(series.first))
        }
        (None, Some(line)) => {
            let span = parse_duration(line, &line.value)?;
            let hours = span.get_hours();
            if hours % 24 != 0 || span.get_minutes() != 0 || span.get_seconds() != 0 {
                let message =
                    "is not a number of whole days, but DTSTART is a day; expected for example P1D";
                return Err(line.error_at_line(message));
            }
            (line, span.get_weeks() * 7 + span.get_days() + hours / 24)
        }
        (None, None) => (start, 1),
    };

    match days {
        // DTEND should be the day after the event, but some programs give a one-day event the same
        // start and end.
        0 => Ok(EventLength::Days(1)),
        1.. => Ok(EventLength::Days(days)),
        _ => Err(line.error_at_line("ends the event before it begins")),
    }
}

/// Reads a duration of weeks, days, hours, minutes and seconds.
fn parse_duration(line: &Line, text: &str) -> Result<Span, LineError> {
    let text = text.trim_start_matches('+');

    // `Span` also parses years, months and negative durations, which are not valid here.
    let is_valid =
        |span: Span| !span.is_negative() && span.get_years() == 0 && span.get_months() == 0;
    match text.parse::<Span>() {
        Ok(span) if text.starts_with('P') && is_valid(span) => Ok(span),
        _ => {
            let text = truncate_for_message(text);
            let message =
                format!("{text:?} is not a duration; expected for example P1D or PT2H30M");
            Err(line.error_at_line(message))
        }
    }
}

/// Returns the number of a day, counted from 1970-01-01.
fn days_since_epoch(date: Date) -> i32 {
    let epoch = jiff::civil::date(1970, 1, 1);
    // The subtraction cannot fail, because both dates are in the range that jiff supports.
    date.since((Unit::Day, epoch)).map_or(0, |span| span.get_days())
}
