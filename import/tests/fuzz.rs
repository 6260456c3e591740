//! No input makes the import panic or run for long.
//!
//! Tier: ci.

use sched_import::calendar::{self, EventEffect, Options};
use sched_import::{
    Context, CronJobAction, Dialect, File, ImportedJob, import_crontabs, import_kubernetes,
    import_systemd, translate_expression,
};

mod zones;

fn context() -> Context<'static> {
    Context {
        zones: &zones::BundledZones,
        zone: "America/New_York",
        now: "2027-11-07T05:30:00Z".parse().expect("an instant"),
    }
}

/// The first word names the system, the rest is an expression.
#[test]
fn fuzz_expression() {
    let lines = include_str!("data/expressions.txt").lines().filter(|line| !line.starts_with('#'));
    let seeds: Vec<Vec<u8>> = lines
        .map(|line| line.split(" | ").take(2).collect::<Vec<_>>().join(" ").into_bytes())
        .collect();
    let words =
        ["*", "L", "W", "#", "~", "/", "-", "..", "sun", "@every 1s", "CRON_TZ=", "+", "?", "2199"];

    sched_fuzz::run("expression", &seeds, &words, |input| {
        let text = String::from_utf8_lossy(input);
        let (system, text) = text.split_once(' ').unwrap_or(("debian", &text));
        let dialect: Dialect = system.parse().unwrap_or(Dialect::Debian);
        let context = context();
        match translate_expression(dialect, text, &context) {
            Ok(read) => {
                read.next_runs_in_source(context.now, 3);
                read.next_runs_after_import(context.now, 3);
                format!("{} differences", read.differences(context.now).len())
            }
            Err(problem) => problem.to_string(),
        }
    });
}

#[test]
fn second_time_zone_is_rejected() {
    for dialect in [Dialect::Cronie, Dialect::Kubernetes] {
        let is_read = |zones| {
            translate_expression(dialect, &("CRON_TZ=UTC ".repeat(zones) + "@daily"), &context())
                .is_ok()
        };
        assert_eq!([1, 2, 100_000].map(is_read), [true, false, false]);
    }
}

/// The first line is the path, the rest the text of a file.
#[test]
fn fuzz_jobs() {
    let words = [
        "[Timer]\n",
        "OnCalendar=",
        "ExecStart=",
        "%",
        "\\",
        "\"",
        "&a ",
        "*a",
        "@reboot",
        "items:\n",
        "{",
        "[",
    ];

    sched_fuzz::run("jobs", &[], &words, |input| {
        let text = String::from_utf8_lossy(input);
        let (path, text) = text.split_once('\n').unwrap_or(("crontab", &text));

        let files = [File {
            path: path.to_owned(),
            text: text.to_owned(),
            is_of_system: path == "crontab"
                || path.ends_with(".timer")
                || path.ends_with(".service"),
            owner: path.ends_with("cronie").then(|| "ann".to_owned()),
            ..File::default()
        }];
        let context = context();
        let said = |jobs: Vec<ImportedJob>| {
            jobs.iter().flat_map(|job| job.left_out.clone()).collect::<Vec<_>>().join("; ")
        };

        match path.rsplit('.').next() {
            Some("timer" | "service") => {
                import_systemd(&files, &context).map_or_else(|error| error, said)
            }
            Some("yaml") => import_kubernetes(&files, CronJobAction::KubernetesJob, &context)
                .map_or_else(|error| error, said),
            Some("yml") => import_kubernetes(&files, CronJobAction::Container, &context)
                .map_or_else(|error| error, said),
            Some("cronie") => {
                import_crontabs(&files, Dialect::Cronie, &context).map_or_else(|error| error, said)
            }
            _ => {
                import_crontabs(&files, Dialect::Debian, &context).map_or_else(|error| error, said)
            }
        }
    });
}

/// An iCalendar file.
#[test]
fn fuzz_calendar() {
    let words = [
        "BEGIN:VEVENT\n",
        "END:VEVENT\n",
        "\nRRULE:FREQ=SECONDLY",
        "\nRDATE:20270101,20270301T090000Z",
        "\nRECURRENCE-ID:",
        "\nDURATION:P1W",
        ";COUNT=",
        ";UNTIL=",
        ";INTERVAL=2147483647",
        ";TZID=",
        ";VALUE=DATE",
        "99991231T235960Z",
        "00010101",
        "-2359",
        "\n ",
        "\"",
    ];

    sched_fuzz::run("calendar", &[], &words, |input| {
        let options = Options {
            zones: &zones::BundledZones,
            zone: None,
            from: "2026-06-01T00:00:00Z".parse().expect("an instant"),
            until: "2028-12-31T00:00:00Z".parse().expect("an instant"),
            only: &[],
            except: &[],
            steps: 100_000,
        };
        let events = match calendar::read(input, &options) {
            Ok(events) => events,
            Err(problem) => return problem,
        };

        let said = |effect| match events.to_calendar(effect, &[], &zones::BundledZones) {
            Ok(closed) => {
                sched_core::task::validate::validate_calendar(&closed)
                    .expect("accepted by the cluster");
                format!("{} days", closed.days.len().min(1))
            }
            Err(problem) => problem,
        };
        let reasons = events.left_out.iter().map(|left_out| left_out.reason.clone());
        let outcomes =
            [said(EventEffect::Close), said(EventEffect::Open)].into_iter().chain(reasons);
        outcomes.collect::<Vec<_>>().join("; ")
    });
}
