//! Human-readable formatting for times, durations and numbers.

use askama::Template;
use askama::filters::HtmlSafe;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use sched_core::time::rewrite_instants;
pub(crate) use sched_proto::show::{format_count, format_number};

const SECOND_MS: u64 = 1000;
const MINUTE_MS: u64 = 60 * SECOND_MS;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;

/// HTML in which all untrusted text is already escaped. Templates insert this type verbatim,
/// whereas they escape a plain `String`.
#[derive(Template, Clone, Default, Debug)]
#[template(source = "{{ self.0 }}", ext = "txt")]
pub(crate) struct Html(pub(crate) String);

impl HtmlSafe for Html {}

impl Html {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The current time, and the time zone of the person who views the page.
#[derive(Clone, Debug)]
pub(crate) struct ViewerClock {
    pub(crate) zone: TimeZone,
    /// Name of the zone.
    pub(crate) name: String,
    /// Time at which the page is rendered, in milliseconds since 1970.
    pub(crate) now: i64,
}

impl ViewerClock {
    /// Converts an instant to the viewer's time zone. Returns `None` if the year is outside the
    /// supported range.
    pub(crate) fn to_zoned(&self, unix_ms: i64) -> Option<ZonedDateTime> {
        let at = Timestamp::from_millisecond(unix_ms).ok()?;
        Some(at.to_zoned_datetime(self.zone.clone()))
    }

    /// Formats a time with a `strftime` pattern. Returns `?` if the time is out of range.
    pub(crate) fn format_with(&self, unix_ms: i64, format: &str) -> String {
        match self.to_zoned(unix_ms) {
            Some(at) => at.strftime(format).to_string(),
            None => "?".to_owned(),
        }
    }

    /// Formats a time compactly. Omits the date if the time is today.
    pub(crate) fn format_short(&self, unix_ms: i64) -> String {
        let date = self.to_zoned(unix_ms).map(|at| at.date());
        let today = self.to_zoned(self.now).map(|now| now.date());

        let format = if date == today {
            "%H:%M"
        } else if date.map(|date| date.year()) == today.map(|date| date.year()) {
            "%-d %b %H:%M"
        } else {
            "%Y-%m-%d %H:%M"
        };
        self.format_with(unix_ms, format)
    }

    /// Formats a time in the viewer's zone, for an input field.
    pub(crate) fn format_for_input(&self, unix_ms: i64) -> String {
        self.format_with(unix_ms, "%Y-%m-%d %H:%M")
    }

    /// Formats a time compactly, as an HTML `<time>` element.
    pub(crate) fn short_html(&self, unix_ms: i64) -> Html {
        self.time_element(unix_ms, &self.format_short(unix_ms))
    }

    /// Formats a time range as HTML. If `first` equals `last`, it shows only that time.
    pub(crate) fn range_html(&self, first: i64, last: i64) -> Html {
        if first == last {
            return self.short_html(last);
        }
        Html(format!("{} to {}", self.short_html(first), self.short_html(last)))
    }

    /// Returns a time as HTML, with its date and seconds.
    pub(crate) fn exact_html(&self, unix_ms: i64) -> Html {
        self.time_element(unix_ms, &self.format_with(unix_ms, "%Y-%m-%d %H:%M:%S"))
    }

    /// Formats a future start time as HTML, including the weekday. The seconds are omitted if they
    /// are 0.
    pub(crate) fn start_html(&self, unix_ms: i64) -> Html {
        let is_whole_minute = unix_ms.unsigned_abs() % MINUTE_MS < SECOND_MS;
        let format = if is_whole_minute { "%a %-d %b %Y, %H:%M" } else { "%a %-d %b %Y, %H:%M:%S" };
        self.time_element(unix_ms, &self.format_with(unix_ms, format))
    }

    /// Formats a time relative to now, such as `5 min ago`, as HTML.
    pub(crate) fn relative_html(&self, unix_ms: i64) -> Html {
        // Round down to whole minutes, or to whole seconds within the first minute.
        let distance_ms = unix_ms.abs_diff(self.now).max(SECOND_MS);
        let unit_ms = if distance_ms < MINUTE_MS { SECOND_MS } else { MINUTE_MS };
        let distance = format_duration(distance_ms - distance_ms % unit_ms);

        let text =
            if unix_ms >= self.now { format!("in {distance}") } else { format!("{distance} ago") };
        self.time_element(unix_ms, &text)
    }

    /// Converts all timestamps in `text` to the viewer's time zone. The cluster writes timestamps
    /// as RFC 3339 in UTC, with or without milliseconds.
    pub(crate) fn localize_instants(&self, text: &str) -> String {
        rewrite_instants(text, |at| self.format_with(at.as_millis(), "%Y-%m-%d %H:%M:%S"))
    }

    /// Wraps `text` in a `<time>` element, with the full date and offset as its tooltip.
    fn time_element(&self, unix_ms: i64, text: &str) -> Html {
        let datetime = self.format_with(unix_ms, "%Y-%m-%dT%H:%M:%S%:z");
        let tooltip = self.format_with(unix_ms, "%a %-d %b %Y, %H:%M:%S %:z");
        Html(format!("<time datetime=\"{datetime}\" title=\"{tooltip}\">{text}</time>"))
    }
}

/// Returns a length of time with at most two units, for example `4 min 17 s`.
pub(crate) fn format_duration(ms: u64) -> String {
    // The parts of the duration, as a clock would show them.
    let days = ms / DAY_MS;
    let hours = ms % DAY_MS / HOUR_MS;
    let minutes = ms % HOUR_MS / MINUTE_MS;
    let seconds = ms % MINUTE_MS / SECOND_MS;
    let tenths = ms % SECOND_MS / 100;

    match ms {
        0..SECOND_MS => format!("{ms} ms"),
        SECOND_MS..MINUTE_MS if seconds < 10 && tenths > 0 => format!("{seconds}.{tenths} s"),
        SECOND_MS..MINUTE_MS => format!("{seconds} s"),
        // Seconds are shown only below ten minutes.
        MINUTE_MS..HOUR_MS if minutes < 10 && seconds > 0 => format!("{minutes} min {seconds} s"),
        MINUTE_MS..HOUR_MS => format!("{minutes} min"),
        HOUR_MS..DAY_MS if minutes > 0 => format!("{hours} h {minutes} min"),
        HOUR_MS..DAY_MS => format!("{hours} h"),
        DAY_MS.. if hours > 0 => format!("{days} d {hours} h"),
        DAY_MS.. => format!("{days} d"),
    }
}

/// Lists the first `names_max` names, and says how many more there are.
pub(crate) fn name_first(names: &[String], names_max: usize) -> String {
    if names.len() <= names_max {
        return names.join(", ");
    }

    let first_names = names[..names_max].join(", ");
    let omitted_count = format_number((names.len() - names_max) as u64);
    format!("{first_names} and {omitted_count} more")
}

/// Escapes a string for use in HTML text or in a double-quoted attribute value.
pub(crate) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            '\'' => escaped.push_str("&#39;"),
            c => escaped.push(c),
        }
    }
    escaped
}

/// Returns an HTML link. Escapes both the URL and the link text.
pub(crate) fn link(to: &str, text: &str) -> String {
    format!("<a href=\"{}\">{}</a>", escape(to), escape(text))
}

/// Escapes a string, and turns the URLs in it into links.
pub(crate) fn link_addresses(text: &str) -> Html {
    Html(text.split_inclusive(char::is_whitespace).map(word_to_html).collect())
}

/// Returns a word as a link if it is a URL, and otherwise escapes it. Punctuation and white space
/// at the end of the word stay outside the link.
fn word_to_html(word: &str) -> String {
    if !word.starts_with("https://") && !word.starts_with("http://") {
        return escape(word);
    }

    let address = word.trim_end().trim_end_matches(['.', ',', ';', ')']);
    link(address, address) + &word[address.len()..]
}

/// Returns the HTML badge for a state. `class` is the state's CSS class.
pub(crate) fn state_badge(text: &str, class: &str) -> String {
    format!("<span class=\"state {class}\">{}</span>", escape(text))
}

/// Converts line endings to LF. This covers both CR LF, which browsers send, and a lone CR.
pub(crate) fn normalize_line_ends(text: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_show_at_most_two_units() {
        for (ms, text) in [
            (0, "0 ms"),
            (999, "999 ms"),
            (1_590, "1.5 s"),
            (59_999, "59 s"),
            (257_000, "4 min 17 s"),
            (60_000, "1 min"),
            (2_460_000, "41 min"),
            (3_600_000, "1 h"),
            (11_100_000, "3 h 5 min"),
            (187_200_000, "2 d 4 h"),
        ] {
            assert_eq!(format_duration(ms), text);
        }
    }

    #[test]
    fn numbers_get_thousands_separators_and_plurals() {
        assert_eq!(format_number(0), "0");
        assert_eq!(format_number(999), "999");
        assert_eq!(format_number(1000), "1,000");
        assert_eq!(format_number(1_234_567), "1,234,567");
        assert_eq!(format_count(1, "task"), "1 task");
        assert_eq!(format_count(0, "task"), "0 tasks");
    }

    #[test]
    fn short_time_omits_current_date_and_year() {
        let clock = |now: &str| ViewerClock {
            zone: TimeZone::get("Europe/Zurich").unwrap(),
            name: "Europe/Zurich".to_owned(),
            now: now.parse::<Timestamp>().unwrap().as_millisecond(),
        };
        let at = "2027-03-01T02:30:00Z".parse::<Timestamp>().unwrap().as_millisecond();

        assert_eq!(clock("2027-03-01T22:59:00Z").format_short(at), "03:30");
        assert_eq!(clock("2027-03-01T23:00:00Z").format_short(at), "1 Mar 03:30");
        assert_eq!(clock("2028-01-01T12:00:00Z").format_short(at), "2027-03-01 03:30");

        let ahead = clock("2027-03-01T02:18:00Z").relative_html(at);
        let title = "Mon 1 Mar 2027, 03:30:00 +01:00";
        assert_eq!(
            ahead.0,
            format!(
                "<time datetime=\"2027-03-01T03:30:00+01:00\" title=\"{title}\">in 12 min</time>"
            )
        );

        assert_eq!(clock("2027-03-01T02:18:00Z").format_short(i64::MAX), "?");

        let text =
            "due at 2027-03-01T02:30:00.000Z, not 2027-07-01T02:30:05Z; 20270301T023000Z, 日Z";
        assert_eq!(
            clock("2027-03-01T02:18:00Z").localize_instants(text),
            "due at 2027-03-01 03:30:00, not 2027-07-01 04:30:05; 20270301T023000Z, 日Z"
        );
    }

    #[test]
    fn long_lists_of_names_are_truncated() {
        let of = |count: u64| {
            name_first(&(1..=count).map(|id| format!("task {id}")).collect::<Vec<_>>(), 5)
        };
        assert_eq!(of(0), "");
        assert_eq!(of(5), "task 1, task 2, task 3, task 4, task 5");
        assert_eq!(of(1005), "task 1, task 2, task 3, task 4, task 5 and 1,000 more");
    }

    #[test]
    fn only_web_addresses_become_links() {
        assert_eq!(
            link_addresses("<b> javascript:x https://a/\". Ok").0,
            "&lt;b&gt; javascript:x <a href=\"https://a/&quot;\">https://a/&quot;</a>. Ok"
        );
    }

    #[test]
    fn link_escapes_target_and_text() {
        assert_eq!(link("x?a=1&b=\"", "<b>'"), "<a href=\"x?a=1&amp;b=&quot;\">&lt;b&gt;&#39;</a>");
    }
}
