//! The events of a file, with their times.

use std::collections::BTreeMap;
use std::fmt;

use sched_core::Timestamp;
use sched_core::schedule::Zones;
use sched_core::text::{decode_text_with_bom, truncate_for_message};

use super::line::{Line, LineError, decode_line, is_time_property, unfold_lines};
use super::zone::{Observance, ZoneDefinition};

/// Maximum number of events in a file: enough for a lifetime of meetings.
const EVENTS_MAX: usize = 50_000;
/// Maximum nesting depth of components. Real files have three levels.
const DEPTH_MAX: usize = 16;

/// Options for reading a file.
pub struct Options<'a> {
    /// Time zone data.
    pub zones: &'a dyn Zones,
    /// IANA zone of all-day events and of times without a zone. If `None`, it is taken from the
    /// file.
    pub zone: Option<&'a str>,
    /// Events that end before this instant are dropped.
    pub from: Timestamp,
    /// Recurring events are expanded into occurrences up to this time.
    pub until: Timestamp,
    /// Keeps only events whose summary, categories or description contain one of these strings. If
    /// empty, keeps all.
    pub only: &'a [String],
    /// Drops events that contain one of these strings.
    pub except: &'a [String],
    /// Maximum number of search steps for evaluating recurrence rules, for example
    /// [`RECURRENCE_STEPS_MAX`](super::RECURRENCE_STEPS_MAX).
    pub steps: u64,
}

/// An event or component that could not be read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SkippedEntry {
    /// Line in the file, from 1.
    pub line: usize,
    /// Summary of the event, shortened if it is long.
    pub summary: String,
    /// Message that says what is wrong and what would be accepted.
    pub reason: String,
}

impl fmt::Display for SkippedEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}", self.line)?;
        if !self.summary.is_empty() {
            write!(f, " ({})", self.summary)?;
        }
        write!(f, ": {}", self.reason)
    }
}

/// A VEVENT.
#[derive(Debug, Default)]
pub(super) struct Event {
    pub(super) line: usize,
    pub(super) uid: String,
    /// SUMMARY, shortened for use in messages.
    pub(super) summary: String,
    /// Version of the event.
    pub(super) sequence: i64,
    pub(super) start: Option<Line>,
    pub(super) end: Option<Line>,
    pub(super) duration: Option<Line>,
    /// The RECURRENCE-ID line. If it is present, this event replaces one occurrence of a recurring
    /// event, and the line identifies that occurrence.
    pub(super) instance: Option<Line>,
    pub(super) rules: Vec<Line>,
    pub(super) dates: Vec<Line>,
    pub(super) exceptions: Vec<Line>,
    /// Whether the event passes the filters and is not cancelled.
    pub(super) counts: bool,
    /// Why the event cannot be read.
    pub(super) problem: Option<LineError>,
    cancelled: bool,
    /// Summary, categories and description in lower case, for the filters.
    text: String,
}

impl Event {
    fn add_property(&mut self, line: Line, options: &Options<'_>) {
        let slot = match line.name.as_str() {
            "DTSTART" => &mut self.start,
            "DTEND" => &mut self.end,
            "DURATION" => &mut self.duration,
            "RECURRENCE-ID" => &mut self.instance,
            "RRULE" => return self.rules.push(line),
            "RDATE" => return self.dates.push(line),
            "EXDATE" => return self.exceptions.push(line),
            "EXRULE" => {
                self.problem = Some(
                    line.problem_at_line("is not supported; expected EXDATE for each exception"),
                );
                return;
            }
            "STATUS" => {
                self.cancelled = line.value.eq_ignore_ascii_case("CANCELLED");
                return;
            }
            "UID" => {
                self.uid = line.value;
                return;
            }
            "SEQUENCE" => {
                self.sequence = line.value.parse().unwrap_or(0);
                return;
            }
            "SUMMARY" | "CATEGORIES" | "DESCRIPTION" => {
                let text = line.text();
                if !options.only.is_empty() || !options.except.is_empty() {
                    self.text.push_str(&text.to_lowercase());
                    self.text.push('\n');
                }
                if line.name == "SUMMARY" {
                    self.summary = truncate_for_message(text.trim());
                }
                return;
            }
            // Other properties do not affect the time of an event.
            _ => return,
        };
        match slot {
            Some(first) => {
                let what = format!("is given twice, first in line {}", first.number);
                self.problem = Some(line.problem_at_line(what));
            }
            None => *slot = Some(line),
        }
    }

    /// Returns the RECURRENCE-ID line if it has `RANGE=THISANDFUTURE`, which means that the event
    /// also replaces all later occurrences of the series.
    pub(super) fn future_range(&self) -> Option<&Line> {
        let is_future = |range: &str| range.eq_ignore_ascii_case("THISANDFUTURE");
        let line = self.instance.as_ref()?;
        line.parameter("RANGE").is_some_and(is_future).then_some(line)
    }

    /// Sets `counts` to true if the event is not cancelled and passes the filters `only` and
    /// `except`.
    fn apply_filters(&mut self, options: &Options<'_>) {
        let has =
            |texts: &[String]| texts.iter().any(|text| self.text.contains(&text.to_lowercase()));
        self.counts = !self.cancelled
            && (options.only.is_empty() || has(options.only))
            && !has(options.except);
        self.text = String::new();
    }

    /// Returns the identity that all versions of an event share.
    fn identity(&self) -> (String, String) {
        let instance = self.instance.as_ref().map(|line| line.value.clone());
        (self.uid.clone(), instance.unwrap_or_default())
    }
}

/// Content of a file.
#[derive(Debug, Default)]
pub(super) struct File {
    pub(super) events: Vec<Event>,
    pub(super) definitions: BTreeMap<String, ZoneDefinition>,
    /// Default time zone for the whole file, from X-WR-TIMEZONE.
    pub(super) zone: Option<String>,
    pub(super) left_out: Vec<SkippedEntry>,
    /// The VEVENT that is being read. The next two fields hold the current VTIMEZONE and its
    /// current STANDARD or DAYLIGHT section.
    event: Option<Event>,
    definition: (String, ZoneDefinition),
    observance: Observance,
}

impl File {
    /// Parses an iCalendar file.
    ///
    /// # Errors
    /// Fails if the file is not a calendar, is incomplete, or is too large. Any other problem
    /// affects only the event in which it occurs.
    pub(super) fn read(bytes: &[u8], options: &Options<'_>) -> Result<Self, LineError> {
        let bytes = decode_text_with_bom(bytes);
        let mut file = Self::default();
        let mut open: Vec<(String, usize)> = Vec::new();
        let mut is_calendar = false;
        let mut events = 0;
        for (number, bytes) in unfold_lines(&bytes) {
            let line = Line::new(number, &bytes);
            let begins =
                |line: &Line| line.name == "BEGIN" && line.value.eq_ignore_ascii_case("VCALENDAR");
            if !is_calendar && !line.as_ref().is_some_and(begins) {
                let found = truncate_for_message(&decode_line(&bytes));
                return Err(LineError::new(
                    number,
                    format!("expected BEGIN:VCALENDAR, found {found:?}"),
                ));
            }
            is_calendar = true;
            let Some(line) = line else {
                // A malformed line is usually the rest of a badly folded description. Ignore it
                // unless it is a time property.
                if let Some(event) = file.event.as_mut().filter(|_| is_time_property(&bytes)) {
                    let found = truncate_for_message(&decode_line(&bytes));
                    event.problem =
                        Some(LineError::new(number, format!("{found:?} is not NAME:VALUE")));
                }
                continue;
            };
            match (line.name.as_str(), open.last().map_or("", |(name, _)| name.as_str())) {
                ("BEGIN", _) => {
                    let name = line.value.to_ascii_uppercase();
                    events += usize::from(name == "VEVENT");
                    if events > EVENTS_MAX {
                        let what = format!(
                            "there are more than {EVENTS_MAX} events; split the file into \
                             several calendars"
                        );
                        return Err(LineError::new(number, what));
                    }
                    if open.len() == DEPTH_MAX {
                        let what = format!(
                            "more than {DEPTH_MAX} components are open, at least one END is \
                             missing"
                        );
                        return Err(LineError::new(number, what));
                    }
                    file.begin_component(&name, number, options);
                    open.push((name, number));
                }
                ("END", _) => {
                    let name = line.value.to_ascii_uppercase();
                    if let Some(index) = open.iter().rposition(|(open, _)| *open == name) {
                        for (ended, _) in open.drain(index..).rev() {
                            file.end_component(&ended, ended == name, options);
                        }
                    }
                }
                (_, "VEVENT") => {
                    if let Some(event) = &mut file.event {
                        event.add_property(line, options);
                    }
                }
                ("X-WR-TIMEZONE", "VCALENDAR") => file.zone = Some(line.text()),
                ("TZID", "VTIMEZONE") => file.definition.0 = line.text(),
                ("X-LIC-LOCATION", "VTIMEZONE") => file.definition.1.location = Some(line.text()),
                (_, "STANDARD" | "DAYLIGHT") => file.observance.add_property(line),
                // Ignore other properties, such as those of to-dos and alarms.
                _ => {}
            }
        }
        if let Some((name, number)) = open.first() {
            return Err(LineError::new(*number, format!("{name} has no END; the file is cut off")));
        }
        if !is_calendar {
            return Err(LineError::new(1, "the file is empty; expected BEGIN:VCALENDAR"));
        }
        file.drop_replaced_versions();
        Ok(file)
    }

    fn begin_component(&mut self, name: &str, line: usize, options: &Options<'_>) {
        match name {
            "VEVENT" => {
                // Close the previous event if its END is missing.
                self.end_component(name, false, options);
                self.event = Some(Event { line, ..Event::default() });
            }
            "VTIMEZONE" => {
                let definition = ZoneDefinition { line, ..ZoneDefinition::default() };
                self.definition = (String::new(), definition);
            }
            "STANDARD" | "DAYLIGHT" => self.observance = Observance::default(),
            "VFREEBUSY" | "VAVAILABILITY" => self.left_out.push(SkippedEntry {
                line,
                summary: String::new(),
                reason: format!("{name} is not supported; only VEVENTs close time"),
            }),
            _ => {}
        }
    }

    fn end_component(&mut self, name: &str, is_complete: bool, options: &Options<'_>) {
        match name {
            "VEVENT" => {
                let Some(mut event) = self.event.take() else { return };
                if !is_complete {
                    event.problem = Some(LineError::new(event.line, "the event has no END:VEVENT"));
                }
                event.apply_filters(options);
                self.events.push(event);
            }
            "STANDARD" | "DAYLIGHT" => {
                let observance = std::mem::take(&mut self.observance);
                self.definition.1.observances.push(observance);
            }
            "VTIMEZONE" => {
                let (name, definition) = std::mem::take(&mut self.definition);
                self.definitions.entry(name).or_insert(definition);
            }
            _ => {}
        }
    }

    /// Keeps only the newest version of each event, because some files contain several versions.
    fn drop_replaced_versions(&mut self) {
        let mut newest: BTreeMap<(String, String), i64> = BTreeMap::new();
        for event in self.events.iter().filter(|event| !event.uid.is_empty()) {
            let sequence = newest.entry(event.identity()).or_insert(event.sequence);
            *sequence = event.sequence.max(*sequence);
        }
        self.events.retain(|event| {
            event.uid.is_empty() || newest.get(&event.identity()) == Some(&event.sequence)
        });
    }
}
