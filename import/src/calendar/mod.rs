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
    read_events(bytes, options).map_err(|problem| problem.to_string())
}

fn read_events(bytes: &[u8], options: &Options<'_>) -> Result<Events, LineError> {
    let file = File::read(bytes, options)?;
    let names = ZoneResolver {
        zones: options.zones,
        definitions: file.definitions,
        work: StepBudget::new(options.steps),
        until: options.until,
        known: RefCell::default(),
    };
    let (zone, is_unknown) = resolve_calendar_zone(&names, options.zone, file.zone.as_deref())?;
    let clock = options.zones.zone(&zone);
    let mut reader = Reader {
        clock: clock
            .ok_or_else(|| LineError::new(1, format!("time zone {zone:?} is not known")))?,
        names,
        replaced: BTreeSet::new(),
        uses_clock: false,
        events: Events {
            zone,
            assumes_utc: false,
            count: file.events.iter().filter(|event| event.counts).count(),
            left_out: file.left_out,
            days: Vec::new(),
            intervals: Vec::new(),
            from: options.from,
            until: options.until,
        },
    };
    if reader.events.count == 0
        && file.events.iter().any(|event| !event.counts)
        && !options.only.is_empty()
    {
        let texts = options.only.join("\", \"");
        let what = format!("no event has \"{texts}\" in its summary, categories or description");
        return Err(LineError::new(1, what));
    }
    let unread = reader.read(&file.events)?;
    let mut events = reader.events;
    events.assumes_utc = is_unknown && reader.uses_clock;
    events.left_out.sort_by_key(|left_out| left_out.line);
    // A file without events is valid. A file with only unreadable events is rejected, because
    // importing it would remove all of the calendar's closed times.
    match events.left_out.first() {
        Some(first) if unread > 0 && unread == events.count => {
            let what = format!("{}; the file has no event that can be read", first.reason);
            Err(LineError::new(first.line, what))
        }
        _ => Ok(events),
    }
}

/// Returns the calendar's zone. In order of preference: the caller's zone, X-WR-TIMEZONE, the
/// file's only VTIMEZONE, or UTC. The returned flag is true if no zone was found and UTC was
/// assumed.
fn resolve_calendar_zone(
    names: &ZoneResolver<'_>,
    given: Option<&str>,
    of_file: Option<&str>,
) -> Result<(String, bool), LineError> {
    if let Some(given) = given {
        return Ok((given.to_owned(), false));
    }
    let defined = names.definitions.keys().next().filter(|_| names.definitions.len() == 1);
    for name in of_file.into_iter().chain(defined.map(String::as_str)) {
        match names.find(name) {
            Ok(Some(zone)) if zone.name.is_some() => {
                return Ok((zone.name.unwrap_or_default(), false));
            }
            Err(Failure::File(problem)) => return Err(problem),
            _ => {}
        }
    }
    Ok(("UTC".to_owned(), true))
}

/// How long an event takes.
enum EventLength {
    /// Whole days.
    Days(i32),
    /// Length given by DTEND. The first value is the end of the first occurrence. The second is the
    /// length of later occurrences in wall-clock time, so an event from 22:00 to 06:00 ends at
    /// 06:00 even across a clock change.
    To(Timestamp, SignedDuration),
    /// Length given by the DURATION property.
    For(Span),
}

impl EventLength {
    /// Returns the end of the occurrence that begins at `at`.
    fn end_time(&self, at: Timestamp, series: &Series) -> Timestamp {
        let end = match self {
            EventLength::Days(days) => Some(at.plus_millis(i64::from(*days) * DAY_MS)),
            EventLength::To(end, _) if at == series.first => Some(*end),
            EventLength::To(_, length) => {
                let local = series.to_local(at).checked_add(*length);
                local.ok().and_then(|local| local_to_instant(local, &series.clock))
            }
            EventLength::For(span) => {
                let end = to_jiff_timestamp(at).to_zoned(series.clock.clone()).checked_add(*span);
                end.ok().map(|end| from_jiff(end.timestamp()))
            }
        };
        end.unwrap_or(Timestamp::MAX)
    }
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

/// All `THISANDFUTURE` changes to a series, keyed by the first occurrence that each change affects.
/// A value of `None` drops the affected occurrences, for example because they were cancelled.
type SeriesMoves = BTreeMap<Timestamp, Option<SeriesMove>>;

struct Reader<'a> {
    names: ZoneResolver<'a>,
    /// Time zone for all-day events, and for times that specify no zone.
    clock: TimeZone,
    /// Whether any event depends on the zone in `clock`.
    uses_clock: bool,
    /// Line numbers of overriding events that are ignored, because EXDATE removes the occurrence
    /// they override.
    replaced: BTreeSet<usize>,
    events: Events,
}

impl Reader<'_> {
    /// Reads all events. Returns how many were skipped because they cannot be read.
    fn read(&mut self, events: &[Event]) -> Result<usize, LineError> {
        let mut unread = 0;
        let mut instances: BTreeMap<&str, Vec<&Event>> = BTreeMap::new();
        for event in events.iter().filter(|event| !event.uid.is_empty() && event.instance.is_some())
        {
            instances.entry(&event.uid).or_default().push(event);
        }
        // Find the recurring events (series) that are rescheduled by an overriding event. If the
        // overriding event passed the filters, its series must be read too, even if the filters
        // exclude the series.
        let moving = events.iter().filter(|event| event.counts && event.future_range().is_some());
        let moved: BTreeSet<&str> = moving.map(|event| event.uid.as_str()).collect();
        // Read each recurring event (a series) before the events that override its occurrences,
        // because the series' excluded dates (EXDATE) make some overrides obsolete.
        let (single, series): (Vec<&Event>, Vec<&Event>) = events
            .iter()
            .filter(|event| {
                event.counts || event.instance.is_none() && moved.contains(event.uid.as_str())
            })
            .partition(|event| event.instance.is_some());
        for event in series.into_iter().chain(single) {
            let instances = match event.instance {
                None => instances.get(event.uid.as_str()).map_or(&[][..], Vec::as_slice),
                Some(_) => &[],
            };
            match self.add(event, instances) {
                Ok(()) => {}
                // Do not report unreadable events that are already over. Old calendars have many of
                // them, and they do not affect future runs.
                Err(Failure::Event(_)) if self.is_over(event) => {}
                Err(Failure::Event(problem)) => {
                    unread += usize::from(event.counts);
                    self.skip_event(event, problem);
                }
                Err(Failure::File(problem)) => return Err(problem),
            }
        }
        Ok(unread)
    }

    fn add(&mut self, event: &Event, instances: &[&Event]) -> Result<(), Failure> {
        if let Some(problem) = &event.problem {
            return Err(problem.clone().into());
        }
        if self.replaced.contains(&event.line) {
            return Ok(());
        }
        let start = event
            .start
            .as_ref()
            .ok_or_else(|| LineError::new(event.line, "the event has no DTSTART"))?;
        let series = self.parse_series(start)?;
        let length = self.parse_length(event, start, &series)?;
        let exceptions = self.collect_exceptions(event, instances, &series)?;
        let moves = self.collect_moves(instances, &series)?;
        let repeats =
            event.instance.is_none() && !(event.rules.is_empty() && event.dates.is_empty());
        let (times, periods) = if repeats {
            // Expand the series over a wider range than requested. An occurrence that begins before
            // `from` can end after `from`, and a rescheduled occurrence can enter the range from
            // either side.
            let mut reach = length.end_time(series.first, &series).millis_since(series.first);
            let mut ahead = 0;
            for (at, moved) in moves.iter().filter_map(|(at, moved)| Some((*at, moved.as_ref()?))) {
                reach = reach
                    .max(moved.length.end_time(moved.series.first, &moved.series).millis_since(at));
                ahead = at.plus_millis(DAY_MS).millis_since(moved.series.first).max(ahead);
            }
            let read = |line: &Line, text: &str| self.parse_instant(line, text, &series);
            let from = self.events.from.plus_millis(-reach - DAY_MS);
            let until = self.events.until.plus_millis(ahead);
            let times = self.names.work.expand_series(
                &series,
                &event.rules,
                &event.dates,
                &read,
                from,
                until,
            )?;
            (times, self.parse_periods(event, &series)?)
        } else {
            (vec![series.first], Vec::new())
        };
        let times = times.into_iter().map(|at| (at, length.end_time(at, &series), series.is_day));
        for (at, end, is_day) in
            times.chain(periods.into_iter().map(|period| (period.from, period.to, false)))
        {
            let (from, to, is_day) = match moves.range(..=at).next_back() {
                None if event.counts => (at, end, is_day),
                Some((_, Some(moved))) => {
                    let local = series.to_local(at).saturating_add(moved.shift);
                    let from =
                        local_to_instant(local, &moved.series.clock).unwrap_or(Timestamp::MAX);
                    (from, moved.length.end_time(from, &moved.series), moved.series.is_day)
                }
                _ => continue,
            };
            if repeats && from > self.events.until || is_exception(&exceptions, at, &series) {
                continue;
            }
            self.add_event_time(from, to, is_day);
            if self.events.days.len() + self.events.intervals.len() > EVENT_OCCURRENCES_MAX {
                return Err(too_many_times_error(start));
            }
        }
        if let Some(line) = event.instance.as_ref().filter(|line| line.parameter("RANGE").is_some())
            && event.future_range().is_none()
        {
            let what =
                "has a RANGE other than THISANDFUTURE; only this time of the series is moved";
            self.skip_event(event, line.problem_at_line(what));
        }
        Ok(())
    }

    /// Reads the RDATEs that have an end or a duration of their own.
    fn parse_periods(&self, event: &Event, series: &Series) -> Result<Vec<Interval>, Failure> {
        // An RDATE period always has a time of day, even if it belongs to a series of all-day
        // events.
        let timed = Series {
            first: series.first,
            clock: if series.is_day { &self.clock } else { &series.clock }.clone(),
            is_day: false,
        };
        let mut periods = Vec::new();
        for line in &event.dates {
            for (start, end) in line.items().filter_map(|item| item.split_once('/')) {
                let from = self.parse_instant(line, start, &timed)?;
                let to = if end.contains('P') {
                    EventLength::For(parse_duration(line, end)?).end_time(from, &timed)
                } else {
                    self.parse_instant(line, end, &timed)?
                };
                if to <= from {
                    return Err(line.problem_at_line("has a period that takes no time").into());
                }
                periods.push(Interval { from, to });
            }
        }
        Ok(periods)
    }

    /// Parses the events with `RANGE=THISANDFUTURE`, each of which overrides all later occurrences
    /// of `series`.
    fn collect_moves(
        &mut self,
        instances: &[&Event],
        series: &Series,
    ) -> Result<SeriesMoves, Failure> {
        let mut moves = SeriesMoves::new();
        for event in instances.iter().filter(|event| event.problem.is_none()) {
            let Some(line) = event.future_range() else { continue };
            match self.parse_move(event, line, series) {
                Ok((at, moved)) => drop(moves.insert(at, moved)),
                // Ignore this unreadable override here. It is reported later, when it is read as an
                // event of its own.
                Err(Failure::Event(_)) => {}
                Err(rejected) => return Err(rejected),
            }
        }
        Ok(moves)
    }

    fn parse_move(
        &mut self,
        event: &Event,
        line: &Line,
        old: &Series,
    ) -> Result<(Timestamp, Option<SeriesMove>), Failure> {
        let at = match self.parse_exception(line, &line.value, old)? {
            ExcludedOccurrence::At(at) => at,
            ExcludedOccurrence::Day(day) => {
                local_to_instant(day.to_datetime(old.to_local(old.first).time()), &old.clock)
                    .ok_or_else(|| out_of_range_error(line))?
            }
        };
        if !event.counts {
            return Ok((at, None));
        }
        let start =
            event.start.as_ref().ok_or_else(|| line.problem_at_line("has no DTSTART beside it"))?;
        let mut series = self.parse_series(start)?;
        let length = self.parse_length(event, start, &series)?;
        // Keep the time zone of the original series. When a series is moved, calendar programs give
        // its new start time in UTC, although the series still repeats in its original zone.
        if !series.is_day && !old.is_day {
            series.clock = old.clock.clone();
        }
        let shift = series.to_local(series.first).duration_since(old.to_local(at));
        Ok((at, Some(SeriesMove { shift, series, length })))
    }

    /// Whether an event is over. This works even for an event that cannot be read completely.
    fn is_over(&self, event: &Event) -> bool {
        let start = event.start.as_ref().and_then(|line| line.parse_date_or_time(&line.value).ok());
        let first = start.and_then(|moment| local_to_instant(moment.local, &TimeZone::UTC));
        let repeats = !(event.rules.is_empty() && event.dates.is_empty());
        !repeats
            && first.is_some_and(|first| {
                first.plus_millis(ASSUMED_EVENT_LENGTH_MAX_MS) < self.events.from
            })
    }

    fn skip_event(&mut self, event: &Event, problem: LineError) {
        self.events.left_out.push(SkippedEntry {
            line: problem.line,
            summary: event.summary.clone(),
            reason: problem.what,
        });
    }

    /// Adds an occurrence, unless it is already over.
    fn add_event_time(&mut self, from: Timestamp, to: Timestamp, is_day: bool) {
        // Keep all-day events one day longer. Their bounds are stored as UTC midnights, but in the
        // calendar's zone the day can end up to a day later.
        let over = to.plus_millis(if is_day { DAY_MS } else { 0 });
        if over <= self.events.from || to <= from {
            return;
        }
        if is_day {
            self.events.days.push((epoch_day(from), epoch_day(to)));
        } else {
            self.events.intervals.push(Interval { from, to });
        }
    }

    fn parse_series(&mut self, start: &Line) -> Result<Series, Failure> {
        let moment = start.parse_date_or_time(&start.value)?;
        let named = match moment.form {
            DateOrTimeKind::Local => self.resolve_line_zone(start)?,
            DateOrTimeKind::Day | DateOrTimeKind::Utc => Some(TimeZone::UTC),
        };
        self.uses_clock |= moment.form == DateOrTimeKind::Day || named.is_none();
        let clock = named.unwrap_or_else(|| self.clock.clone());
        let mut series =
            Series { first: Timestamp::EPOCH, clock, is_day: moment.form == DateOrTimeKind::Day };
        series.first = series.to_instant(moment).ok_or_else(|| out_of_range_error(start))?;
        Ok(series)
    }

    /// Returns the time zone in the line's TZID parameter, or `None` if the line has no TZID.
    fn resolve_line_zone(&self, line: &Line) -> Result<Option<TimeZone>, Failure> {
        let Some(name) = line.parameter("TZID") else {
            return Ok(None);
        };
        match self.names.find(name)? {
            Some(zone) => Ok(Some(zone.rules)),
            None => {
                let name = truncate_for_message(name);
                let what = "which the file does not define; expected an IANA or Windows name \
                            such as Europe/Zurich";
                Err(line.problem_at_line(format!("names time zone {name:?}, {what}")).into())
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
        let clock = match moment.form {
            DateOrTimeKind::Local if !series.is_day => self.resolve_line_zone(line)?,
            _ => None,
        };
        let at = match clock {
            Some(clock) => local_to_instant(moment.local, &clock),
            None => series.to_instant(moment),
        };
        at.ok_or_else(|| out_of_range_error(line).into())
    }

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
                let end = self.parse_instant(line, &line.value, series)?;
                (
                    line,
                    EventLength::To(
                        end,
                        series.to_local(end).duration_since(series.to_local(series.first)),
                    ),
                )
            }
            (None, Some(line)) => (line, EventLength::For(parse_duration(line, &line.value)?)),
            (None, None) => {
                return Err(start
                    .problem_at_line("has no DTEND or DURATION beside it, so it takes no time")
                    .into());
            }
        };
        let end = length.end_time(series.first, series);
        if end <= series.first {
            let what = if end == series.first {
                "ends the event when it begins, so it takes no time"
            } else {
                "ends the event before it begins"
            };
            return Err(line.problem_at_line(what).into());
        }
        Ok(length)
    }

    /// Returns the occurrences of a series that EXDATE removes, or that other events replace.
    fn collect_exceptions(
        &mut self,
        event: &Event,
        instances: &[&Event],
        series: &Series,
    ) -> Result<BTreeSet<ExcludedOccurrence>, Failure> {
        let mut exceptions = BTreeSet::new();
        for line in &event.exceptions {
            for item in line.items() {
                exceptions.insert(self.parse_exception(line, item, series)?);
            }
        }
        let mut moved = Vec::new();
        for instance in instances {
            let Some(line) = &instance.instance else { continue };
            self.names.work.spend(line, STEPS_PER_OVERRIDE_COMPARISON)?;
            match self.parse_exception(line, &line.value, series) {
                Ok(exception) => {
                    if exceptions.contains(&exception) {
                        self.replaced.insert(instance.line);
                    }
                    moved.push(exception);
                }
                // The RECURRENCE-ID is unreadable, so report it. Both the overriding event and the
                // original occurrence stay in the calendar.
                Err(Failure::Event(problem)) => self.skip_event(instance, problem),
                Err(rejected) => return Err(rejected),
            }
        }
        exceptions.extend(moved);
        Ok(exceptions)
    }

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

fn is_exception(exceptions: &BTreeSet<ExcludedOccurrence>, at: Timestamp, series: &Series) -> bool {
    if exceptions.is_empty() {
        return false;
    }
    let day = series.to_local(at).date();
    exceptions.contains(&ExcludedOccurrence::At(at))
        || exceptions.contains(&ExcludedOccurrence::Day(day))
}

fn out_of_range_error(line: &Line) -> LineError {
    line.problem_at_line("is outside the years 1 to 9999")
}

/// Returns the length of an all-day event, in days.
fn all_day_length(event: &Event, start: &Line, series: &Series) -> Result<EventLength, LineError> {
    let (line, days) = match (&event.end, &event.duration) {
        (Some(line), _) => {
            let end = line.parse_date_or_time(&line.value)?.local;
            // If the event ends partway through a day, count that whole day.
            let rest = i32::from(end.time() != Time::midnight());
            (line, days_since_epoch(end.date()) + rest - epoch_day(series.first))
        }
        (None, Some(line)) => {
            let span = parse_duration(line, &line.value)?;
            let hours = span.get_hours();
            if hours % 24 != 0 || span.get_minutes() != 0 || span.get_seconds() != 0 {
                let what =
                    "is not a number of whole days, but DTSTART is a day; expected for example P1D";
                return Err(line.problem_at_line(what));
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
        _ => Err(line.problem_at_line("ends the event before it begins")),
    }
}

/// Reads a duration of weeks, days, hours, minutes and seconds.
fn parse_duration(line: &Line, text: &str) -> Result<Span, LineError> {
    let text = text.trim_start_matches('+');
    // `Span` also parses years, months and negative durations, which are not valid here.
    let span = text.parse::<Span>().ok().filter(|span| {
        text.starts_with('P')
            && !span.is_negative()
            && span.get_years() == 0
            && span.get_months() == 0
    });
    span.ok_or_else(|| {
        let text = truncate_for_message(text);
        line.problem_at_line(format!(
            "{text:?} is not a duration; expected for example P1D or PT2H30M"
        ))
    })
}

/// Returns the number of a day, counted from 1970-01-01.
fn days_since_epoch(date: Date) -> i32 {
    let epoch = jiff::civil::date(1970, 1, 1);
    // The subtraction cannot fail, because both dates are in the range that jiff supports.
    date.since((Unit::Day, epoch)).map_or(0, |span| span.get_days())
}
