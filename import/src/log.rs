//! Parses lines from syslog and `journalctl`. It extracts each line's time, and detects job starts
//! and machine boots.
//!
//! Classic syslog lines have neither a year nor a UTC offset, so the parser infers both from the
//! current time and the previous line.

use jiff::tz::TimeZone;
use sched_core::Timestamp;
use serde_json::Value;

use crate::clock::from_jiff;

const MONTHS: [&str; 12] =
    ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];
/// When the year of a log line is inferred, the resulting time may lie this far in the future. This
/// tolerates a wrong time zone or clock.
const FUTURE_MS_MAX: i64 = 86_400_000;
/// Lines may be out of order by this much. A larger step backwards means that the clock was set
/// back.
const DISORDER_MS_MAX: i64 = 5000;
/// Start of the year 2000. Lines with an earlier time are rejected, because they come from a
/// machine that booted without a valid clock.
const EARLIEST: Timestamp = Timestamp::from_millis(946_684_800_000);

/// The event that a log line reports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Event {
    /// Cron has started a command.
    Command {
        user: String,
        command: String,
    },
    /// systemd is starting a unit. The string is the unit's name, or its description if the line
    /// has no name.
    Starting(String),
    /// systemd has started a unit. A service with `Type=simple` logs only this event, and no
    /// `Starting`.
    Started(String),
    /// The machine has booted.
    Boot,
    Other,
}

/// Parses the lines of one log, from first to last.
#[derive(Clone)]
pub(crate) struct LineParser {
    zone: TimeZone,
    now: Timestamp,
    previous: Timestamp,
    boot_id: Option<String>,
    /// The most recent host name seen in the log.
    pub(crate) host: String,
}

impl LineParser {
    pub(crate) fn new(zone: TimeZone, now: Timestamp) -> Self {
        Self { zone, now, previous: Timestamp::MIN, boot_id: None, host: String::new() }
    }

    /// Returns the time of a line, if it has one, and its event. Returns `None` if the line is not
    /// understood.
    pub(crate) fn parse(&mut self, line: &str) -> Option<(Option<Timestamp>, Event)> {
        if line.starts_with("-- Boot ") || line.starts_with("-- Reboot ") {
            return Some((None, Event::Boot));
        }
        // Ignore empty lines, `journalctl`'s own `-- ` notes, and the continuation lines of
        // multi-line messages.
        if line.is_empty() || line.starts_with("-- ") || line.starts_with(' ') {
            return Some((None, Event::Other));
        }

        let (at, event) =
            if line.starts_with('{') { self.parse_json(line)? } else { self.parse_text(line)? };
        self.previous = at;
        (at >= EARLIEST).then_some((Some(at), event))
    }

    fn parse_json(&mut self, line: &str) -> Option<(Timestamp, Event)> {
        let entry: Value = serde_json::from_str(line).ok()?;
        let field = |name: &str| entry.get(name).and_then(Value::as_str).unwrap_or_default();
        let at = Timestamp::from_millis(field("__REALTIME_TIMESTAMP").parse::<i64>().ok()? / 1000);
        if !field("_HOSTNAME").is_empty() {
            field("_HOSTNAME").clone_into(&mut self.host);
        }

        let before = self.boot_id.replace(field("_BOOT_ID").to_owned());
        let event = parse_message(field("SYSLOG_IDENTIFIER"), field("_PID"), field("MESSAGE"));
        let is_boot = event == Event::Other && before.is_some_and(|id| id != field("_BOOT_ID"));
        Some((at, if is_boot { Event::Boot } else { event }))
    }

    /// Reads `TIME HOST PROGRAM[PID]: MESSAGE`.
    fn parse_text(&mut self, line: &str) -> Option<(Timestamp, Event)> {
        let (first, rest) = split_word(line);
        let (at, rest) = match MONTHS.iter().zip(1_i8..).find(|(name, _)| **name == first) {
            Some((_, month)) => {
                let (day, rest) = split_word(rest);
                let (time, rest) = split_word(rest);
                (self.latest_instant(month, day.parse().ok()?, time.parse().ok()?)?, rest)
            }
            None => (from_jiff(first.parse().ok()?), rest),
        };

        let (host, rest) = split_word(rest);
        if !host.is_empty() {
            host.clone_into(&mut self.host);
        }

        let (tag, message) = split_word(rest);
        let tag = tag.trim_end_matches([':', ']']);
        let (program, pid) = tag.split_once('[').unwrap_or((tag, ""));
        Some((at, parse_message(program, pid, message)))
    }

    /// Infers the year: returns the most recent instant with this local date and time. If a clock
    /// change makes the local time ambiguous, the time of the previous line decides which instant
    /// is meant.
    fn latest_instant(&self, month: i8, day: i8, time: jiff::civil::Time) -> Option<Timestamp> {
        let this_year = crate::clock::to_local_time(&self.zone, self.now).year();
        // Search four years back, because the last 29 February can be that long ago.
        (this_year - 4..=this_year + 1).rev().find_map(|year| {
            let local = jiff::civil::Date::new(year, month, day).ok()?.to_datetime(time);
            let earlier = from_jiff(self.zone.to_ambiguous_timestamp(local).earlier().ok()?);
            let at = if self.previous.millis_since(earlier) > DISORDER_MS_MAX {
                from_jiff(self.zone.to_ambiguous_timestamp(local).later().ok()?)
            } else {
                earlier
            };
            (at.millis_since(self.now) <= FUTURE_MS_MAX).then_some(at)
        })
    }
}

fn split_word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_once(' ').unwrap_or((text, ""));
    (word, rest.trim_start())
}

fn parse_message(program: &str, pid: &str, message: &str) -> Event {
    let event = match program.to_ascii_lowercase().trim_start_matches("/usr/sbin/") {
        "cron" | "crond" if message == "(CRON) INFO (Running @reboot jobs)" => Some(Event::Boot),
        "cron" | "crond" => parse_cron_message(message),
        // Accept only PID 1, because other `systemd` processes manage the units of individual
        // users.
        "systemd" if pid == "1" => parse_systemd_message(message),
        "kernel" if message.contains("Linux version ") => Some(Event::Boot),
        _ => None,
    };
    event.unwrap_or(Event::Other)
}

/// Parses a cron log message, `(USER) CMD (COMMAND)`. With `cron -L 8`, the command has the prefix
/// `[PID] `, which is removed.
fn parse_cron_message(message: &str) -> Option<Event> {
    let (user, rest) = split_word(message);
    let command = rest.strip_prefix("CMD (")?.strip_suffix(')')?;

    let numbered = command.strip_prefix('[').and_then(|rest| rest.split_once("] "));
    let numbered = numbered.filter(|(pid, _)| pid.parse::<u32>().is_ok());
    Some(Event::Command {
        user: user.trim_matches(['(', ')']).to_owned(),
        command: normalize_command(numbered.map_or(command, |(_, command)| command)),
    })
}

/// Reads `Starting NAME - DESCRIPTION...` and `Started NAME - DESCRIPTION.`. Either `NAME` or
/// `DESCRIPTION` may be absent.
fn parse_systemd_message(message: &str) -> Option<Event> {
    let (verb, rest) = split_word(message);
    let rest = rest.trim_end_matches('.');
    let (name, _) = split_word(rest);
    let is_name = name.ends_with(".service") || name.ends_with(".timer");
    let unit = if is_name { name } else { rest };
    match verb {
        "Starting" => Some(Event::Starting(unit.to_owned())),
        "Started" => Some(Event::Started(unit.to_owned())),
        _ => None,
    }
}

/// Converts a command from a crontab into the form that [`Event::Command`] holds. Cron logs a
/// command only up to its first unescaped `%`.
pub(crate) fn logged_command(written: &str) -> String {
    let mut is_escaped = false;
    let end = written.chars().take_while(|c| {
        let is_end = *c == '%' && !is_escaped;
        is_escaped = *c == '\\' && !is_escaped;
        !is_end
    });
    normalize_command(&end.collect::<String>())
}

/// Escapes unprintable bytes as cron does in its log. All backslashes are removed, because cron
/// versions differ in which backslashes they log.
fn normalize_command(command: &str) -> String {
    let mut text = String::new();
    for byte in command.bytes() {
        match byte {
            b'\\' => {}
            0..32 | 127 => text.extend(['^', char::from(byte ^ 64)]),
            128.. => text.push_str(&format!("{byte:03o}")),
            _ => text.push(char::from(byte)),
        }
    }
    text.trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parser() -> LineParser {
        let zone = jiff::tz::TimeZoneDatabase::bundled().get("Europe/Berlin");
        LineParser::new(zone.expect("a zone"), instant("2027-01-02T12:00:00Z"))
    }

    fn instant(text: &str) -> Timestamp {
        text.parse().expect("an instant")
    }

    #[test]
    fn every_format_gives_the_same_start() {
        let start = Event::Command { user: "ann".to_owned(), command: "backup (all)".to_owned() };
        for line in [
            "Dec  1 03:00:01 web1 CRON[81]: (ann) CMD (backup (all))",
            "Dec 01 03:00:01.000200 web1 CROND[81]: (ann) CMD (   backup (all) )",
            "Dec  1 03:00:01 web1 /USR/SBIN/CRON[81]: (ann) CMD ([82] backup (all))",
            "2026-12-01T03:00:01.000200+01:00 web1 CRON[81]: (ann) CMD (backup (all))",
            "2026-12-01T04:00:01+0200 web1 CRON[81]: (ann) CMD (backup (all))",
            concat!(
                r#"{"__REALTIME_TIMESTAMP":"1796090401000200","SYSLOG_IDENTIFIER":"CRON","#,
                r#""MESSAGE":"(ann) CMD (backup (all))"}"#,
            ),
        ] {
            let expected = (Some(instant("2026-12-01T02:00:01Z")), start.clone());
            assert_eq!(parser().parse(line), Some(expected), "{line}");
        }
    }

    #[test]
    fn only_starts_and_boots_are_events() {
        let starting = |unit: &str| Event::Starting(unit.to_owned());
        for (message, expected) in [
            ("systemd[1]: Starting a.service - Rotate logs...", starting("a.service")),
            ("systemd[1]: Starting a.service...", starting("a.service")),
            ("systemd[1]: Starting Rotate logs...", starting("Rotate logs")),
            ("systemd[1]: Started a.timer - A.", Event::Started("a.timer".to_owned())),
            ("systemd[1]: Finished a.service - Rotate logs.", Event::Other),
            ("systemd[900]: Starting a.service...", Event::Other),
            ("CROND[5]: (root) CMDEND (backup)", Event::Other),
            ("CROND[5]: (root) CMDOUT (x) CMD (backup)", Event::Other),
            ("sshd[5]: (root) CMD (backup)", Event::Other),
            ("cron[5]: (CRON) INFO (Running @reboot jobs)", Event::Boot),
            ("kernel: [    0.000000] Linux version 6.1.0", Event::Boot),
        ] {
            let parsed = parser().parse(&format!("Dec  1 03:00:01 web1 {message}"));
            assert_eq!(parsed.map(|(_, event)| event), Some(expected), "{message}");
        }

        for line in ["hello", "Feb 30 03:00:01 a b: c", "1970-01-01T00:00:05Z a b: c", "{}"] {
            assert_eq!(parser().parse(line), None, "{line}");
        }
    }

    #[test]
    fn local_times_get_their_year_and_their_pass_of_a_repeated_hour() {
        let mut parser = parser();
        for (time, expected) in [
            ("Oct 25 02:30:00", "2026-10-25T00:30:00Z"),
            ("Oct 25 02:00:00", "2026-10-25T01:00:00Z"),
            ("Oct 25 02:30:00", "2026-10-25T01:30:00Z"),
            ("Dec 31 23:59:00", "2026-12-31T22:59:00Z"),
            ("Jan  1 00:01:00", "2026-12-31T23:01:00Z"),
            ("Feb 29 12:00:00", "2024-02-29T11:00:00Z"),
        ] {
            let parsed = parser.parse(&format!("{time} web1 a: b"));
            assert_eq!(parsed, Some((Some(instant(expected)), Event::Other)), "{time}");
        }
    }

    #[test]
    fn written_command_equals_the_logged_one() {
        for (written, logged) in [
            (r"date +\%d", "date +%d"),
            (r"date +\%d", r"date +\%d"),
            ("mail ann %Hello%", "mail ann "),
            (r"echo \\%input", r"echo \"),
            ("a\tb é", r"a^Ib \303\251"),
        ] {
            assert_eq!(logged_command(written), normalize_command(logged), "{written}");
        }
    }
}
