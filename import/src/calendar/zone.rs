//! Resolves the time zone names in iCalendar files. A name can be an IANA name with an optional
//! vendor prefix, a Windows name, or a name that the file defines in a VTIMEZONE.
//!
//! A VTIMEZONE consists of *observances*, such as summer time and winter time. Each says when it
//! begins, as a recurring event, and gives the UTC offsets before and after that. To turn such a
//! definition into a jiff time zone, this module lists all of its clock changes, and encodes them
//! in TZif, the binary format of the IANA database.

use std::cell::RefCell;
use std::collections::BTreeMap;

use jiff::tz::{Offset, TimeZone};
use sched_core::Timestamp;
use sched_core::schedule::{Zones, to_unix_seconds};
use sched_core::text::truncate_for_message;
use windows_timezones::WindowsTimezone;

use super::line::{DateOrTimeKind, Line, LineError};
use super::times::{Failure, Series, StepBudget, local_to_instant};

/// Maximum length of a time zone name, in bytes. It is twice the length of the longest Windows zone
/// name.
const NAME_BYTES_MAX: usize = 255;

/// The recurring clock changes of a VTIMEZONE are computed from this instant on.
const EXPANSION_START: Timestamp = Timestamp::EPOCH;

/// The clock changes of a VTIMEZONE are computed for 30 years beyond the calendar's end, because
/// non-recurring events can lie after that end.
const EXPANSION_MARGIN_MS: i64 = 30 * 366 * 86_400_000;

/// Clock changes that are closer together than this are merged.
const CHANGE_SPACING_MIN_S: i64 = 86_400;

/// Placeholder zone abbreviation for the TZif data that is generated from a VTIMEZONE.
const ABBREVIATION: &[u8] = b"LCL\0";

/// A time zone that an iCalendar file refers to.
#[derive(Clone, Debug)]
pub(super) struct Zone {
    /// IANA name of the zone. It is `None` if the zone is defined only in the file.
    pub(super) name: Option<String>,
    pub(super) rules: TimeZone,
}

/// A VTIMEZONE.
#[derive(Debug, Default)]
pub(super) struct ZoneDefinition {
    pub(super) line: usize,
    /// An IANA name that libical adds (X-LIC-LOCATION).
    pub(super) location: Option<String>,
    pub(super) observances: Vec<Observance>,
}

/// A STANDARD or DAYLIGHT component of a VTIMEZONE. It says when the clock changes, and by how
/// much.
#[derive(Debug, Default)]
pub(super) struct Observance {
    start: Option<Line>,
    before: Option<Line>,
    after: Option<Line>,
    rules: Vec<Line>,
    dates: Vec<Line>,
}

impl Observance {
    pub(super) fn add_property(&mut self, line: Line) {
        match line.name.as_str() {
            "DTSTART" => self.start = Some(line),
            "TZOFFSETFROM" => self.before = Some(line),
            "TZOFFSETTO" => self.after = Some(line),
            "RRULE" => self.rules.push(line),
            "RDATE" => self.dates.push(line),
            _ => {}
        }
    }
}

/// A change of a local clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct OffsetChange {
    /// When the clock changes. It is the first field, so that changes sort by time.
    at_unix_seconds: i64,
    before: Offset,
    after: Offset,
}

/// The zones of a file, by name.
pub(super) struct ZoneResolver<'a> {
    pub(super) zones: &'a dyn Zones,
    pub(super) definitions: BTreeMap<String, ZoneDefinition>,
    /// The budget of the whole file. The rules of zones and those of events both draw on it.
    pub(super) budget: StepBudget,
    /// End of the calendar.
    pub(super) until: Timestamp,
    /// Cache of lookups, because a file repeats its zone names in each event.
    pub(super) cache: RefCell<BTreeMap<String, Result<Option<Zone>, Failure>>>,
}

impl ZoneResolver<'_> {
    /// Looks up a time zone by its name. Returns `None` if the name is unknown.
    ///
    /// # Errors
    /// Fails if the file defines the zone, but the definition cannot be read.
    pub(super) fn find(&self, name: &str) -> Result<Option<Zone>, Failure> {
        if name.len() > NAME_BYTES_MAX {
            return Ok(None);
        }

        let mut cache = self.cache.borrow_mut();
        let result = cache.entry(name.to_owned()).or_insert_with(|| self.look_up(name));
        result.clone()
    }

    /// Resolves a name without the cache. A standard zone is preferred to the file's definition.
    fn look_up(&self, name: &str) -> Result<Option<Zone>, Failure> {
        // Also try the text after each slash, because some programs put a prefix before the zone
        // name: "/mozilla.org/20070129_1/Asia/Tokyo".
        let suffixes = name.match_indices('/').map(|(at, _)| &name[at + 1..]);
        let mut candidates = std::iter::once(name).chain(suffixes);
        if let Some(zone) = candidates.find_map(|name| self.find_standard_zone(name)) {
            return Ok(Some(zone));
        }

        let Some(definition) = self.definitions.get(name) else {
            return Ok(None);
        };
        let location = definition.location.as_deref();
        if let Some(zone) = location.and_then(|name| self.find_standard_zone(name)) {
            return Ok(Some(zone));
        }

        let rules = definition.compile(name, &self.budget, self.until)?;
        Ok(Some(Zone { name: None, rules }))
    }

    /// Finds a zone by its IANA or Windows name.
    fn find_standard_zone(&self, name: &str) -> Option<Zone> {
        let iana = |name: &str| {
            let rules = self.zones.zone(name)?;
            let name = Some(name.to_owned());
            Some(Zone { name, rules })
        };
        if let Some(zone) = iana(name) {
            return Some(zone);
        }

        let windows_zone = name.parse::<WindowsTimezone>().ok()?;
        iana(windows_zone.tzdb_id())
    }
}

impl ZoneDefinition {
    /// Builds a time zone from this definition. Clock changes are computed up to
    /// `EXPANSION_MARGIN_MS` after `until`.
    fn compile(
        &self,
        name: &str,
        budget: &StepBudget,
        until: Timestamp,
    ) -> Result<TimeZone, Failure> {
        let end = until.plus_millis(EXPANSION_MARGIN_MS);
        let mut changes: Vec<OffsetChange> = Vec::new();
        for observance in &self.observances {
            changes.extend(self.expand_observance(observance, name, budget, end)?);
        }
        changes.sort_unstable();
        merge_close_changes(&mut changes);

        zone_from_changes(&changes).ok_or_else(|| self.incomplete_error(name))
    }

    /// Returns the clock changes of one observance, in no particular order. Its rules are expanded
    /// up to `end`. An error quotes the zone's `name`.
    fn expand_observance(
        &self,
        observance: &Observance,
        name: &str,
        budget: &StepBudget,
        end: Timestamp,
    ) -> Result<Vec<OffsetChange>, Failure> {
        let Observance {
            start: Some(start),
            before: Some(before),
            after: Some(after),
            rules,
            dates,
        } = observance
        else {
            return Err(self.incomplete_error(name));
        };
        let before = parse_offset(before)?;
        let after = parse_offset(after)?;

        // Local times are read with the offset from before the change.
        let zone_before = TimeZone::fixed(before);
        let parse_instant = |line: &Line, text: &str| -> Result<Timestamp, Failure> {
            let moment = line.parse_date_or_time(text)?;
            let is_utc = moment.form == DateOrTimeKind::Utc;
            let zone = if is_utc { TimeZone::UTC } else { zone_before.clone() };
            local_to_instant(moment.local, &zone).ok_or_else(|| self.incomplete_error(name))
        };

        let first = parse_instant(start, &start.value)?;
        let series = Series { first, zone: zone_before.clone(), is_day: false };
        let times =
            budget.expand_series(&series, rules, dates, &parse_instant, EXPANSION_START, end)?;

        let to_change =
            |at: Timestamp| OffsetChange { at_unix_seconds: to_unix_seconds(at), before, after };
        Ok(times.into_iter().map(to_change).collect())
    }

    fn incomplete_error(&self, name: &str) -> Failure {
        let name = truncate_for_message(name);
        let message = format!(
            "time zone {name:?} has no complete definition; expected for example Europe/Zurich"
        );
        Failure::Event(LineError::new(self.line, message))
    }
}

/// Merges sorted changes that are close together into one, which has the time of the first and ends
/// at the offset of the last. Many files start STANDARD and DAYLIGHT on the same day, and dense
/// changes would slow down every search.
fn merge_close_changes(changes: &mut Vec<OffsetChange>) {
    // `dedup_by` removes `later` if the closure returns true, so `kept` takes over its offset
    // first.
    changes.dedup_by(|later, kept| {
        let is_close = later.at_unix_seconds - kept.at_unix_seconds < CHANGE_SPACING_MIN_S;
        if is_close {
            kept.after = later.after;
        }
        is_close
    });
}

/// Reads an offset from UTC: `+0100`.
fn parse_offset(line: &Line) -> Result<Offset, LineError> {
    parse_offset_text(&line.value).ok_or_else(|| {
        let text = truncate_for_message(&line.value);
        let message = format!("{text:?} is not an offset from UTC; expected for example +0100");
        line.error_at_line(message)
    })
}

/// Reads `HHMM` or `HHMMSS`, with an optional sign.
fn parse_offset_text(text: &str) -> Option<Offset> {
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => (-1, digits),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    };
    if !matches!(digits.len(), 4 | 6) || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }

    let hours: i32 = digits[0..2].parse().ok()?;
    let minutes: i32 = digits[2..4].parse().ok()?;
    let seconds: i32 = digits.get(4..6).unwrap_or("0").parse().ok()?;
    Offset::from_seconds(sign * (hours * 3600 + minutes * 60 + seconds)).ok()
}

/// Builds a time zone from clock changes, which must be sorted by time. It encodes the changes in
/// the TZif format, which jiff then parses. Returns `None` if there are no changes, or if they have
/// more distinct offsets than TZif can hold.
fn zone_from_changes(changes: &[OffsetChange]) -> Option<TimeZone> {
    let first_offset = changes.first()?.before;
    let last_offset = changes.last()?.after;

    // List the distinct offsets. Each change refers to its offset by index. In TZif, the first
    // offset in this list applies to all times before the first clock change.
    let mut offsets = vec![first_offset];
    let mut offset_indexes = Vec::with_capacity(changes.len());
    for change in changes {
        let known_index = offsets.iter().position(|offset| *offset == change.after);
        let index = known_index.unwrap_or(offsets.len());
        if known_index.is_none() {
            offsets.push(change.after);
        }
        offset_indexes.push(u8::try_from(index).ok()?);
    }

    // TZif requires a legacy block with 32-bit times, so write a block without any clock changes.
    let mut data = tzif_header(0, 1)?;
    data.extend([0_u8; 6]);
    data.extend(ABBREVIATION);

    // Write the block with the clock changes.
    data.extend(tzif_header(changes.len(), offsets.len())?);
    data.extend(changes.iter().flat_map(|change| change.at_unix_seconds.to_be_bytes()));
    data.extend(offset_indexes);
    for offset in offsets {
        data.extend(offset.seconds().to_be_bytes());
        // Write two more TZif fields: the DST flag, which does not matter here, and the index of
        // the zone's abbreviation.
        data.extend([0_u8, 0]);
    }
    data.extend(ABBREVIATION);

    data.extend(tzif_footer(last_offset).as_bytes());
    TimeZone::tzif("file", &data).ok()
}

/// Returns the TZif footer, a POSIX TZ string with the offset that applies after the last change.
/// Without the footer, jiff repeats the last change forever.
fn tzif_footer(offset: Offset) -> String {
    // The sign is inverted, because POSIX counts offsets westwards.
    let sign = if offset.seconds() > 0 { '-' } else { '+' };

    let total_seconds = offset.seconds().abs();
    let hours = total_seconds / 3600;
    let minutes = total_seconds / 60 % 60;
    let seconds = total_seconds % 60;
    format!("\nLCL{sign}{hours}:{minutes:02}:{seconds:02}\n")
}

/// Returns the header for a TZif data block that holds the given numbers of clock changes and
/// offsets.
fn tzif_header(changes: usize, offsets: usize) -> Option<Vec<u8>> {
    let mut header = b"TZif2".to_vec();
    // The format's name and version are followed by 15 reserved bytes.
    header.resize(20, 0);

    // The first three counts are for UT indicators, standard time indicators and leap seconds.
    for count in [0, 0, 0, changes, offsets, ABBREVIATION.len()] {
        header.extend(u32::try_from(count).ok()?.to_be_bytes());
    }
    Some(header)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zone_is_built_from_its_changes() {
        let hours = |hours: i32| Offset::from_seconds(hours * 3600).expect("an offset");
        let change = |at_unix_seconds, before, after| OffsetChange {
            at_unix_seconds,
            before: hours(before),
            after: hours(after),
        };
        // 2027-03-28 and 2027-10-31, each at 01:00 in UTC.
        let zone = zone_from_changes(&[change(1_806_195_600, 1, 2), change(1_824_944_400, 2, 1)])
            .expect("a zone");

        for (second, expected) in [
            (0, 1),
            (1_806_195_599, 1),
            (1_806_195_600, 2),
            (1_824_944_399, 2),
            (1_824_944_400, 1),
            (9_000_000_000, 1),
        ] {
            let at = jiff::Timestamp::from_second(second).expect("an instant");
            assert_eq!(zone.to_offset(at), hours(expected), "{second}");
        }

        // The changes end, also for callers that ask for the next one.
        assert_eq!(zone.following(jiff::Timestamp::UNIX_EPOCH).take(5).count(), 2);
        assert!(zone_from_changes(&[]).is_none());
    }
}
