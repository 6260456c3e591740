//! Charts, drawn as SVG with one path for each kind of mark. Shapes differ as well as colours, so they can be read in greyscale.

use super::format::{ViewerClock, escape, format_count, format_number};
use sched_proto::v1::{self, Mark};
use std::fmt::Write as _;

/// Width of the drawings, which are stretched to the page.
const WIDTH: i64 = 1000;
/// Height of bars.
const HEIGHT: u64 = 60;
/// Maximum number of labels below a chart: on a phone they just fit.
const LABELS_MAX: i64 = 12;
/// Distances of labels, in minutes.
const LABEL_STEP_MINUTES: [i64; 10] = [5, 15, 30, 60, 120, 180, 360, 720, 1440, 2880];

/// A path under construction. Coordinates are whole numbers, which is exact enough and short.
#[derive(Default)]
struct Path(String);

impl Path {
    /// Adds a rectangle.
    fn add_rectangle(&mut self, (x, y): (i64, i64), (width, height): (i64, i64)) {
        // Writing into a text cannot fail.
        let _ = write!(self.0, "M{x} {y}h{width}v{height}h-{width}z");
    }

    /// Returns the element, or nothing for an empty path.
    fn to_svg(&self, class: &str) -> String {
        match self.0.as_str() {
            "" => String::new(),
            path => format!("<path class=\"{class}\" d=\"{path}\"/>"),
        }
    }
}

/// Draws the outcomes of the newest occurrences of a task ([`Mark`]), given newest first.
pub(super) fn draw_history_strip(marks: &[i32]) -> String {
    if marks.is_empty() {
        return "<span class=\"muted\">not yet</span>".to_owned();
    }
    let kinds = [
        (Mark::Finished, "ok", "finished"),
        (Mark::Failed, "no", "failed"),
        (Mark::Missed, "out", "missed"),
        (Mark::Skipped, "skip-mark", "skipped"),
        (Mark::Cancelled, "open", "cancelled"),
    ];
    let mut paths = kinds.map(|_| Path::default());
    let mut counts = kinds.map(|_| 0_u64);
    // The newest one is at the right, in the same place for each task.
    let first = 16_i64.saturating_sub(i64::try_from(marks.len()).unwrap_or(0)).max(0);
    for (place, mark) in (first..).zip(marks.iter().rev()) {
        let Some(kind) = kinds.iter().position(|(known, ..)| *known as i32 == *mark) else {
            continue;
        };
        let x = place * 6;
        let (y, height) = [(3, 12), (0, 18), (13, 5), (8, 2), (4, 10)][kind];
        paths[kind].add_rectangle((x, y), (4, height));
        counts[kind] += 1;
    }
    let mut drawn = String::new();
    let mut words = Vec::new();
    for ((path, times), (_, class, word)) in paths.iter().zip(counts).zip(kinds) {
        drawn.push_str(&path.to_svg(class));
        if times > 0 {
            words.push(format!("{times} {word}"));
        }
    }
    let words = words.join(", ");
    format!("<svg class=\"strip\" viewBox=\"0 0 96 18\" role=\"img\" aria-label=\"{words}\">{drawn}</svg>")
}

/// A range of time, drawn from left to right.
#[derive(Clone, Copy, Debug)]
pub(super) struct Range {
    pub(super) from: i64,
    pub(super) to: i64,
}

impl Range {
    fn length(self) -> i64 {
        self.to.saturating_sub(self.from).max(1)
    }

    /// Returns where an instant is drawn. Those outside the range are at its edges.
    fn x_position(self, at: i64) -> i64 {
        let after = i128::from(at.min(self.to).max(self.from)) - i128::from(self.from);
        i64::try_from(after * i128::from(WIDTH) / i128::from(self.length())).unwrap_or(0)
    }
}

/// Totals of one step of a range.
#[derive(Clone, Copy, Default, Debug)]
struct BarTotals {
    started: u64,
    failed: u64,
    expected: u64,
    /// Minutes without a leader.
    gaps: u32,
}

const MINUTE_MS: i64 = 60_000;
/// Maximum number of bars in a chart.
const BARS_MAX: u64 = 288;

/// Draws starts and failures of each few minutes, and after now the expected starts. Minutes without a leader are bars of full height.
pub(super) fn draw_starts_chart(reply: &v1::MinutesReply, range: Range, clock: &ViewerClock, up: &str) -> String {
    let minutes = (range.length() / MINUTE_MS).unsigned_abs().max(1);
    let per_step = minutes.div_ceil(BARS_MAX);
    let steps = minutes.div_ceil(per_step);
    let mut bars = vec![BarTotals::default(); usize::try_from(steps).unwrap_or(1)];
    let step_ms = MINUTE_MS * per_step.cast_signed();
    let place = |at: i64| usize::try_from((at - range.from).div_euclid(step_ms)).ok();
    // Nothing is known about the time before the first minute.
    let mut next = None;
    let add_gaps = |bars: &mut [BarTotals], from: Option<i64>, to: i64| {
        let mut missing = from.unwrap_or(to);
        while missing < to {
            if let Some(bar) = place(missing).and_then(|place| bars.get_mut(place)) {
                bar.gaps += 1;
            }
            missing += MINUTE_MS;
        }
    };
    for minute in &reply.past {
        let at = minute.begins_unix_ms;
        if let Some(bar) = place(at).and_then(|place| bars.get_mut(place)) {
            bar.started += minute.started.iter().copied().map(u64::from).sum::<u64>();
            bar.failed += u64::from(minute.failed);
        }
        add_gaps(&mut bars, next, at);
        next = Some(at + MINUTE_MS);
    }
    // The totals of a minute are written in the next one.
    add_gaps(&mut bars, next, clock.now.min(range.to).saturating_sub(2 * MINUTE_MS));
    for minute in &reply.ahead {
        if let Some(bar) = place(minute.begins_unix_ms).and_then(|place| bars.get_mut(place)) {
            bar.expected += minute.starts;
        }
    }
    let most = bars
        .iter()
        .map(|bar| bar.started.max(bar.failed).max(bar.expected))
        .max();
    let most = most.unwrap_or(0).max(1);
    let height = |value: u64| {
        // The smallest value can still be seen.
        i64::try_from(value.saturating_mul(HEIGHT).div_ceil(most)).unwrap_or(0)
    };
    let [mut started, mut failed, mut gaps, mut expected] = [(); 4].map(|()| Path::default());
    let bottom = HEIGHT.cast_signed();
    for (bar, x) in bars.iter().zip((0..).step_by(4)) {
        for (path, value) in [
            (&mut started, bar.started),
            (&mut failed, bar.failed),
            (&mut expected, bar.expected),
        ] {
            if value > 0 {
                path.add_rectangle((x, bottom - height(value)), (3, height(value)));
            }
        }
        if bar.gaps > 0 {
            gaps.add_rectangle((x, 0), (4, bottom));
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
    let without: u32 = bars.iter().map(|bar| bar.gaps).sum();
    if without > 0 {
        words.push(format!("{} without a leader", format_count(without.into(), "minute")));
    }
    let all_expected = sum(|bar| bar.expected);
    if all_expected > 0 {
        words.push(format!("{} expected", format_count(all_expected, "start")));
    }
    let width = steps * 4;
    format!(
        "<svg class=\"chart\" viewBox=\"0 0 {width} {HEIGHT}\" preserveAspectRatio=\"none\" role=\"img\" aria-label=\"{}\">{}{}{}{}</svg>{}",
        words.join("; "),
        started.to_svg("ok"),
        failed.to_svg("no"),
        gaps.to_svg("out"),
        expected.to_svg("ahead"),
        draw_time_axis(range, clock, up)
    )
}

/// Draws the times below a chart. Each links to the timeline of its part of the range.
fn draw_time_axis(range: Range, clock: &ViewerClock, up: &str) -> String {
    let minutes = range.length() / MINUTE_MS;
    let step = LABEL_STEP_MINUTES.into_iter().find(|step| minutes / step <= LABELS_MAX);
    let step = step.unwrap_or(2880) * MINUTE_MS;
    let day = clock.to_zoned(range.from).and_then(|at| at.start_of_day().ok());
    let day = day.map_or(range.from, |day| day.timestamp().as_millisecond());
    let mut at = day + (range.from - day + step - 1).div_euclid(step) * step;
    let mut labels = String::new();
    while at < range.to {
        let (x, start, end) = (range.x_position(at), at, at.saturating_add(step));
        let format = if step < 1440 * MINUTE_MS { "%H:%M" } else { "%-d %b" };
        let text = clock
            .to_zoned(at)
            .map_or_else(String::new, |at| at.strftime(format).to_string());
        at = end;
        // One at the right edge would be cut.
        if x > WIDTH - 40 {
            break;
        }
        let _ = write!(
            labels,
            "<a href=\"{up}timeline?from={start}&amp;to={end}\"><text x=\"{}.{}%\" y=\"12\">{text}</text></a>",
            x / 10,
            x % 10
        );
    }
    format!("<svg class=\"hours\">{labels}</svg>")
}

/// Draws the past and future runs of a task in a range.
pub(super) fn draw_timeline_row(task: &v1::TimelineTask, range: Range, now: i64, up: &str) -> String {
    let [mut finished, mut alive, mut expected] = [(); 3].map(|()| Path::default());
    let mut failed = String::new();
    let usual = i64::try_from(task.usual_ms.unwrap_or(0)).unwrap_or(0);
    let part = |from: i64, to: i64| {
        let x = range.x_position(from);
        (x, (range.x_position(to) - x).max(2))
    };
    let shown = u32::try_from(task.runs.len()).unwrap_or(u32::MAX);
    if task.ended > shown {
        // Too many to tell them apart: a band up to the first one that is drawn.
        let first = task.runs.last().map_or(now, |run| run.scheduled_at_unix_ms);
        let (x, width) = part(range.from, first);
        finished.add_rectangle((x, 12), (width, 2));
    }
    for run in &task.runs {
        let from = run.scheduled_at_unix_ms;
        let (x, width) = part(from, run.ended_at_unix_ms.unwrap_or(now));
        match run.state() {
            v1::RunState::Finished => finished.add_rectangle((x, 8), (width, 10)),
            v1::RunState::Failed => {
                let mut path = Path::default();
                path.add_rectangle((x, 4), (width, 18));
                let _ = write!(
                    failed,
                    "<a href=\"{up}runs/{}:{}\" tabindex=\"-1\">{}</a>",
                    task.id,
                    run.number,
                    path.to_svg("no")
                );
            }
            _ => alive.add_rectangle((x, 10), (width, 6)),
        }
    }
    for at in &task.ahead_unix_ms {
        let (x, width) = part(*at, at.saturating_add(usual));
        expected.add_rectangle((x, 8), (width, 10));
    }
    if task.more_ahead {
        let last = task.ahead_unix_ms.last().copied().unwrap_or(now);
        let (x, width) = part(last, range.to);
        expected.add_rectangle((x, 12), (width, 1));
    }
    let line = match range.from < now && now < range.to {
        true => format!("<path class=\"now\" d=\"M{} 0v26\"/>", range.x_position(now)),
        false => String::new(),
    };
    format!(
        "<svg viewBox=\"0 0 {WIDTH} 26\" preserveAspectRatio=\"none\" aria-hidden=\"true\">{}{}{failed}{}{line}</svg>",
        finished.to_svg("ok"),
        alive.to_svg("ok"),
        expected.to_svg("ahead")
    )
}

/// An occurrence of one task.
#[derive(Clone, Debug)]
pub(super) struct Occurrence {
    /// Class of its mark.
    pub(super) class: &'static str,
    /// How long it took, or usually takes.
    pub(super) ms: u64,
    pub(super) link: String,
    pub(super) title: String,
}

/// Draws the occurrences of one task, oldest first, with heights that show their duration.
pub(super) fn draw_occurrences(all: &[Occurrence]) -> String {
    let longest = all.iter().map(|one| one.ms).max().unwrap_or(0).max(1);
    let mut marks = String::new();
    for (one, x) in all.iter().zip((0..).step_by(12)) {
        let mut path = Path::default();
        match one.class {
            "out" => path.add_rectangle((x, 40), (8, 8)),
            "skip-mark" => path.add_rectangle((x, 44), (8, 3)),
            _ => {
                let height = 6 + i64::try_from(u128::from(one.ms) * 42 / u128::from(longest)).unwrap_or(0);
                path.add_rectangle((x, 48 - height), (8, height));
            }
        }
        let _ = write!(
            marks,
            "<a href=\"{}\" tabindex=\"-1\"><title>{}</title>{}</a>",
            escape(&one.link),
            escape(&one.title),
            path.to_svg(one.class)
        );
    }
    // The same are in the list below, with words.
    let width = (all.len() * 12).max(480);
    format!(
        "<svg class=\"chart low\" viewBox=\"0 0 {width} 50\" preserveAspectRatio=\"none\" aria-hidden=\"true\">{marks}</svg>"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::tz::TimeZone;

    const HOUR: i64 = 60 * MINUTE_MS;

    fn clock(now: i64) -> ViewerClock {
        ViewerClock {
            zone: TimeZone::UTC,
            name: "UTC".to_owned(),
            now,
        }
    }

    #[test]
    fn history_chart_ends_with_the_newest_occurrence() {
        let drawn = draw_history_strip(&[Mark::Failed, Mark::Finished, Mark::Finished].map(i32::from));
        assert!(drawn.contains("aria-label=\"2 finished, 1 failed\""), "{drawn}");
        assert!(drawn.contains("class=\"no\" d=\"M90 0h4v18h-4z\""), "{drawn}");
        assert!(
            drawn.contains("class=\"ok\" d=\"M78 3h4v12h-4zM84 3h4v12h-4z\""),
            "{drawn}"
        );
        assert!(draw_history_strip(&[]).contains("not yet"));
    }

    #[test]
    fn chart_distinguishes_leaderless_minutes_from_idle_ones() {
        let minute = |at: i64, started: u32, failed: u32| v1::Minute {
            begins_unix_ms: at * MINUTE_MS,
            started: vec![started, 0],
            failed,
            ..v1::Minute::default()
        };
        let reply = v1::MinutesReply {
            past: vec![minute(10, 4, 0), minute(11, 0, 0), minute(14, 2, 1)],
            ahead: vec![v1::ExpectedMinute {
                begins_unix_ms: 20 * MINUTE_MS,
                starts: 8,
            }],
            ..v1::MinutesReply::default()
        };
        let range = Range { from: 0, to: HOUR };
        let drawn = draw_starts_chart(&reply, range, &clock(15 * MINUTE_MS), "");
        let words = "6 starts, 1 failed; 2 minutes without a leader; 8 starts expected";
        assert!(drawn.contains(words), "{drawn}");
        assert!(
            drawn.contains("class=\"out\" d=\"M48 0h4v60h-4zM52 0h4v60h-4z\""),
            "{drawn}"
        );
        assert!(drawn.contains("timeline?from=300000&amp;to=600000"), "{drawn}");
    }

    #[test]
    fn timeline_row_draws_past_and_future_runs() {
        let task = v1::TimelineTask {
            id: 42,
            runs: vec![
                v1::TimelineRun {
                    number: 2,
                    scheduled_at_unix_ms: HOUR,
                    ended_at_unix_ms: Some(HOUR + HOUR / 2),
                    state: v1::RunState::Failed.into(),
                },
                v1::TimelineRun {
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
        let drawn = draw_timeline_row(&task, Range { from: 0, to: 4 * HOUR }, 2 * HOUR, "");
        assert!(
            drawn.contains("runs/42:2\" tabindex=\"-1\"><path class=\"no\" d=\"M250 4h125v18h-125z\""),
            "{drawn}"
        );
        assert!(drawn.contains("class=\"ok\" d=\"M0 8h2v10h-2z\""), "{drawn}");
        assert!(drawn.contains("class=\"ahead\" d=\"M750 8h250v10h-250z\""), "{drawn}");
        assert!(drawn.contains("class=\"now\" d=\"M500 0v26\""), "{drawn}");
    }

    #[test]
    fn extreme_ranges_are_drawn() {
        for range in [
            Range { from: 0, to: 0 },
            Range {
                from: i64::MIN,
                to: i64::MIN,
            },
            Range {
                from: 0,
                to: 14 * 24 * HOUR,
            },
        ] {
            let task = v1::TimelineTask {
                ahead_unix_ms: vec![i64::MAX],
                ..v1::TimelineTask::default()
            };
            draw_timeline_row(&task, range, 0, "");
            draw_starts_chart(&v1::MinutesReply::default(), range, &clock(0), "");
        }
    }
}
