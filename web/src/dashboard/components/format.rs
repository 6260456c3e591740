//! Human-readable formatting for times, durations and numbers.

use askama::Template;
use askama::filters::HtmlSafe;
use jiff::tz::TimeZone;
use jiff::{Timestamp, Zoned};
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
    pub(crate) fn to_zoned(&self, unix_ms: i64) -> Option<Zoned> {
        let at = Timestamp::from_millisecond(unix_ms).ok()?;
        Some(at.to_zoned(self.zone.clone()))
    }

    pub(crate) fn format_with(&self, unix_ms: i64, format: &str) -> String {
        self.to_zoned(unix_ms).map_or_else(|| "?".to_owned(), |at| at.strftime(format).to_string())
    }

    /// Formats a time compactly. Omits the date if the time is today.
    pub(crate) fn format_short(&self, unix_ms: i64) -> String {
        let [date, today] = [unix_ms, self.now].map(|at| self.to_zoned(at).map(|at| at.date()));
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
        let seconds = if unix_ms.unsigned_abs() % MINUTE_MS < SECOND_MS { "" } else { ":%S" };
        self.time_element(
            unix_ms,
            &self.format_with(unix_ms, &format!("%a %-d %b %Y, %H:%M{seconds}")),
        )
    }

    /// Formats a time relative to now, such as `5 min ago`, as HTML.
    pub(crate) fn relative_html(&self, unix_ms: i64) -> Html {
        let ms = unix_ms.abs_diff(self.now).max(SECOND_MS);
        let away = format_duration(ms - ms % if ms < MINUTE_MS { SECOND_MS } else { MINUTE_MS });
        let text = if unix_ms >= self.now { format!("in {away}") } else { format!("{away} ago") };
        self.time_element(unix_ms, &text)
    }

    /// Converts all timestamps in `text` to the viewer's time zone. The cluster writes timestamps
    /// as RFC 3339 in UTC, with or without milliseconds.
    pub(crate) fn localize_instants(&self, text: &str) -> String {
        rewrite_instants(text, |at| self.format_with(at.as_millis(), "%Y-%m-%d %H:%M:%S"))
    }

    /// Wraps `text` in a `<time>` element, with the full date and offset as its tooltip.
    fn time_element(&self, unix_ms: i64, text: &str) -> Html {
        let machine = self.format_with(unix_ms, "%Y-%m-%dT%H:%M:%S%:z");
        let person = self.format_with(unix_ms, "%a %-d %b %Y, %H:%M:%S %:z");
        Html(format!("<time datetime=\"{machine}\" title=\"{person}\">{text}</time>"))
    }
}

/// Returns a length of time with at most two units, for example `4 min 17 s`.
pub(crate) fn format_duration(ms: u64) -> String {
    let two = |large: u64, name: &str, small: u64, smaller: &str| match small {
        0 => format!("{large} {name}"),
        _ => format!("{large} {name} {small} {smaller}"),
    };
    match ms {
        0..SECOND_MS => format!("{ms} ms"),
        SECOND_MS..10_000 if ms % SECOND_MS >= 100 => {
            format!("{}.{} s", ms / SECOND_MS, ms % SECOND_MS / 100)
        }
        SECOND_MS..MINUTE_MS => format!("{} s", ms / SECOND_MS),
        // Seconds are shown only below ten minutes.
        MINUTE_MS..HOUR_MS if ms < 10 * MINUTE_MS => {
            two(ms / MINUTE_MS, "min", ms % MINUTE_MS / SECOND_MS, "s")
        }
        MINUTE_MS..HOUR_MS => format!("{} min", ms / MINUTE_MS),
        HOUR_MS..DAY_MS => two(ms / HOUR_MS, "h", ms % HOUR_MS / MINUTE_MS, "min"),
        _ => two(ms / DAY_MS, "d", ms % DAY_MS / HOUR_MS, "h"),
    }
}

/// Lists the first `shown` names, and says how many more there are.
pub(crate) fn name_first(names: &[String], shown: usize) -> String {
    match names.len().saturating_sub(shown) {
        0 => names.join(", "),
        more => format!("{} and {} more", names[..shown].join(", "), format_number(more as u64)),
    }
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
    let word_to_html = |word: &str| {
        if !word.starts_with("https://") && !word.starts_with("http://") {
            return escape(word);
        }
        let address = word.trim_end().trim_end_matches(['.', ',', ';', ')']);
        link(address, address) + &word[address.len()..]
    };
    Html(text.split_inclusive(char::is_whitespace).map(word_to_html).collect())
}

pub(crate) fn state_badge(text: &str, kind: &str) -> String {
    format!("<span class=\"state {kind}\">{}</span>", escape(text))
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
