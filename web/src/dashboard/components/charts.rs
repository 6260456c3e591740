//! Charts, drawn as SVG with one path for each kind of mark. Shapes differ as well as colours, so
//! they can be read in greyscale.
//!
//! A *mark* is one drawn shape, such as a bar. Its CSS class says what it stands for: `ok` (started
//! or finished), `no` (failed), `alive` (under way), `ahead` (planned), `out` (missed, or no
//! leader), `skip-mark` (skipped) and `open` (cancelled, or arrived calls). All times are in
//! milliseconds since 1970.

use std::fmt::Write as _;

use sched_proto::v1::{self, Mark};

use super::format::{ViewerClock, escape, format_count, format_duration, format_number};

pub(crate) const MINUTE_MS: i64 = 60_000;
pub(crate) const DAY_MS: i64 = 86_400_000;

/// Width of a chart in SVG units. The browser stretches the chart to fit the page.
const WIDTH: i64 = 1000;

/// Maximum height of a bar, in SVG units.
const HEIGHT: u64 = 60;

/// Maximum number of bars in a chart.
const BARS_MAX: u64 = 96;

/// Maximum number of labels below a chart. More would not fit on a phone.
const LABELS_MAX: i64 = 12;

/// Space that a label of a time axis needs, in SVG units.
const LABEL_WIDTH: i64 = 40;

/// Longest interval between the labels of a time axis: two days.
const LABEL_STEP_MINUTES_MAX: i64 = 2880;

/// Possible intervals between the labels of a time axis, in minutes.
const LABEL_STEP_MINUTES: [i64; 10] =
    [5, 15, 30, 60, 120, 180, 360, 720, 1440, LABEL_STEP_MINUTES_MAX];

/// Builder for SVG path data. Coordinates are whole numbers, which are precise enough and keep the
/// markup short.
#[derive(Default)]
struct Path(String);

impl Path {
    /// Adds a rectangle.
    fn add_rectangle(&mut self, x: i64, y: i64, width: i64, height: i64) {
        // Writing to a string cannot fail.
        let _ = write!(self.0, "M{x} {y}h{width}v{height}h-{width}z");
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the SVG `<path>` element, or an empty string if the path is empty.
    fn to_svg(&self, class: &str) -> String {
        match self.0.as_str() {
            "" => String::new(),
            path => format!("<path class=\"{class}\" d=\"{path}\"/>"),
        }
    }
}

/// How the history strip draws the bars of one outcome.
struct StripStyle {
    mark: Mark,
    class: &'static str,
    label: &'static str,
    y: i64,
    height: i64,
}

const STRIP_STYLES: [StripStyle; 6] = [
    StripStyle { mark: Mark::Finished, class: "ok", label: "finished", y: 3, height: 12 },
    StripStyle { mark: Mark::Failed, class: "no", label: "failed", y: 0, height: 18 },
    StripStyle { mark: Mark::Missed, class: "out", label: "missed", y: 13, height: 5 },
    StripStyle { mark: Mark::Skipped, class: "skip-mark", label: "skipped", y: 8, height: 2 },
    StripStyle { mark: Mark::Cancelled, class: "open", label: "cancelled", y: 4, height: 10 },
    StripStyle { mark: Mark::Unverified, class: "open", label: "unverified", y: 3, height: 12 },
];

/// Number of bars that fit into the history strip.
const STRIP_SLOTS: usize = 16;

/// Widths of a slot in the history strip and of the bar in it, in SVG units.
const STRIP_SLOT_WIDTH: i64 = 6;
const STRIP_BAR_WIDTH: i64 = 4;

/// Draws one small bar for each recent outcome ([`Mark`]) of a task. `marks` must be sorted newest
/// first.
pub(crate) fn draw_history_strip(marks: &[i32]) -> String {
    if marks.is_empty() {
        return "<span class=\"muted\">not yet</span>".to_owned();
    }

    // Align the marks to the right, so that the newest outcome is in the same place for each task.
    let first_slot = STRIP_SLOTS.saturating_sub(marks.len()) as i64;

    let mut paths = String::new();
    let mut summary_parts = Vec::new();
    for style in STRIP_STYLES {
        let mut path = Path::default();
        let mut count = 0;
        for (slot, mark) in (first_slot..).zip(marks.iter().rev()) {
            if *mark == i32::from(style.mark) {
                path.add_rectangle(slot * STRIP_SLOT_WIDTH, style.y, STRIP_BAR_WIDTH, style.height);
                count += 1;
            }
        }

        if count > 0 {
            paths.push_str(&path.to_svg(style.class));
            summary_parts.push(format!("{count} {}", style.label));
        }
    }

    let summary = summary_parts.join(", ");
    format!(
        "<svg class=\"strip\" viewBox=\"0 0 96 18\" role=\"img\" \
         aria-label=\"{summary}\">{paths}</svg>"
    )
}

/// A range of time, drawn from left to right.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Range {
    pub(crate) from: i64,
    pub(crate) to: i64,
}

impl Range {
    fn length(self) -> i64 {
        self.to.saturating_sub(self.from).max(1)
    }

    /// Returns the x coordinate for a time. A time outside the range is clamped to the nearest
    /// edge.
    fn x_position(self, at: i64) -> i64 {
        let clamped = at.min(self.to).max(self.from);
        let elapsed_ms = i128::from(clamped) - i128::from(self.from);
        let x = elapsed_ms * i128::from(WIDTH) / i128::from(self.length());
        i64::try_from(x).unwrap_or(0)
    }

    /// Returns the x coordinate and the width of a period. Even a short period is wide enough to be
    /// visible.
    fn x_and_width(self, from: i64, to: i64) -> (i64, i64) {
        let x = self.x_position(from);
        let width = (self.x_position(to) - x).max(3);
        (x, width)
    }
}

/// Totals of the minutes that one bar covers. In the chart of a job, `started` counts ended calls,
/// and `expected` counts arrivals.
#[derive(Clone, Copy, Default, Debug)]
struct BarTotals {
    started: u64,
    failed: u64,
    expected: u64,
    /// Minutes without a leader.
    gaps: u64,
}

/// The bars of a chart over time. Each bar covers the same number of minutes.
struct TimeBars {
    /// Time at which the first bar begins.
    from: i64,
    minutes_per_bar: i64,
    totals: Vec<BarTotals>,
}

impl TimeBars {
    fn new(from: i64, minutes_per_bar: i64, bar_count: usize) -> Self {
        Self { from, minutes_per_bar, totals: vec![BarTotals::default(); bar_count] }
    }

    /// Returns the bar that covers a time, or `None` if the time is outside the chart.
    fn bar_at(&mut self, at: i64) -> Option<&mut BarTotals> {
        let index = (at - self.from).div_euclid(self.minutes_per_bar * MINUTE_MS);
        let index = usize::try_from(index).ok()?;
        self.totals.get_mut(index)
    }

    /// Counts each minute in `from..to` as a minute without a leader.
    fn add_gaps(&mut self, from: i64, to: i64) {
        for minute in (from..to).step_by(MINUTE_MS as usize) {
            if let Some(bar) = self.bar_at(minute) {
                bar.gaps += 1;
            }
        }
    }
}

/// The texts of a bar chart.
struct ChartTexts<'a> {
    /// What the bars count, such as `Runs`.
    subject: &'a str,
    /// CSS class and label for `started`, `failed`, `gaps` and `expected`, in this order.
    kinds: [(&'a str, &'a str); 4],
    /// Description that screen readers get in place of the bars.
    summary: &'a str,
}

/// Draws a bar chart of past starts and failures, and of expected starts. Minutes without a leader
/// are drawn as full-height bars.
pub(crate) fn draw_starts_chart(
    reply: &v1::MinutesReply,
    range: Range,
    clock: &ViewerClock,
) -> String {
    let bars = count_starts(reply, range, clock.now);
    let summary = summarize_starts(reply, &bars.totals);

    let texts = ChartTexts {
        subject: "Runs",
        kinds: [("ok", "started"), ("no", "failed"), ("out", "no leader"), ("ahead", "planned")],
        summary: &summary,
    };
    let time_axis = draw_time_axis(range, clock, "");
    draw_bars(&bars, &texts, &time_axis)
}

/// Divides `range` into at most [`BARS_MAX`] bars, and adds up the minutes of each bar.
fn count_starts(reply: &v1::MinutesReply, range: Range, now: i64) -> TimeBars {
    let minutes = (range.length() / MINUTE_MS).unsigned_abs().max(1);
    let minutes_per_bar = minutes.div_ceil(BARS_MAX);
    let bar_count = usize::try_from(minutes.div_ceil(minutes_per_bar)).unwrap_or(1);
    let mut bars = TimeBars::new(range.from, minutes_per_bar.cast_signed(), bar_count);

    for minute in &reply.past {
        if let Some(bar) = bars.bar_at(minute.begins_unix_ms) {
            bar.started += u64::from(minute.started);
            bar.failed += u64::from(minute.failed);
        }
    }
    for minute in &reply.ahead {
        if let Some(bar) = bars.bar_at(minute.begins_unix_ms) {
            bar.expected += minute.expected;
        }
    }

    // If a minute has no statistics record, the cluster had no leader in that minute. Such gaps
    // count only after the first record, because nothing is known about earlier minutes.
    for (earlier, later) in reply.past.iter().zip(reply.past.iter().skip(1)) {
        bars.add_gaps(earlier.begins_unix_ms + MINUTE_MS, later.begins_unix_ms);
    }
    if let Some(newest) = reply.past.last() {
        // The last two minutes do not count as gaps, because a minute's totals are written only
        // during the next minute.
        let gaps_end = now.min(range.to).saturating_sub(2 * MINUTE_MS);
        bars.add_gaps(newest.begins_unix_ms + MINUTE_MS, gaps_end);
    }

    bars
}

/// Describes the chart of starts in words, such as `Starts: 6 starts, 1 failed; 8 starts expected`.
fn summarize_starts(reply: &v1::MinutesReply, bars: &[BarTotals]) -> String {
    let started: u64 = bars.iter().map(|bar| bar.started).sum();
    let failed: u64 = bars.iter().map(|bar| bar.failed).sum();
    let gaps: u64 = bars.iter().map(|bar| bar.gaps).sum();
    let expected: u64 = bars.iter().map(|bar| bar.expected).sum();

    let mut parts = Vec::new();
    if !reply.past.is_empty() {
        parts.push(format!("{}, {} failed", format_count(started, "start"), format_number(failed)));
    }
    if gaps > 0 {
        parts.push(format!("{} without a leader", format_count(gaps, "minute")));
    }
    if expected > 0 {
        parts.push(format!("{} expected", format_count(expected, "start")));
    }

    format!("Starts: {}", parts.join("; "))
}

/// Draws the calls of a job that have arrived, finished and failed in the last hour or day.
/// Arrivals are outlines, so a hollow bar shows that the backlog has grown.
pub(crate) fn draw_calls_chart(
    minutes: &[v1::JobMinute],
    is_day: bool,
    clock: &ViewerClock,
) -> String {
    // The chart ends with the bar that covers the current time.
    let (bar_count, minutes_per_bar) = if is_day { (48, 30) } else { (60, 1) };
    let bar_ms = minutes_per_bar * MINUTE_MS;
    let to = (clock.now / bar_ms + 1) * bar_ms;
    let from = to - bar_count * bar_ms;

    let mut bars = TimeBars::new(from, minutes_per_bar, bar_count as usize);
    for minute in minutes {
        if let Some(bar) = bars.bar_at(minute.begins_unix_ms) {
            // Failures are drawn over the lower part of this bar.
            bar.started += minute.finished + minute.failed;
            bar.failed += minute.failed;
            bar.expected += minute.arrived;
        }
    }

    let texts = ChartTexts {
        subject: "Calls",
        // This chart counts no minutes without a leader, so the third kind is never drawn.
        kinds: [("ok", "finished"), ("no", "failed"), ("", ""), ("open", "arrived")],
        summary: "Calls over time",
    };
    let time_axis = draw_time_axis(Range { from, to }, clock, "../");
    draw_bars(&bars, &texts, &time_axis)
}

/// Widths of a slot in a bar chart and of the bar in it, in SVG units.
const SLOT_WIDTH: i64 = 4;
const BAR_WIDTH: i64 = 3;

/// Draws a bar chart with its axes and its legend.
fn draw_bars(bars: &TimeBars, texts: &ChartTexts<'_>, time_axis: &str) -> String {
    // The value axis has a label at half its height too, so make that half a round number.
    let tallest = bars.totals.iter().map(|bar| bar.started.max(bar.failed).max(bar.expected)).max();
    let top = 2 * round_up(tallest.unwrap_or(0).div_ceil(2));
    let value_axis = draw_value_axis(top, format_number);

    // The legend lists only the kinds of bars that the chart has.
    let paths = build_bar_paths(&bars.totals, top);
    let mut marks = String::new();
    let mut drawn_kinds = Vec::new();
    for (path, (class, label)) in paths.iter().zip(texts.kinds) {
        if !path.is_empty() {
            marks.push_str(&path.to_svg(class));
            drawn_kinds.push((class, label));
        }
    }

    let caption = match bars.minutes_per_bar {
        1 => format!("{} per minute", texts.subject),
        minutes => format!("{} per {minutes} minutes", texts.subject),
    };
    let legend = draw_legend(&caption, drawn_kinds.into_iter());

    let summary = texts.summary;
    let width = bars.totals.len() as i64 * SLOT_WIDTH;
    format!(
        "<figure class=\"starts\">\
         <svg class=\"chart\" role=\"img\" aria-label=\"{summary}\">{value_axis}\
         <svg viewBox=\"0 0 {width} {HEIGHT}\" preserveAspectRatio=\"none\">{marks}</svg>\
         </svg>{time_axis}{legend}</figure>"
    )
}

/// Returns the paths for `started`, `failed`, `gaps` and `expected`, in this order. A bar with the
/// value `top` has the full height.
fn build_bar_paths(bars: &[BarTotals], top: u64) -> [Path; 4] {
    let full_height = HEIGHT.cast_signed();
    let mut started = Path::default();
    let mut failed = Path::default();
    let mut gaps = Path::default();
    let mut expected = Path::default();

    for (index, bar) in bars.iter().enumerate() {
        let x = index as i64 * SLOT_WIDTH;
        let values =
            [(&mut started, bar.started), (&mut failed, bar.failed), (&mut expected, bar.expected)];
        for (path, value) in values {
            if value > 0 {
                // Round up, so that even the smallest value is visible.
                let height = i64::try_from(value.saturating_mul(HEIGHT).div_ceil(top)).unwrap_or(0);
                path.add_rectangle(x, full_height - height, BAR_WIDTH, height);
            }
        }

        if bar.gaps > 0 {
            gaps.add_rectangle(x, 0, SLOT_WIDTH, full_height);
        }
    }

    [started, failed, gaps, expected]
}

/// Rounds up to a number that is easy to read on an axis, such as 15 or 300.
fn round_up(value: u64) -> u64 {
    let value = value.max(1);
    let power_of_ten = 10_u64.pow(value.ilog10());
    let one_and_a_half = power_of_ten.saturating_add(power_of_ten / 2);

    if power_of_ten < value && value <= one_and_a_half {
        one_and_a_half
    } else {
        value.div_ceil(power_of_ten).saturating_mul(power_of_ten)
    }
}

/// Draws lines at 0, at half of `top`, and at `top`, each with its value at the left.
fn draw_value_axis(top: u64, format_value: fn(u64) -> String) -> String {
    // Positions are in percent, from the top of the chart.
    let labels = [(0, format_value(top)), (50, format_value(top / 2)), (100, "0".to_owned())];

    let mut axis = String::new();
    for (y, label) in labels {
        let _ = write!(axis, "<line x2=\"100%\" y1=\"{y}%\" y2=\"{y}%\"/>");
        let _ = write!(axis, "<text x=\"-8\" y=\"{y}%\" dy=\"4\">{label}</text>");
    }
    axis
}

/// Draws a chart's legend: `caption`, followed by a label for each kind of mark. `kinds` has the
/// CSS class and the label of each kind.
fn draw_legend<'a>(caption: &str, kinds: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    let keys: String =
        kinds.map(|(class, label)| format!("<span class=\"{class}\">{label}</span>")).collect();
    format!("<figcaption class=\"legend\">{caption}{keys}</figcaption>")
}

/// Draws the time labels below a chart. Each label links to the timeline page for the period up to
/// the next label. `up` is the relative path to `/ui/`.
pub(crate) fn draw_time_axis(range: Range, clock: &ViewerClock, up: &str) -> String {
    let minutes = range.length() / MINUTE_MS;
    let step_minutes = LABEL_STEP_MINUTES
        .into_iter()
        .find(|step| minutes / step <= LABELS_MAX)
        .unwrap_or(LABEL_STEP_MINUTES_MAX);
    let step_ms = step_minutes * MINUTE_MS;

    // Labels are a whole number of steps after the viewer's midnight. Find the first in the range.
    let start_of_day = clock.to_zoned(range.from).and_then(|at| at.start_of_day().ok());
    let midnight = start_of_day.map_or(range.from, |at| at.timestamp().as_millisecond());
    let skipped_steps = (range.from - midnight + step_ms - 1).div_euclid(step_ms);
    let mut start = midnight + skipped_steps * step_ms;

    let mut labels = String::new();
    while start < range.to {
        // Omit a label that is close to the right edge, because it would be cut off.
        let x = range.x_position(start);
        if x > WIDTH - LABEL_WIDTH {
            break;
        }

        let is_midnight = clock.format_with(start, "%H%M") == "0000";
        let format = if step_ms < DAY_MS && !is_midnight { "%H:%M" } else { "%-d %b" };
        let text = clock.format_with(start, format);

        let end = start.saturating_add(step_ms);
        let percent = x / 10;
        let tenths = x % 10;
        let _ = write!(
            labels,
            "<a href=\"{up}timeline?from={start}&amp;to={end}\">\
             <text x=\"{percent}.{tenths}%\" y=\"12\">{text}</text></a>"
        );
        start = end;
    }

    format!("<svg class=\"hours\">{labels}</svg>")
}

/// Draws one period as a bar. Every bar is a little too long, so that a short period is visible.
pub(crate) fn draw_span(range: Range, from: i64, to: i64, class: &str) -> String {
    // The range takes 99 % of the width, which leaves space for the extra 1 % of the last bar.
    let left = range.x_position(from) * 99 / WIDTH;
    let right = range.x_position(to) * 99 / WIDTH;
    let width = right - left + 1;
    format!(r#"<svg><rect class="{class}" x="{left}%" width="{width}%" height="10"/></svg>"#)
}

/// Draws the past and future runs of a task in a range.
pub(crate) fn draw_timeline_row(task: &v1::TimelineTask, range: Range, now: i64) -> String {
    let dense_bands = draw_dense_bands(task, range, now);
    let runs = draw_timeline_runs(&task.runs, range, now);

    // A future run is drawn with the task's usual duration.
    let usual_ms = i64::try_from(task.usual_ms.unwrap_or(0)).unwrap_or(0);
    let mut future_path = Path::default();
    for start in &task.ahead_unix_ms {
        let (x, width) = range.x_and_width(*start, start.saturating_add(usual_ms));
        future_path.add_rectangle(x, 8, width, 10);
    }
    let future_runs = future_path.to_svg("ahead");

    let now_line = if range.from < now && now < range.to {
        format!("<path class=\"now\" d=\"M{} 0v26\"/>", range.x_position(now))
    } else {
        String::new()
    };

    format!(
        "<svg viewBox=\"0 0 {WIDTH} 26\" preserveAspectRatio=\"none\" aria-hidden=\"true\">\
         {dense_bands}{runs}{future_runs}{now_line}</svg>"
    )
}

/// Draws a finely striped band for each period that has too many runs to show individually. The
/// stripes keep it from looking like one long run.
fn draw_dense_bands(task: &v1::TimelineTask, range: Range, now: i64) -> String {
    let draw_band = |class: &str, from: i64, to: i64| {
        let (x, width) = range.x_and_width(from, to);
        format!("<path class=\"dense {class}\" d=\"M{x} 13h{width}\"/>")
    };

    let mut bands = String::new();
    if task.ended as usize > task.runs.len() {
        // The reply has only the newest runs. Draw the older runs as one band.
        let oldest_start = task.runs.last().map_or(now, |run| run.scheduled_at_unix_ms);
        bands += &draw_band("past", range.from, oldest_start);
    }
    if task.more_ahead {
        let last_start = task.ahead_unix_ms.last().copied().unwrap_or(now);
        bands += &draw_band("future", last_start, range.to);
    }
    bands
}

/// Draws a bar for each run of a timeline row. The bar of a failed run links to that run.
fn draw_timeline_runs(runs: &[v1::TimelineRun], range: Range, now: i64) -> String {
    let mut finished = Path::default();
    let mut under_way = Path::default();
    let mut failed_links = String::new();

    for run in runs {
        let end = run.ended_at_unix_ms.unwrap_or(now);
        let (x, width) = range.x_and_width(run.scheduled_at_unix_ms, end);
        match run.state() {
            v1::RunState::Finished => finished.add_rectangle(x, 8, width, 10),
            v1::RunState::Failed => {
                let mut path = Path::default();
                path.add_rectangle(x, 4, width, 18);
                let bar = path.to_svg("no");
                let _ = write!(
                    failed_links,
                    "<a href=\"runs/{}:{}\" tabindex=\"-1\">{bar}</a>",
                    run.task, run.number
                );
            }
            _ => under_way.add_rectangle(x, 10, width, 6),
        }
    }

    format!("{}{}{failed_links}", finished.to_svg("ok"), under_way.to_svg("alive"))
}

/// One occurrence of a task, shown as a bar in the duration chart.
#[derive(Clone, Debug)]
pub(crate) struct Occurrence {
    /// CSS class of the occurrence's bar.
    pub(crate) class: &'static str,
    pub(crate) due: i64,
    /// Duration of the run, in milliseconds.
    pub(crate) ms: u64,
    pub(crate) link: String,
    pub(crate) title: String,
}

/// The chart of durations has space for at least this many bars, so that a few runs do not get very
/// wide bars.
const DURATION_SLOTS_MIN: usize = 10;

/// Maximum number of date labels below the chart of durations.
const DURATION_DATES_MAX: usize = 6;

/// CSS class and label of each kind of bar in the chart of durations.
const DURATION_KINDS: [(&str, &str); 6] = [
    ("ok", "finished"),
    ("no", "failed"),
    ("alive", "under way"),
    ("open", "cancelled"),
    ("out", "missed"),
    ("skip-mark", "skipped"),
];

/// Draws a bar chart that shows how long each occurrence of a task took. `occurrences` must be
/// sorted oldest first. Returns an empty string if there are none.
pub(crate) fn draw_durations(occurrences: &[Occurrence], clock: &ViewerClock) -> String {
    let Some(longest_ms) = occurrences.iter().map(|occurrence| occurrence.ms).max() else {
        return String::new();
    };
    let top_ms = duration_axis_top(longest_ms);
    let value_axis = draw_value_axis(top_ms, format_duration);

    // All lengths are in percent of the chart.
    let slot_count = occurrences.len().max(DURATION_SLOTS_MIN);
    let slot_width = 100.0 / slot_count as f64;
    let slots_per_date = slot_count.div_ceil(DURATION_DATES_MAX);

    let mut bars = String::new();
    let mut dates = String::new();
    for (index, occurrence) in occurrences.iter().enumerate() {
        let middle = (index as f64 + 0.5) * slot_width;
        let height = (occurrence.ms as f64 * 100.0 / top_ms as f64).max(3.0);
        bars += &draw_duration_bar(occurrence, middle, slot_width, height);

        if index.is_multiple_of(slots_per_date) {
            let date = clock.format_with(occurrence.due, "%-d %b %H:%M");
            let _ = write!(dates, "<text x=\"{middle:.1}%\" y=\"12\">{date}</text>");
        }
    }

    let is_drawn = |class: &str| occurrences.iter().any(|occurrence| occurrence.class == class);
    let drawn_kinds = DURATION_KINDS.into_iter().filter(|(class, _)| is_drawn(class));
    let legend = draw_legend("Each bar links to its run", drawn_kinds);

    // The chart is hidden from screen readers, because the list of runs has the same information.
    format!(
        "<figure aria-hidden=\"true\"><svg class=\"chart\">{value_axis}{bars}</svg>\
         <svg class=\"hours\">{dates}</svg>{legend}</figure>"
    )
}

/// Returns the duration at the top of an axis on which `longest_ms` fits. Half of it is a round
/// number of hours, minutes, seconds or milliseconds, because the axis has a label there too.
fn duration_axis_top(longest_ms: u64) -> u64 {
    let half_ms = longest_ms.div_ceil(2);
    let unit_ms = [3_600_000, 60_000, 1000].into_iter().find(|unit| half_ms >= *unit).unwrap_or(1);
    round_up(half_ms.div_ceil(unit_ms)).saturating_mul(2 * unit_ms)
}

/// Draws the bar of one occurrence as a link, with a cross above it if the run failed. `middle`,
/// `slot_width` and `height` are in percent of the chart.
fn draw_duration_bar(occurrence: &Occurrence, middle: f64, slot_width: f64, height: f64) -> String {
    let x = middle - 0.3 * slot_width;
    let y = 100.0 - height;
    let width = 0.6 * slot_width;

    let class = occurrence.class;
    let cross = match class {
        "no" => format!("<text x=\"{middle:.1}%\" y=\"{y:.0}%\" dy=\"-3\">×</text>"),
        _ => String::new(),
    };

    let link = escape(&occurrence.link);
    let title = escape(&occurrence.title);
    format!(
        "<a href=\"{link}\" tabindex=\"-1\"><title>{title}</title>\
         <rect class=\"{class}\" x=\"{x:.2}%\" y=\"{y:.1}%\" \
         width=\"{width:.2}%\" height=\"{height:.1}%\" rx=\"2\"/>{cross}</a>"
    )
}

#[cfg(test)]
mod tests {
    use jiff::tz::TimeZone;

    use super::*;

    const HOUR: i64 = 60 * MINUTE_MS;

    fn clock(now: i64) -> ViewerClock {
        ViewerClock { zone: TimeZone::UTC, name: "UTC".to_owned(), now }
    }

    #[test]
    fn history_chart_ends_with_the_newest_occurrence() {
        let drawn =
            draw_history_strip(&[Mark::Failed, Mark::Finished, Mark::Finished].map(i32::from));
        assert!(drawn.contains("aria-label=\"2 finished, 1 failed\""), "{drawn}");
        assert!(drawn.contains("class=\"no\" d=\"M90 0h4v18h-4z\""), "{drawn}");
        assert!(drawn.contains("class=\"ok\" d=\"M78 3h4v12h-4zM84 3h4v12h-4z\""), "{drawn}");
        assert!(draw_history_strip(&[]).contains("not yet"));
    }

    #[test]
    fn chart_distinguishes_leaderless_minutes_from_idle_ones() {
        let minute = |at: i64, started: u32, failed: u32| v1::Minute {
            begins_unix_ms: at * MINUTE_MS,
            started,
            failed,
            ..v1::Minute::default()
        };
        let reply = v1::MinutesReply {
            past: vec![minute(10, 4, 0), minute(11, 0, 0), minute(14, 2, 1)],
            ahead: vec![v1::Minute {
                begins_unix_ms: 20 * MINUTE_MS,
                expected: 8,
                ..Default::default()
            }],
            ..v1::MinutesReply::default()
        };

        let range = Range { from: 0, to: HOUR };
        let drawn = draw_starts_chart(&reply, range, &clock(15 * MINUTE_MS));
        let words = "6 starts, 1 failed; 2 minutes without a leader; 8 starts expected";
        assert!(drawn.contains(words), "{drawn}");
        assert!(drawn.contains(">8</text>") && drawn.contains(">4</text>"), "{drawn}");
        assert!(drawn.contains("class=\"out\" d=\"M48 0h4v60h-4zM52 0h4v60h-4z\""), "{drawn}");
        assert!(drawn.contains("timeline?from=300000&amp;to=600000"), "{drawn}");
    }

    #[test]
    fn calls_chart_ends_with_the_current_minute_and_leaves_out_other_hours() {
        let minute = |begins_unix_ms| v1::JobMinute {
            begins_unix_ms,
            arrived: 6,
            finished: 2,
            failed: 1,
            ran_ms: 0,
        };
        let drawn =
            draw_calls_chart(&[0, HOUR, HOUR + MINUTE_MS].map(minute), false, &clock(HOUR + 1));
        for bar in [
            "open\" d=\"M236 0h3v60h-3z\"",
            "ok\" d=\"M236 30h3v30h-3z\"",
            "no\" d=\"M236 50h3v10h-3z\"",
        ] {
            assert!(drawn.contains(bar), "{bar}: {drawn}");
        }
    }

    #[test]
    fn timeline_row_draws_past_and_future_runs() {
        let task = v1::TimelineTask {
            id: 42,
            runs: vec![
                v1::TimelineRun {
                    task: 42,
                    number: 2,
                    scheduled_at_unix_ms: HOUR,
                    ended_at_unix_ms: Some(HOUR + HOUR / 2),
                    state: v1::RunState::Failed.into(),
                },
                v1::TimelineRun {
                    task: 42,
                    number: 1,
                    scheduled_at_unix_ms: 0,
                    ended_at_unix_ms: Some(1),
                    state: v1::RunState::Finished.into(),
                },
            ],
            ended: 2,
            ahead_unix_ms: vec![3 * HOUR],
            usual_ms: Some(HOUR.unsigned_abs()),
            ..v1::TimelineTask::default()
        };

        let drawn = draw_timeline_row(&task, Range { from: 0, to: 4 * HOUR }, 2 * HOUR);
        assert!(
            drawn.contains(
                "runs/42:2\" tabindex=\"-1\"><path class=\"no\" d=\"M250 4h125v18h-125z\""
            ),
            "{drawn}"
        );
        assert!(drawn.contains("class=\"ok\" d=\"M0 8h3v10h-3z\""), "{drawn}");
        assert!(drawn.contains("class=\"ahead\" d=\"M750 8h250v10h-250z\""), "{drawn}");
        assert!(drawn.contains("class=\"now\" d=\"M500 0v26\""), "{drawn}");
    }

    #[test]
    fn durations_have_a_round_scale_and_dates() {
        let run = |due, ms| Occurrence {
            class: "ok",
            due,
            ms,
            link: String::new(),
            title: String::new(),
        };
        let drawn = draw_durations(
            &[run(0, 11_000), run(24 * HOUR, 22_000), run(48 * HOUR, 0)],
            &clock(100 * HOUR),
        );
        for label in [">30 s<", ">15 s<", ">1 Jan 00:00<", ">3 Jan 00:00<"] {
            assert!(drawn.contains(label), "{label}: {drawn}");
        }
        draw_durations(&[run(i64::MIN, u64::MAX)], &clock(0));
    }

    #[test]
    fn extreme_ranges_are_drawn() {
        for range in [
            Range { from: 0, to: 0 },
            Range { from: i64::MIN, to: i64::MIN },
            Range { from: 0, to: 14 * 24 * HOUR },
        ] {
            let task =
                v1::TimelineTask { ahead_unix_ms: vec![i64::MAX], ..v1::TimelineTask::default() };
            draw_timeline_row(&task, range, 0);
            draw_starts_chart(&v1::MinutesReply::default(), range, &clock(0));
        }
    }
}
