//! The timeline page. It shows the past and future runs of all tasks on a shared time axis.

use askama::Template;
use sched_core::TaskId;
use sched_core::api_method::ApiMethod;
use sched_core::run::queue::display_name;
use sched_proto::v1;

use crate::dashboard::components::charts::{
    DAY_MS, Range, draw_starts_chart, draw_time_axis, draw_timeline_row,
};
use crate::dashboard::components::fields::Fields;
use crate::dashboard::components::format::{Html, ViewerClock, format_count, link};
use crate::dashboard::components::renders::PageContent;
use crate::dashboard::components::request::PageRequest;
use crate::dashboard::components::search::{Search, parse_instant, runs_filter};
use crate::error::HttpError;

const HOUR_MS: i64 = 3_600_000;

/// Half the length of the default time range. If the URL specifies no range, the timeline covers
/// one day, centred on the current time.
const DEFAULT_HALF_RANGE_MS: i64 = 12 * HOUR_MS;

/// Maximum number of tasks shown. If there are more, tasks with failures take priority.
const ROWS_MAX: u32 = 100;

#[derive(Template)]
#[template(path = "timeline.html")]
struct Page {
    from: String,
    to: String,
    query: String,
    ranges: Html,
    minutes: String,
    axis: String,
    rows: Vec<Row>,
    more: String,
}

struct Row {
    id: u64,
    name: String,
    link: String,
    /// Text summary of the chart.
    text: String,
    chart: String,
}

pub(crate) async fn show(request: &PageRequest) -> Result<PageContent, HttpError> {
    let fields = &request.query;
    let clock = &request.clock;
    let range = requested_range(fields, clock)?;

    let search = Search::parse(fields.get("q"));
    let timeline = v1::TimelineRequest {
        from_unix_ms: range.from,
        to_unix_ms: range.to,
        namespace: search.namespace,
        labels: search.labels,
        text: search.text,
        limit: ROWS_MAX,
        ..v1::TimelineRequest::default()
    };
    let reply = request.read_local(timeline).await?;

    let minutes = if request.is_allowed(ApiMethod::Minutes) {
        let starts = request.fetch_minutes(range.from, range.to).await?;
        draw_starts_chart(&starts, range, clock)
    } else {
        String::new()
    };

    let hint = match (reply.more, fields.has("q")) {
        (true, false) => "; there are more. Choose a shorter time, or search.",
        (true, true) => {
            "; there may be more. Choose a shorter time, or search for the beginning of a name."
        }
        (false, _) => "",
    };

    let page = Page {
        from: clock.format_for_input(range.from),
        to: clock.format_for_input(range.to),
        query: fields.get("q").to_owned(),
        ranges: Html(range_links(request, range)),
        minutes,
        axis: draw_time_axis(range, clock, ""),
        rows: reply.tasks.iter().map(|task| task_row(task, range, clock.now)).collect(),
        more: format_count(reply.tasks.len() as u64, "task") + hint,
    };
    PageContent::new("Timeline", &page)
}

/// Returns the time range that the query asks for. If only one end is given, the start defaults to
/// the current time, and the end to one day after the start.
fn requested_range(fields: &Fields, clock: &ViewerClock) -> Result<Range, HttpError> {
    let from = parse_instant("from", fields.get("from"), clock)?;
    let to = parse_instant("to", fields.get("to"), clock)?;

    let from = match (from, to) {
        (Some(from), _) => from,
        (None, Some(_)) => clock.now,
        (None, None) => clock.now - DEFAULT_HALF_RANGE_MS,
    };
    let to = to.unwrap_or(from.saturating_add(DAY_MS));
    Ok(Range { from, to })
}

fn task_row(task: &v1::TimelineTask, range: Range, now: i64) -> Row {
    let mut parts = Vec::new();
    if !task.runs.is_empty() {
        let runs = u64::from(task.ended).max(task.runs.len() as u64);
        parts.push(format!("{}, {} failed", format_count(runs, "run"), task.failed));
    }
    if !task.ahead_unix_ms.is_empty() {
        let more = if task.more_ahead { "more than " } else { "" };
        let starts = format_count(task.ahead_unix_ms.len() as u64, "start");
        parts.push(format!("{more}{starts} to come"));
    }

    Row {
        id: task.id,
        name: display_name(task.name.as_deref(), TaskId(task.id)),
        link: match &task.queue {
            Some(queue) => runs_filter(&task.namespace, queue).to_url("runs"),
            None => format!("tasks/{}", task.id),
        },
        text: parts.join(", "),
        chart: draw_timeline_row(task, range, now),
    }
}

/// Returns links to other time ranges, such as the last 24 hours.
fn range_links(request: &PageRequest, range: Range) -> String {
    let fields = &request.query;
    let now = request.clock.now;
    let range_link = |name: &str, from: i64, to: i64| {
        let fields = fields.with("from", &from.to_string()).with("to", &to.to_string());
        link(&fields.to_url("timeline"), name)
    };

    let length = range.to.saturating_sub(range.from);
    let (evening, morning) = night_range(&request.clock);
    let links = [
        range_link("Tonight", evening, morning),
        range_link("Last 24 hours", now - DAY_MS, now),
        range_link("Last 7 days", now - 7 * DAY_MS, now),
        range_link("‹ Earlier", range.from.saturating_sub(length), range.from),
        range_link("Later ›", range.to, range.to.saturating_add(length)),
    ];
    links.join(" ")
}

/// Returns the start and end of the current night (18:00 to 08:00). During the day, returns the
/// coming night.
fn night_range(clock: &ViewerClock) -> (i64, i64) {
    let morning = same_day_at(clock, clock.now, "08:00");
    if clock.now < morning {
        let last_evening = same_day_at(clock, clock.now - DAY_MS, "18:00");
        return (last_evening, morning);
    }

    let evening = same_day_at(clock, clock.now, "18:00");
    let next_morning = same_day_at(clock, clock.now + DAY_MS, "08:00");
    (evening, next_morning)
}

/// Returns the instant at which the viewer's clock shows `time` on the day of `unix_ms`. Falls back
/// to `unix_ms` if that local time cannot be parsed.
fn same_day_at(clock: &ViewerClock, unix_ms: i64, time: &str) -> i64 {
    let day = clock.format_with(unix_ms, "%Y-%m-%d");
    sched_document::parse_instant(&format!("{day} {time}"), Some(&clock.zone))
        .map_or(unix_ms, |at| at.as_millis())
}

#[cfg(test)]
mod tests {
    use jiff::tz::TimeZone;

    use super::*;

    fn clock(now: &str) -> ViewerClock {
        ViewerClock {
            zone: TimeZone::get("Europe/Zurich").unwrap(),
            name: "Europe/Zurich".to_owned(),
            now: now.parse::<jiff::Timestamp>().unwrap().as_millisecond(),
        }
    }

    #[test]
    fn night_range_is_current_or_next_night() {
        let of = |now: &str| {
            let clock = clock(now);
            let (from, to) = night_range(&clock);
            (clock.format_for_input(from), clock.format_for_input(to))
        };
        let first = ("2027-02-28 18:00".to_owned(), "2027-03-01 08:00".to_owned());
        assert_eq!(of("2027-03-01T02:00:00Z"), first);
        assert_eq!(of("2027-02-28T12:00:00Z"), first);
        // The clock changes in the night.
        let spring = clock("2027-03-27T20:00:00Z");
        let (from, to) = night_range(&spring);
        assert_eq!(to - from, 13 * HOUR_MS);
    }
}
