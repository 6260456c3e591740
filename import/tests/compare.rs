//! Schedules against the logs of cron and systemd.

use sched_import::{
    Comparison, Context, Dialect, File, ImportedJob, LogComparer, import_crontabs, import_systemd,
};

mod zones;

fn context() -> Context<'static> {
    Context {
        zones: &zones::BundledZones,
        zone: "UTC",
        now: "2026-12-20T00:00:00Z".parse().expect("an instant"),
    }
}

fn file(path: &str, text: &str) -> File {
    File { path: path.to_owned(), text: text.to_owned(), ..File::default() }
}

fn cron_jobs(crontab: &str) -> Vec<ImportedJob> {
    import_crontabs(&[file("/etc/crontab", crontab)], Dialect::Debian, &context())
        .expect("a known place")
}

fn timer_jobs(settings: &str) -> Vec<ImportedJob> {
    let service = "[Unit]\nDescription=Clean up\n[Service]\nExecStart=/bin/true\n";
    let files = [
        file("systemd/system/a.timer", &format!("[Timer]\n{settings}\n")),
        file("systemd/system/a.service", service),
    ];
    import_systemd(&files, &context()).expect("a known place")
}

fn compare(jobs: &[ImportedJob], log: &str) -> Result<Comparison, String> {
    let context = context();
    let mut comparer = LogComparer::new(jobs, "web1", &context);
    for line in log.lines() {
        comparer.read_line(line);
    }
    comparer.finish()
}

/// Returns the same, missed and extra starts of all jobs.
fn counts(comparison: &Comparison) -> (usize, usize, usize) {
    let jobs = comparison.jobs.iter();
    jobs.fold((0, 0, 0), |sum, job| (sum.0 + job.same, sum.1 + job.missed, sum.2 + job.extra))
}

#[test]
fn cron_log_shows_missed_extra_and_unknown_starts() {
    let log = "\
Dec  1 00:00:01 web1 CRON[1]: (ann) CMD (date +%H)
Dec  1 01:30:00 web1 sshd[2]: the start at 01:00 is missing
Dec  1 02:00:01 web1 CRON[3]: (ann) CMD (date +%H)
Dec  1 02:10:01 web1 CRON[4]: (ann) CMD (date +%H)
Dec  1 02:10:01 web1 CRON[5]: (bob) CMD (date +%H)
Dec  1 04:30:00 web1 systemd[1]: Started cron.service - Regular background program \
processing daemon.
Dec  1 04:30:00 web1 kernel: Linux version 6.1.0
Dec  1 04:30:02 web1 cron[6]: (CRON) INFO (Running @reboot jobs)
nonsense
Dec  1 05:00:00 web1 sshd[7]: the log ends before the start at 05:00
";
    let found = compare(&cron_jobs("0 * * * * ann date +\\%H%input\n"), log).expect("a log");

    assert_eq!(counts(&found), (2, 3, 1));
    let job = &found.jobs[0];
    assert_eq!((job.missed_during_reboots, found.reboots), (2, 1));
    assert_eq!(job.first_missed_at.as_deref(), Some("2026-12-01T01:00:00.000Z"));
    assert_eq!(job.first_extra_at.as_deref(), Some("2026-12-01T02:10:01.000Z"));
    assert_eq!(Vec::from_iter(found.not_imported), [("(bob) date +%H".to_owned(), 1)]);
    assert_eq!(found.lines_not_understood, 1);
}

#[test]
fn lines_with_one_command_both_start_when_their_times_coincide() {
    let jobs = cron_jobs("0 * * * * ann sync\n0 1 * * * ann sync\n");
    let log = ["02", "00", "01", "01"]
        .map(|hour| format!("Dec  1 {hour}:00:01 web1 CRON[1]: (ann) CMD (sync)\n"));
    assert_eq!(counts(&compare(&jobs, &log.concat()).expect("a log")), (4, 0, 0));
}

#[test]
fn late_start_of_a_timer_counts_if_its_settings_allow_the_delay() {
    for lines in [
        &["Starting a.service - Clean up...", "Started a.service - Clean up."][..],
        &["Started a.service - Clean up."],
        &["Starting Clean up...", "Finished Clean up."],
    ] {
        let mut log = vec!["2026-12-01T05:00:00+0000 web1 a: first".to_owned()];
        log.extend(
            lines.iter().map(|line| format!("2026-12-01T06:30:00+0000 web1 systemd[1]: {line}")),
        );
        log.push("2026-12-01T12:00:00+0000 web1 a: last".to_owned());

        for (setting, expected) in [
            ("", (0, 1, 1)),
            ("RandomizedDelaySec=10m", (0, 1, 1)),
            ("RandomizedDelaySec=1h", (1, 0, 0)),
            ("AccuracySec=1h", (1, 0, 0)),
            ("Persistent=true", (1, 0, 0)),
        ] {
            let found =
                compare(&timer_jobs(&format!("OnCalendar=06:00\n{setting}")), &log.join("\n"));
            assert_eq!(counts(&found.expect("a log")), expected, "{setting} {lines:?}");
        }
    }
}

#[test]
fn unknown_service_is_reported_only_if_it_has_a_timer() {
    let lines = ["Started b.timer - B.", "Starting b.service...", "Starting ssh.service..."];
    let log = lines.map(|line| format!("Dec  1 00:00:01 web1 systemd[1]: {line}\n"));
    let found = compare(&timer_jobs("OnCalendar=06:00"), &log.concat()).expect("a log");
    assert_eq!(Vec::from_iter(found.not_imported), [("b.service".to_owned(), 1)]);
}

#[test]
fn log_of_several_hosts_counts_only_for_the_wanted_one() {
    let jobs = cron_jobs("0 * * * * ann sync\n");
    let log = |hosts: &[&str]| {
        let lines = |hour| {
            hosts
                .iter()
                .map(move |host| format!("Dec  1 0{hour}:00:01 {host} CRON[1]: (ann) CMD (sync)\n"))
        };
        (0..3).flat_map(lines).collect::<String>()
    };

    for (hosts, left_out) in
        [(&["db"][..], 0), (&["web1", "db"], 3), (&["db", "web10", "web1.example.org"], 6)]
    {
        let found = compare(&jobs, &log(hosts)).expect("a log");
        assert_eq!(
            (counts(&found), found.lines_of_other_hosts),
            ((3, 0, 0), left_out),
            "{hosts:?}"
        );
    }

    let problem = compare(&jobs, &log(&["db", "web2"])).expect_err("no host");
    assert!(
        problem.contains(r#""db" and "web2""#) && problem.contains("--require host="),
        "{problem}"
    );
}

#[test]
fn journal_entry_of_another_host_is_no_boot() {
    let entries = [("web1", 1), ("db", 2), ("web1", 7200)].map(|(host, second)| {
        let micros = (1_796_083_200_i64 + second) * 1_000_000;
        format!(r#"{{"__REALTIME_TIMESTAMP":"{micros}","_HOSTNAME":"{host}","_BOOT_ID":"{host}"}}"#)
    });
    let found = compare(&cron_jobs("0 * * * * ann sync\n"), &entries.join("\n")).expect("a log");
    assert_eq!((counts(&found), found.reboots, found.lines_of_other_hosts), ((0, 1, 0), 0, 1));
}

#[test]
fn lines_outside_the_latest_month_are_left_out() {
    let line = |day: &str| format!("{day}T00:00:01Z web1 CRON[1]: (ann) CMD (sync)\n");
    let jobs = cron_jobs("@daily ann sync\n");
    let wild = ["2026-12-01", "2001-01-01", "2026-12-02", "2099-01-01", "2026-12-03"].map(line);
    let found = compare(&jobs, &wild.concat()).expect("a log");
    assert_eq!((counts(&found), found.lines_outside_month), ((3, 0, 0), 2));

    let long = ["07", "08"].map(|month| {
        (1..=31).map(|day| line(&format!("2026-{month}-{day:02}"))).collect::<String>()
    });
    let found = compare(&jobs, &long.concat()).expect("a log");
    assert_eq!((counts(&found), found.lines_outside_month), ((32, 0, 0), 30));
    assert_eq!(found.until, "2026-08-31T00:00:01.000Z");
}

#[test]
fn text_without_times_is_refused() {
    let problem =
        compare(&cron_jobs("@daily ann sync\n"), "-- No entries --\nhello\n").expect_err("no log");
    assert!(problem.contains("has no line of syslog"), "{problem}");
}

/// The job occurs once a year, so that a log of thousands of years takes little time.
// Tier: ci.
#[test]
fn fuzz_log() {
    let jobs = cron_jobs("0 0 1 1 * ann sync\n");
    let words = ["-- Boot ", "Feb 29 ", "CMD (", "systemd[1]: Starting ", "+0100", "\n"];
    sched_fuzz::run("log", &[], &words, |input| {
        match compare(&jobs, &String::from_utf8_lossy(input)) {
            Ok(found) => format!("{} {}", found.reboots, found.not_imported.len()),
            Err(problem) => problem,
        }
    });
}
