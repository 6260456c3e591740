//! Reads calendars from iCalendar files on the web.
//!
//! As with HTTP tasks and webhooks, requests may reach only the addresses that the namespace's
//! rules allow. Redirects are followed, because calendar URLs change, and each redirect target is
//! checked too.
//!
//! A file is always read completely, even if its server could report that it is unchanged. This is
//! because its recurring events must be expanded further into the future as time passes.

use std::sync::Arc;
use std::time::Duration;

use reqwest::header::{ACCEPT, ACCEPT_ENCODING, HeaderMap, LOCATION};
use reqwest::{Response, Url};
use sched_core::Timestamp;
use sched_core::access::NamespaceRules;
use sched_core::calendar::{CalendarSource, CalendarSpec};
use sched_core::text::format_error_chain;
use sched_document::parse_open_times;
use sched_import::calendar::{
    self, EventEffect, Events, FILE_BYTES_MAX, HORIZON_MS, Options, RETENTION_MS,
};
use sched_worker::executors::egress_client;
use tokio::time::timeout;

use crate::offload::offload;
use crate::zones::SystemZones;

/// Timeout for downloading the whole calendar file, including all redirects.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum number of redirects.
const REDIRECTS_MAX: usize = 5;

/// Maximum number of steps spent on expanding a file's recurrence rules. This is a tenth of the
/// CLI's limit, because the leader has other work to do.
const RECURRENCE_STEPS_MAX: u64 = calendar::RECURRENCE_STEPS_MAX / 10;

/// A file's events are imported only for a range of time around the present. The start and end of
/// that range are rounded to multiples of this value. If the file is unchanged, the stored calendar
/// therefore changes only once a month.
const TIME_RANGE_ROUNDING_MS: i64 = 30 * 86_400_000;

/// Maximum number of skipped entries that get a warning of their own.
const SKIPPED_ENTRY_WARNINGS_MAX: usize = 20;

/// A calendar that has just been read from its source.
#[derive(Debug)]
pub(crate) struct FetchedCalendar {
    pub(crate) calendar: CalendarSpec,
    /// Human-readable warnings about skipped parts of the file, and about assumptions that the
    /// import made.
    pub(crate) warnings: Vec<String>,
}

/// Fetches the source of a calendar, and returns the calendar that it describes.
///
/// # Errors
/// Fails if the source cannot be read. The error message gives the reason, but omits the URL.
pub(crate) async fn read(
    zones: &Arc<SystemZones>,
    rules: &NamespaceRules,
    (description, source): (String, CalendarSource),
    now: Timestamp,
) -> Result<FetchedCalendar, String> {
    let Ok(result) = timeout(TIMEOUT, download(rules, &source.url)).await else {
        return Err(format!("no full answer within {} s", TIMEOUT.as_secs()));
    };
    let file = result?;

    let zones = zones.clone();
    let parsing = offload(move || parse_calendar(&file, description, source, &zones, now));
    parsing.await.map_err(|status| status.message().to_owned())?
}

/// Downloads a file. Error messages show only the host, because the full URL can contain secrets.
async fn download(rules: &NamespaceRules, url: &str) -> Result<Vec<u8>, String> {
    let mut url = Url::parse(url).map_err(|error| format!("the address is invalid: {error}"))?;
    for _ in 0..=REDIRECTS_MAX {
        let host = url.host_str().unwrap_or_default().to_owned();
        rules.check_host(&host).map_err(|refusal| refusal.to_string())?;

        // This HTTP client connects only to addresses that the namespace's rules allow, no matter
        // what the host name resolves to.
        let client = egress_client(rules, &url).await?;
        let describe_error =
            |error: reqwest::Error| format!("{host}: {}", format_error_chain(&error.without_url()));
        let request = client
            .get(url.clone())
            .header(ACCEPT, "text/calendar, */*;q=0.5")
            // Without this header, the server may compress the file.
            .header(ACCEPT_ENCODING, "identity");
        let response = request.send().await.map_err(describe_error)?;

        let status = response.status();
        if status.is_success() {
            return read_body(response).await.map_err(describe_error);
        }
        if !status.is_redirection() {
            return Err(format!("{host} answered {status}"));
        }

        url = redirect_target(&url, response.headers()).ok_or_else(|| {
            format!("{host} answered {status}, and names no address that can be followed")
        })?;
    }

    Err(format!("more than {REDIRECTS_MAX} redirects"))
}

/// Reads the body of a response. Stops early if it exceeds [`FILE_BYTES_MAX`], because the parser
/// rejects a file of that size.
async fn read_body(mut response: Response) -> Result<Vec<u8>, reqwest::Error> {
    let mut bytes = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        bytes.extend_from_slice(&chunk);
        if bytes.len() > FILE_BYTES_MAX {
            break;
        }
    }
    Ok(bytes)
}

/// Returns the target of a redirect. A redirect from https to http is rejected.
fn redirect_target(from: &Url, headers: &HeaderMap) -> Option<Url> {
    let location = headers.get(LOCATION)?.to_str().ok()?;
    let target = from.join(location).ok()?;
    match (from.scheme(), target.scheme()) {
        (_, "https") | ("http", "http") => Some(target),
        _ => None,
    }
}

/// Turns an iCalendar file into a calendar, using the options in `source`.
fn parse_calendar(
    file: &[u8],
    description: String,
    source: CalendarSource,
    zones: &SystemZones,
    now: Timestamp,
) -> Result<FetchedCalendar, String> {
    let from = rounded_time_range_bound(now, -RETENTION_MS);
    let until = rounded_time_range_bound(now, HORIZON_MS);
    let options = Options {
        zones,
        zone: Some(source.zone.as_str()).filter(|zone| !zone.is_empty()),
        from,
        until,
        only: &source.only,
        except: &source.except,
        steps: RECURRENCE_STEPS_MAX,
    };

    let events = calendar::read(file, &options)?;
    if source.strict
        && let Some(entry) = events.left_out.first()
    {
        return Err(format!("the file cannot be read completely: {entry}"));
    }

    let open_times = parse_open_times(&source.open, &events.zone, zones)?;
    let effect = if source.invert { EventEffect::Open } else { EventEffect::Close };
    let spec = events.to_calendar(effect, &open_times, zones)?;

    let mut warnings = import_warnings(&events);
    if spec.entry_count() == 0 {
        warnings.push(format!("the calendar closes no time from {from} to {until}"));
    }

    let calendar = CalendarSpec { description, source: Some(Box::new(source)), ..spec };
    Ok(FetchedCalendar { calendar, warnings })
}

/// Returns the warnings about a file's skipped entries, and about its missing time zone.
fn import_warnings(events: &Events) -> Vec<String> {
    let mut warnings = Vec::new();
    for entry in events.left_out.iter().take(SKIPPED_ENTRY_WARNINGS_MAX) {
        warnings.push(format!("left out: {entry}"));
    }

    let unlisted_count = events.left_out.len().saturating_sub(SKIPPED_ENTRY_WARNINGS_MAX);
    if unlisted_count > 0 {
        warnings.push(format!("left out: {unlisted_count} more"));
    }

    if events.assumes_utc {
        let warning =
            "the file names no time zone, so days and local times are in UTC; tz sets another";
        warnings.push(warning.to_owned());
    }
    warnings
}

/// Returns `now + offset_ms`, rounded down to a multiple of [`TIME_RANGE_ROUNDING_MS`].
fn rounded_time_range_bound(now: Timestamp, offset_ms: i64) -> Timestamp {
    let at = now.plus_millis(offset_ms).as_millis();
    Timestamp::from_millis(at.div_euclid(TIME_RANGE_ROUNDING_MS) * TIME_RANGE_ROUNDING_MS)
}

#[cfg(test)]
mod tests {
    use sched_core::access::AllowList;

    use super::*;

    const NOW: Timestamp = Timestamp::from_millis(1_800_000_000_000);

    fn source(url: &str) -> CalendarSource {
        CalendarSource { url: url.to_owned(), ..CalendarSource::default() }
    }

    fn parse_text(
        file: &str,
        source: CalendarSource,
        now: Timestamp,
    ) -> Result<FetchedCalendar, String> {
        parse_calendar(file.as_bytes(), "d".to_owned(), source, &SystemZones::open(), now)
    }

    const WEEKLY: &str = "BEGIN:VCALENDAR\n\
                          X-WR-TIMEZONE:Europe/Zurich\n\
                          BEGIN:VEVENT\n\
                          SUMMARY:Sunday\n\
                          DTSTART;VALUE=DATE:20270103\n\
                          RRULE:FREQ=WEEKLY\n\
                          END:VEVENT\n\
                          BEGIN:VEVENT\n\
                          SUMMARY:Party\n\
                          DTSTART:soon\n\
                          END:VEVENT\n\
                          END:VCALENDAR\n";

    #[test]
    fn an_unchanged_file_leads_to_the_same_calendar_for_weeks() {
        let at = |days: i64| {
            let now = NOW.plus_millis(days * 86_400_000);
            parse_text(WEEKLY, source("https://x"), now).unwrap().calendar
        };
        let calendars: Vec<CalendarSpec> = (0..60).map(at).collect();
        let changes = calendars.windows(2).filter(|pair| pair[0] != pair[1]).count();
        assert!((2..=4).contains(&changes), "{changes} changes in two months");
        assert_eq!(
            (calendars[0].zone.as_str(), &*calendars[0].description),
            ("Europe/Zurich", "d")
        );
        assert!(calendars[0].days.len() > 90, "two years of Sundays");
    }

    #[test]
    fn skipped_entries_are_warnings_or_errors_in_strict_mode() {
        let reading = parse_text(WEEKLY, source("https://x"), NOW).unwrap();
        assert!(
            reading.warnings.len() == 1 && reading.warnings[0].contains("(Party)"),
            "{reading:?}"
        );
        let strict = CalendarSource { strict: true, ..source("https://x") };
        let problem = parse_text(WEEKLY, strict, NOW).unwrap_err();
        assert!(problem.contains("completely") && problem.contains("(Party)"), "{problem}");
        // An empty calendar is valid, but may be a mistake.
        let empty =
            parse_text("BEGIN:VCALENDAR\nEND:VCALENDAR\n", source("https://x"), NOW).unwrap();
        assert!(empty.warnings[0].contains("closes no time"), "{empty:?}");
    }

    #[test]
    fn redirects_lead_to_web_addresses_and_never_from_https_to_http() {
        for (from, location, expected) in [
            ("http://a/x.ics", "https://b/y", Some("https://b/y")),
            ("http://a/x.ics", "/y?k=1", Some("http://a/y?k=1")),
            ("https://u:p@a/x", "y", Some("https://u:p@a/y")),
            ("https://u:p@a/x", "//b/y", Some("https://b/y")),
            ("https://a/x", "http://a/x", None),
            ("http://a/x", "file:///etc/passwd", None),
            ("http://a/x", "webcal://a/x", None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(LOCATION, location.parse().unwrap());
            let found = redirect_target(&Url::parse(from).unwrap(), &headers);
            assert_eq!(found.as_ref().map(Url::as_str), expected, "{from} {location}");
        }
        assert_eq!(redirect_target(&Url::parse("http://a").unwrap(), &HeaderMap::new()), None);
    }

    #[tokio::test]
    async fn only_public_addresses_are_allowed_where_no_commands_are() {
        let rules = NamespaceRules {
            actions: AllowList::from_names(["sample"]),
            ..NamespaceRules::default()
        };
        let problem = download(&rules, "http://127.0.0.1:1/").await.unwrap_err();
        assert!(problem.contains("does not allow requests to"), "{problem}");
    }
}
