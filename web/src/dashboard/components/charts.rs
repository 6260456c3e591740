//! Charts, drawn as SVG with one path for each kind of mark. Shapes differ as well as colours, so
//! they can be read in greyscale.

use std::fmt::Write as _;

use sched_proto::v1::{self, Mark};

use super::format::{ViewerClock, escape, format_count, format_duration, format_number};

/// Width of a chart in SVG units. The browser stretches the chart to fit the page.
const WIDTH: i64 = 1000;
/// Maximum height of a bar, in SVG units.
const HEIGHT: u64 = 60;
/// Maximum number of labels below a chart. More would not fit on a phone.
const LABELS_MAX: i64 = 12;
/// Possible intervals between the labels of a time axis, in minutes.
const LABEL_STEP_MINUTES: [i64; 10] = [5, 15, 30, 60, 120, 180, 360, 720, 1440, 2880];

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

    /// Returns the SVG `<path>` element, or an empty string if the path is empty.
    fn to_svg(&self, class: &str) -> String {
        match self.0.as_str() {
            "" => String::new(),
            path => format!("<path class=\"{class}\" d=\"{path}\"/>"),
        }
    }
}

/// Draws one small bar for each recent outcome ([`Mark`]) of a task. `marks` must be sorted newest
/// first.
pub(crate) fn draw_history_strip(marks: &[i32]) -> String {
    if marks.is_empty() {
        return "<span class=\"muted\">not yet</span>".to_owned();
    }
    // Each tuple holds an outcome, its CSS class, its label, and the y position and height of its
    // bars.
    let kinds = [
        (Mark::Finished, "ok", "finished", 3, 12),
        (Mark::Failed, "no", "failed", 0, 18),
        (Mark::Missed, "out", "missed", 13, 5),
        (Mark::Skipped, "skip-mark", "skipped", 8, 2),
        (Mark::Cancelled, "open", "cancelled", 4, 10),
    ];
    // Align the marks to the right, so that the newest outcome is in the same place for each task.
    let first = 16_usize.saturating_sub(marks.len()) as i64;
    let mut drawn = String::new();
    let mut words = Vec::new();
    for (kind, class, word, y, height) in kinds {
        let mut path = Path::default();
        let mut times = 0;
        for (place, _) in
            (first..).zip(marks.iter().rev()).filter(|(_, mark)| **mark == kind as i32)
        {
            path.add_rectangle(place * 6, y, 4, height);
            times += 1;
        }
        drawn.push_str(&path.to_svg(class));
        if times > 0 {
            words.push(format!("{times} {word}"));
        }
    }
    let words = words.join(", ");
    format!(
        "<svg class=\"strip\" viewBox=\"0 0 96 18\" role=\"img\" \
         aria-label=\"{words}\">{drawn}</svg>"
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
        let after = i128::from(at.min(self.to).max(self.from)) - i128::from(self.from);
        i64::try_from(after * i128::from(WIDTH) / i128::from(self.length())).unwrap_or(0)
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

pub(crate) const MINUTE_MS: i64 = 60_000;
pub(crate) const DAY_MS: i64 = 86_400_000;
/// Maximum number of bars in a chart.
const BARS_MAX: u64 = 96;

/// Draws a bar chart of past starts and failures, and of expected starts. Minutes without a leader
/// are drawn as full-height bars.
pub(crate) fn draw_starts_chart(
    reply: &v1::MinutesReply,
    range: Range,
    clock: &ViewerClock,
) -> String {
    let minutes = (range.length() / MINUTE_MS).unsigned_abs().max(1);
    let per_step = minutes.div_ceil(BARS_MAX);
    let steps = minutes.div_ceil(per_step);
    let mut bars = vec![BarTotals::default(); usize::try_from(steps).unwrap_or(1)];
    let step_ms = MINUTE_MS * per_step.cast_signed();
    // Maps a time to the index of its bar. A time outside the range gets an out-of-bounds index, so
    // it is ignored.
    let place =
        |at: i64| usize::try_from((at - range.from).div_euclid(step_ms)).unwrap_or(usize::MAX);
    // If a minute has no statistics record, the cluster had no leader in that minute. Such gaps
    // count only after the first record, because nothing is known about earlier minutes.
    let mut next = None;
    let add_gaps = |bars: &mut [BarTotals], from: Option<i64>, to: i64| {
        for missing in (from.unwrap_or(to)..to).step_by(MINUTE_MS as usize) {
            if let Some(bar) = bars.get_mut(place(missing)) {
                bar.gaps += 1;
            }
        }
    };
    for minute in &reply.past {
        let at = minute.begins_unix_ms;
        if let Some(bar) = bars.get_mut(place(at)) {
            bar.started += u64::from(minute.started);
            bar.failed += u64::from(minute.failed);
        }
        add_gaps(&mut bars, next, at);
        next = Some(at + MINUTE_MS);
    }
    // The last two minutes do not count as gaps, because a minute's totals are written only during
    // the next minute.
    add_gaps(&mut bars, next, clock.now.min(range.to).saturating_sub(2 * MINUTE_MS));
    for minute in &reply.ahead {
        if let Some(bar) = bars.get_mut(place(minute.begins_unix_ms)) {
            bar.expected += minute.expected;
        }
    }
    let sum = |of: fn(&BarTotals) -> u64| bars.iter().map(of).sum::<u64>();
    let mut words = Vec::new();
    if !reply.past.is_empty() {
        words.push(format!(
            "{}, {} failed",
            format_count(sum(|bar| bar.started), "start"),
            format_number(sum(|bar| bar.failed))
        ));
    }
    let without = sum(|bar| bar.gaps);
    if without > 0 {
        words.push(format!("{} without a leader", format_count(without, "minute")));
    }
    let all_expected = sum(|bar| bar.expected);
    if all_expected > 0 {
        words.push(format!("{} expected", format_count(all_expected, "start")));
    }
    let kinds = [("ok", "started"), ("no", "failed"), ("out", "no leader"), ("ahead", "planned")];
    let summary = format!("Starts: {}", words.join("; "));
    draw_bars(&bars, kinds, ("Runs", per_step), &summary, &draw_time_axis(range, clock, ""))
}

/// Draws the calls of a job that have arrived, finished and failed in the last hour or day.
/// Arrivals are outlines, so a hollow bar shows that the backlog has grown.
pub(crate) fn draw_calls_chart(
    minutes: &[v1::JobMinute],
    is_day: bool,
    clock: &ViewerClock,
) -> String {
    let (steps, per_step) = if is_day { (48, 30) } else { (60, 1) };
    let step_ms = per_step * MINUTE_MS;
    let to = (clock.now / step_ms + 1) * step_ms;
    let from = to - steps * step_ms;
    let mut bars = vec![BarTotals::default(); steps as usize];
    for minute in minutes.iter().filter(|minute| (from..to).contains(&minute.begins_unix_ms)) {
        let bar = &mut bars[((minute.begins_unix_ms - from) / step_ms) as usize];
        // Failures are drawn over the lower part of this bar.
        bar.started += minute.finished + minute.failed;
        bar.failed += minute.failed;
        bar.expected += minute.arrived;
    }
    let kinds = [("ok", "finished"), ("no", "failed"), ("", ""), ("open", "arrived")];
    let axis = draw_time_axis(Range { from, to }, clock, "../");
    draw_bars(&bars, kinds, ("Calls", per_step.unsigned_abs()), "Calls over time", &axis)
}

/// Draws a chart in which each bar counts `subject` during `per_step` minutes. `kinds` has the CSS
/// class and the label for `started`, `failed`, `gaps` and `expected`. Screen readers get `summary`
/// in place of the bars.
fn draw_bars(
    bars: &[BarTotals],
    kinds: [(&str, &str); 4],
    (subject, per_step): (&str, u64),
    summary: &str,
    time_axis: &str,
) -> String {
    let most = bars.iter().map(|bar| bar.started.max(bar.failed).max(bar.expected)).max();
    let most = 2 * round_up(most.unwrap_or(0).div_ceil(2));
    let height = |value: u64| {
        // Round up, so that even the smallest value is visible.
        i64::try_from(value.saturating_mul(HEIGHT).div_ceil(most)).unwrap_or(0)
    };
    let [mut started, mut failed, mut gaps, mut expected] = <[Path; 4]>::default();
    let bottom = HEIGHT.cast_signed();
    for (bar, x) in bars.iter().zip((0..).step_by(4)) {
        for (path, value) in
            [(&mut started, bar.started), (&mut failed, bar.failed), (&mut expected, bar.expected)]
        {
            if value > 0 {
                path.add_rectangle(x, bottom - height(value), 3, height(value));
            }
        }
        if bar.gaps > 0 {
            gaps.add_rectangle(x, 0, 4, bottom);
        }
    }
    let paths = [started, failed, gaps, expected];
    let drawn = paths.iter().zip(kinds).filter(|(path, _)| !path.0.is_empty());
    let marks: String = drawn.clone().map(|(path, (class, _))| path.to_svg(class)).collect();
    let unit = if per_step == 1 { "minute".to_owned() } else { format!("{per_step} minutes") };
    format!(
        "<figure class=\"starts\"><svg class=\"chart\" role=\"img\" \
         aria-label=\"{summary}\">{}<svg viewBox=\"0 0 {} {HEIGHT}\" \
         preserveAspectRatio=\"none\">{marks}</svg></svg>{time_axis}{}</figure>",
        draw_value_axis(most, format_number),
        bars.len() * 4,
        draw_legend(&format!("{subject} per {unit}"), drawn.map(|(_, kind)| kind))
    )
}

/// Rounds up to a number that is easy to read on an axis, such as 15 or 300.
fn round_up(value: u64) -> u64 {
    let unit = 10_u64.pow(value.max(1).ilog10());
    if value <= unit.saturating_add(unit / 2) && value > unit {
        unit + unit / 2
    } else {
        value.max(1).div_ceil(unit).saturating_mul(unit)
    }
}

/// Draws lines at 0, at half of `top`, and at `top`, each with its value at the left.
fn draw_value_axis(top: u64, format: fn(u64) -> String) -> String {
    let line = |(y, label): (u8, String)| {
        format!(
            "<line x2=\"100%\" y1=\"{y}%\" y2=\"{y}%\"/><text x=\"-8\" y=\"{y}%\" \
             dy=\"4\">{label}</text>"
        )
    };
    [(0, format(top)), (50, format(top / 2)), (100, "0".to_owned())].map(line).concat()
}

/// Draws a chart's legend: the caption `subject`, followed by a label for each kind of mark.
fn draw_legend<'a>(subject: &str, kinds: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    let keys: String =
        kinds.map(|(class, word)| format!("<span class=\"{class}\">{word}</span>")).collect();
    format!("<figcaption class=\"legend\">{subject}{keys}</figcaption>")
}

/// Draws a finely striped band for a period that has too many runs to show individually. The
/// stripes keep it from looking like one long run.
fn draw_dense_band(class: &str, (x, width): (i64, i64)) -> String {
    format!("<path class=\"dense {class}\" d=\"M{x} 13h{width}\"/>")
}

/// Draws the time labels below a chart. Each label links to the timeline page for the period up to
/// the next label. `up` is the relative path to `/ui/`.
pub(crate) fn draw_time_axis(range: Range, clock: &ViewerClock, up: &str) -> String {
    let minutes = range.length() / MINUTE_MS;
    let step = LABEL_STEP_MINUTES.into_iter().find(|step| minutes / step <= LABELS_MAX);
    let step = step.unwrap_or(2880) * MINUTE_MS;
    let day = clock.to_zoned(range.from).and_then(|at| at.start_of_day().ok());
    let day = day.map_or(range.from, |day| day.timestamp().as_millisecond());
    let mut at = day + (range.from - day + step - 1).div_euclid(step) * step;
    let mut labels = String::new();
    while at < range.to {
        let x = range.x_position(at);
        let start = at;
        let end = at.saturating_add(step);
        let is_midnight = clock.format_with(at, "%H%M") == "0000";
        let format = if step < 1440 * MINUTE_MS && !is_midnight { "%H:%M" } else { "%-d %b" };
        let text = clock.format_with(at, format);
        at = end;
        // Omit a label that is close to the right edge, because it would be cut off.
        if x > WIDTH - 40 {
            break;
        }
        let _ = write!(
            labels,
            "<a href=\"{up}timeline?from={start}&amp;to={end}\"><text x=\"{}.{}%\" \
             y=\"12\">{text}</text></a>",
            x / 10,
            x % 10
        );
    }
    format!("<svg class=\"hours\">{labels}</svg>")
}

/// Draws one period as a bar. Every bar is a little too long, so that a short period is visible.
pub(crate) fn draw_span(range: Range, from: i64, to: i64, class: &str) -> String {
    let [x, end] = [from, to].map(|at| range.x_position(at) * 99 / WIDTH);
    format!(r#"<svg><rect class="{class}" x="{x}%" width="{}%" height="10"/></svg>"#, end - x + 1)
}

/// Draws the past and future runs of a task in a range.
pub(crate) fn draw_timeline_row(task: &v1::TimelineTask, range: Range, now: i64) -> String {
    let [mut finished, mut alive, mut expected] = <[Path; 3]>::default();
    let mut failed = String::new();
    let mut dense = String::new();
    let usual = i64::try_from(task.usual_ms.unwrap_or(0)).unwrap_or(0);
    let part = |from: i64, to: i64| {
        let x = range.x_position(from);
        (x, (range.x_position(to) - x).max(3))
    };
    if task.ended as usize > task.runs.len() {
        // The reply has only the newest runs. Draw the older runs as one band.
        let first = task.runs.last().map_or(now, |run| run.scheduled_at_unix_ms);

        dense += &draw_dense_band("past", part(range.from, first));
    }
    for run in &task.runs {
        let from = run.scheduled_at_unix_ms;
        let (x, width) = part(from, run.ended_at_unix_ms.unwrap_or(now));
        match run.state() {
            v1::RunState::Finished => finished.add_rectangle(x, 8, width, 10),
            v1::RunState::Failed => {
                let mut path = Path::default();
                path.add_rectangle(x, 4, width, 18);
                let _ = write!(
                    failed,
                    "<a href=\"runs/{}:{}\" tabindex=\"-1\">{}</a>",
                    run.task,
                    run.number,
                    path.to_svg("no")
                );
            }
            _ => alive.add_rectangle(x, 10, width, 6),
        }
    }
    for at in &task.ahead_unix_ms {
        let (x, width) = part(*at, at.saturating_add(usual));
        expected.add_rectangle(x, 8, width, 10);
    }
    if task.more_ahead {
        let last = task.ahead_unix_ms.last().copied().unwrap_or(now);

        dense += &draw_dense_band("future", part(last, range.to));
    }
    let line = if range.from < now && now < range.to {
        format!("<path class=\"now\" d=\"M{} 0v26\"/>", range.x_position(now))
    } else {
        String::new()
    };
    format!(
        "<svg viewBox=\"0 0 {WIDTH} 26\" preserveAspectRatio=\"none\" \
         aria-hidden=\"true\">{dense}{}{}{failed}{}{line}</svg>",
        finished.to_svg("ok"),
        alive.to_svg("alive"),
        expected.to_svg("ahead")
    )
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

/// Draws a bar chart that shows how long each occurrence of a task took. `all` must be sorted
/// oldest first. Returns an empty string if `all` is empty.
pub(crate) fn draw_durations(all: &[Occurrence], clock: &ViewerClock) -> String {
    let Some(half) = all.iter().map(|one| one.ms.div_ceil(2)).max() else {
        return String::new();
    };
    let unit = [3_600_000, 60_000, 1000].into_iter().find(|unit| half >= *unit).unwrap_or(1);
    let top = round_up(half.div_ceil(unit)).saturating_mul(2 * unit);
    let slots = all.len().max(DURATION_SLOTS_MIN);
    // All lengths are in percent of the chart.
    let slot = 100.0 / slots as f64;
    let mut bars = String::new();
    let mut dates = String::new();
    for (index, one) in all.iter().enumerate() {
        let middle = (index as f64 + 0.5) * slot;
        let height = (one.ms as f64 * 100.0 / top as f64).max(3.0);
        let cross = match one.class {
            "no" => {
                format!("<text x=\"{middle:.1}%\" y=\"{:.0}%\" dy=\"-3\">×</text>", 100.0 - height)
            }
            _ => String::new(),
        };
        let _ = write!(
            bars,
            "<a href=\"{}\" tabindex=\"-1\"><title>{}</title><rect class=\"{}\" x=\"{:.2}%\" \
             y=\"{:.1}%\" width=\"{:.2}%\" height=\"{height:.1}%\" rx=\"2\"/>{cross}</a>",
            escape(&one.link),
            escape(&one.title),
            one.class,
            middle - 0.3 * slot,
            100.0 - height,
            0.6 * slot
        );
        if index.is_multiple_of(slots.div_ceil(DURATION_DATES_MAX)) {
            let _ = write!(
                dates,
                "<text x=\"{middle:.1}%\" y=\"12\">{}</text>",
                clock.format_with(one.due, "%-d %b %H:%M")
            );
        }
    }
    let kinds = [
        ("ok", "finished"),
        ("no", "failed"),
        ("alive", "under way"),
        ("open", "cancelled"),
        ("out", "missed"),
        ("skip-mark", "skipped"),
    ];
    let drawn = kinds.into_iter().filter(|(class, _)| all.iter().any(|one| one.class == *class));
    // The chart is hidden from screen readers, because the list of runs has the same information.
    format!(
        "<figure aria-hidden=\"true\"><svg class=\"chart\">{}{bars}</svg><svg \
         class=\"hours\">{dates}</svg>{}</figure>",
        draw_value_axis(top, format_duration),
        draw_legend("Each bar links to its run", drawn)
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
