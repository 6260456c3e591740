//! Groups the lines of an iCalendar file into events and time zone definitions.
//!
//! A file is a tree of *components*, each between `BEGIN:NAME` and `END:NAME`, and every other line
//! is a *property* of the innermost component. An event keeps its time properties as unparsed
//! lines, because they can name a zone that the file defines further down.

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
    pub(super) recurrence_id: Option<Line>,
    /// The RRULE lines.
    pub(super) rules: Vec<Line>,
    /// The RDATE lines, which add single occurrences.
    pub(super) dates: Vec<Line>,
    /// The EXDATE lines, which remove single occurrences.
    pub(super) exceptions: Vec<Line>,

    /// Whether the event passes the filters and is not cancelled.
    pub(super) is_selected: bool,
    /// Why the event cannot be read.
    pub(super) error: Option<LineError>,
    cancelled: bool,
    /// Summary, categories and description in lower case, for the filters.
    text: String,
}

impl Event {
    /// Stores a property of the event. An unsupported or repeated time property makes the event
    /// unreadable.
    fn add_property(&mut self, line: Line, options: &Options<'_>) {
        match line.name.as_str() {
            "DTSTART" => set_once(&mut self.start, line, &mut self.error),
            "DTEND" => set_once(&mut self.end, line, &mut self.error),
            "DURATION" => set_once(&mut self.duration, line, &mut self.error),
            "RECURRENCE-ID" => set_once(&mut self.recurrence_id, line, &mut self.error),

            "RRULE" => self.rules.push(line),
            "RDATE" => self.dates.push(line),
            "EXDATE" => self.exceptions.push(line),
            "EXRULE" => {
                let message = "is not supported; expected EXDATE for each exception";
                self.error = Some(line.error_at_line(message));
            }

            "STATUS" => self.cancelled = line.value.eq_ignore_ascii_case("CANCELLED"),
            "UID" => self.uid = line.value,
            "SEQUENCE" => self.sequence = line.value.parse().unwrap_or(0),
            "SUMMARY" | "CATEGORIES" | "DESCRIPTION" => self.add_text(&line, options),

            // Other properties do not affect the time of an event.
            _ => {}
        }
    }

    /// Keeps the text of a property for the filters, and the summary for messages.
    fn add_text(&mut self, line: &Line, options: &Options<'_>) {
        let text = line.text();

        let has_filters = !options.only.is_empty() || !options.except.is_empty();
        if has_filters {
            self.text.push_str(&text.to_lowercase());
            self.text.push('\n');
        }

        if line.name == "SUMMARY" {
            self.summary = truncate_for_message(text.trim());
        }
    }

    /// Whether the event has an RRULE or an RDATE.
    pub(super) fn has_recurrence(&self) -> bool {
        !self.rules.is_empty() || !self.dates.is_empty()
    }

    /// Returns the RECURRENCE-ID line if it has `RANGE=THISANDFUTURE`, which means that the event
    /// also replaces all later occurrences of the series.
    pub(super) fn future_range(&self) -> Option<&Line> {
        let is_future = |range: &str| range.eq_ignore_ascii_case("THISANDFUTURE");
        let line = self.recurrence_id.as_ref()?;
        line.parameter("RANGE").is_some_and(is_future).then_some(line)
    }

    /// Selects the event if it is not cancelled and passes the filters `only` and `except`.
    fn apply_filters(&mut self, options: &Options<'_>) {
        let matches_any =
            |texts: &[String]| texts.iter().any(|text| self.text.contains(&text.to_lowercase()));
        self.is_selected = !self.cancelled
            && (options.only.is_empty() || matches_any(options.only))
            && !matches_any(options.except);

        // Only the filters need the text.
        self.text = String::new();
    }

    /// Returns the identity that all versions of an event share.
    fn identity(&self) -> (String, String) {
        let recurrence_id = self.recurrence_id.as_ref().map(|line| line.value.clone());
        (self.uid.clone(), recurrence_id.unwrap_or_default())
    }
}

/// Stores a property that an event may have only once. A second line sets `error` instead.
fn set_once(property: &mut Option<Line>, line: Line, error: &mut Option<LineError>) {
    match property {
        Some(first) => {
            let message = format!("is given twice, first in line {}", first.number);
            *error = Some(line.error_at_line(message));
        }
        None => *property = Some(line),
    }
}

/// A component whose END has not been read yet.
#[derive(Debug)]
struct OpenComponent {
    name: String,
    /// Line number of its BEGIN.
    line: usize,
}

/// Content of a file.
#[derive(Debug, Default)]
pub(super) struct File {
    pub(super) events: Vec<Event>,
    pub(super) definitions: BTreeMap<String, ZoneDefinition>,
    /// Default time zone for the whole file, from X-WR-TIMEZONE.
    pub(super) zone: Option<String>,
    pub(super) left_out: Vec<SkippedEntry>,

    /// The components around the current line, with the outermost first.
    open: Vec<OpenComponent>,
    /// Number of VEVENTs that have begun.
    event_count: usize,
    /// The VEVENT that is being read.
    event: Option<Event>,
    /// The VTIMEZONE that is being read.
    definition: ZoneDefinition,
    /// The TZID of that VTIMEZONE.
    definition_name: String,
    /// The STANDARD or DAYLIGHT section that is being read.
    observance: Observance,
}

impl File {
    /// Parses an iCalendar file.
    ///
    /// # Errors
    /// Fails if the file is not a calendar, is incomplete, or is too large. Any other error
    /// affects only the event in which it occurs.
    pub(super) fn read(bytes: &[u8], options: &Options<'_>) -> Result<Self, LineError> {
        let bytes = decode_text_with_bom(bytes);
        let mut file = Self::default();
        let mut is_calendar = false;

        for (number, line_bytes) in unfold_lines(&bytes) {
            let line = Line::parse(number, &line_bytes);
            if !is_calendar && !line.as_ref().is_some_and(begins_calendar) {
                let excerpt = truncate_for_message(&decode_line(&line_bytes));
                let message = format!("expected BEGIN:VCALENDAR, found {excerpt:?}");
                return Err(LineError::new(number, message));
            }
            is_calendar = true;

            match line {
                Some(line) => file.read_line(line, options)?,
                None => file.read_malformed_line(number, &line_bytes),
            }
        }

        if let Some(OpenComponent { name, line }) = file.open.first() {
            return Err(LineError::new(*line, format!("{name} has no END; the file is cut off")));
        }
        if !is_calendar {
            return Err(LineError::new(1, "the file is empty; expected BEGIN:VCALENDAR"));
        }

        file.drop_replaced_versions();
        Ok(file)
    }

    /// Opens or closes a component, or adds a property to the innermost open component.
    fn read_line(&mut self, line: Line, options: &Options<'_>) -> Result<(), LineError> {
        let component = self.open.last().map_or("", |component| component.name.as_str());
        match (line.name.as_str(), component) {
            ("BEGIN", _) => self.read_begin_line(&line, options)?,
            ("END", _) => self.read_end_line(&line, options),
            (_, "VEVENT") => {
                if let Some(event) = &mut self.event {
                    event.add_property(line, options);
                }
            }
            ("X-WR-TIMEZONE", "VCALENDAR") => self.zone = Some(line.text()),
            ("TZID", "VTIMEZONE") => self.definition_name = line.text(),
            ("X-LIC-LOCATION", "VTIMEZONE") => self.definition.location = Some(line.text()),
            (_, "STANDARD" | "DAYLIGHT") => self.observance.add_property(line),
            // Ignore other properties, such as those of to-dos and alarms.
            _ => {}
        }
        Ok(())
    }

    /// Ignores a malformed line, because it is usually the rest of a badly folded description. Only
    /// a malformed time property makes its event unreadable.
    fn read_malformed_line(&mut self, number: usize, bytes: &[u8]) {
        if let Some(event) = &mut self.event
            && is_time_property(bytes)
        {
            let excerpt = truncate_for_message(&decode_line(bytes));
            let message = format!("{excerpt:?} is not NAME:VALUE");
            event.error = Some(LineError::new(number, message));
        }
    }

    /// Opens a component, unless the file has too many events or is nested too deeply.
    fn read_begin_line(&mut self, line: &Line, options: &Options<'_>) -> Result<(), LineError> {
        let name = line.value.to_ascii_uppercase();
        if name == "VEVENT" {
            self.event_count += 1;
        }

        if self.event_count > EVENTS_MAX {
            let message = format!(
                "there are more than {EVENTS_MAX} events; split the file into several calendars"
            );
            return Err(LineError::new(line.number, message));
        }
        if self.open.len() == DEPTH_MAX {
            let message =
                format!("more than {DEPTH_MAX} components are open, at least one END is missing");
            return Err(LineError::new(line.number, message));
        }

        self.begin_component(&name, line.number, options);
        self.open.push(OpenComponent { name, line: line.number });
        Ok(())
    }

    /// Closes the innermost component that the line names, and all components inside it. The line
    /// is ignored if no such component is open.
    fn read_end_line(&mut self, line: &Line, options: &Options<'_>) {
        let name = line.value.to_ascii_uppercase();
        if !self.open.iter().any(|component| component.name == name) {
            return;
        }

        while let Some(component) = self.open.pop() {
            let is_complete = component.name == name;
            self.end_component(&component.name, is_complete, options);
            if is_complete {
                break;
            }
        }
    }

    /// Prepares to read the properties of a component that begins in `line`.
    fn begin_component(&mut self, name: &str, line: usize, options: &Options<'_>) {
        match name {
            "VEVENT" => {
                // Close the previous event if its END is missing.
                let is_complete = false;
                self.end_component(name, is_complete, options);
                self.event = Some(Event { line, ..Event::default() });
            }
            "VTIMEZONE" => {
                self.definition = ZoneDefinition { line, ..ZoneDefinition::default() };
                self.definition_name.clear();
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

    /// Stores the component that was being read. `is_complete` says whether it had its own END.
    fn end_component(&mut self, name: &str, is_complete: bool, options: &Options<'_>) {
        match name {
            "VEVENT" => {
                let Some(mut event) = self.event.take() else { return };
                if !is_complete {
                    event.error = Some(LineError::new(event.line, "the event has no END:VEVENT"));
                }
                event.apply_filters(options);
                self.events.push(event);
            }
            "STANDARD" | "DAYLIGHT" => {
                let observance = std::mem::take(&mut self.observance);
                self.definition.observances.push(observance);
            }
            "VTIMEZONE" => {
                let zone_name = std::mem::take(&mut self.definition_name);
                let definition = std::mem::take(&mut self.definition);
                self.definitions.entry(zone_name).or_insert(definition);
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

fn begins_calendar(line: &Line) -> bool {
    line.name == "BEGIN" && line.value.eq_ignore_ascii_case("VCALENDAR")
}
