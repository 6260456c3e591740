//! Nothing differs without a word, and a task depends only on its own job.

use sched_import::{Context, CronJobAction, Dialect, File, ImportedJob, Manager};
use sched_proto::action::{Action, CommandAction};

mod zones;

const TIMER: &str = "[Timer]\nOnCalendar=daily\n";
const SERVICE: &str = "[Service]\nExecStart=/bin/a\n";

fn import_at(now: &str, files: &[(&str, &str)]) -> Vec<ImportedJob> {
    let context =
        Context { zones: &zones::BundledZones, zone: "UTC", now: now.parse().expect("an instant") };
    let file = |(path, text): &(&str, &str)| File {
        path: (*path).to_owned(),
        text: (*text).to_owned(),
        is_of_system: files[0].0.ends_with(".timer") && Manager::of(path).is_none(),
        ..File::default()
    };
    let files: Vec<File> = files.iter().map(file).collect();

    let jobs = match files[0].path.rsplit('.').next() {
        Some("timer") => sched_import::import_systemd(&files, &context),
        Some("yaml") => sched_import::import_kubernetes(&files, CronJobAction::Container, &context),
        _ => sched_import::import_crontabs(&files, Dialect::Debian, &context),
    };
    jobs.expect("readable")
}

fn import(files: &[(&str, &str)]) -> Vec<ImportedJob> {
    import_at("2027-03-27T12:00:00Z", files)
}

/// Checks that the plan of the files has each of the words.
#[track_caller]
fn assert_reported(files: &[(&str, &str)], words: &str) {
    let jobs = import(files);
    let lines = jobs.iter().flat_map(|job| job.differences.iter().chain(&job.left_out));
    let plan = lines.cloned().collect::<Vec<_>>().join("\n");
    for word in words.split(' ') {
        assert!(plan.contains(word), "{word} is missing for {files:?}:\n{plan}");
    }
}

fn command(job: &ImportedJob) -> CommandAction {
    match job.task.as_ref().map(|task| Action::decode(&task.action.bytes)) {
        Some(Ok(Action::Command(command))) => command,
        _ => panic!("no command: {job:?}"),
    }
}

#[test]
fn unknown_parts_of_timers_are_reported() {
    let timer = "K1=a\n\
                 [Unit]\n\
                 K2=a\n\
                 [Timer]\n\
                 OnCalendar=daily\n\
                 K3=\n\
                 Persistent=K4\n\
                 OnBootSec=5\n\
                 K5\n\
                 [Install]\n\
                 K6=a\n\
                 [K7]\n\
                 User=a\n";
    let files = [
        ("u/a-b.timer", timer),
        ("u/a-b.service", SERVICE),
        ("u/a-.timer.d/1.conf", "[Timer]\nK8=a\n"),
        ("u/a-b.timer.wants/K9.mount", ""),
        ("u/timers.target.wants/a-b.timer", ""),
    ];

    assert_reported(&files, "K1 K2 K3 K4 OnBootSec K5 K6 K7 K8 K9");

    let plain = import(&[("a.timer", TIMER), ("a.service", SERVICE)]);
    assert_eq!((&plain[0].differences, &plain[0].left_out), (&Vec::new(), &Vec::new()));
}

#[test]
fn timers_that_do_not_run_have_a_reason_and_no_task() {
    for (more, word) in [
        (("etc/a.timer", ""), "masked"),
        (("etc/a.service", ""), "masked"),
        (("etc/a.service", "[Service]\nRemainAfterExit=yes"), "RemainAfterExit"),
        (("etc/timers.target.wants/b.timer", ""), "enabled among"),
    ] {
        let files = [("lib/a.timer", TIMER), ("lib/a.service", SERVICE), more];
        assert_reported(&files, word);
        assert!(import(&files).iter().all(|job| job.task.is_none()), "{more:?}");
    }
    assert_reported(&[("a@.timer", TIMER)], "template");
}

#[test]
fn service_is_started_through_systemd_and_loses_no_setting() {
    let jobs = import(&[
        ("a.timer", TIMER),
        ("a.service", &format!("{SERVICE}EnvironmentFile=/a\nProtectHome=yes\n")),
    ]);
    assert_eq!(
        (jobs[0].action_words.as_str(), jobs[0].left_out.len()),
        ("as root: systemctl start --wait a.service", 0)
    );
}

#[test]
fn ignored_crontab_is_recognized_in_any_spelling_of_its_path() {
    for path in ["cron.d/a.old", "cron.d//a.old", "cron.d/./a.old"] {
        assert_reported(&[(path, "@daily root a\n")], "ignores");
    }
}

#[test]
fn units_of_users_do_not_run_as_root() {
    for (folder, more, expected) in [
        ("etc/systemd/system", "ExecStartPre=%h/a", Some(Some("root"))),
        ("copy/home/ann/.config/systemd/user", "", Some(Some("ann"))),
        ("usr/lib/systemd/user", "", None),
    ] {
        let timer = format!("{folder}/a.timer");
        let service = format!("{folder}/a.service");
        let jobs = import(&[(&timer, TIMER), (&service, &format!("{SERVICE}{more}"))]);
        let user = jobs[0].task.is_some().then(|| command(&jobs[0]).user);
        assert_eq!(user.as_ref().map(Option::as_deref), expected, "{folder} {more}");
    }
}

#[test]
fn user_cannot_give_a_job_the_name_of_another() {
    let of_root = import(&[("cron.d/ann-b", "@daily root /bin/true nightly\n")]);
    let of_ann = import(&[("crontabs/ann", "@daily b true nightly; id\n")]);
    assert_eq!(of_root[0].name, "ann-b-true-nightly");
    assert_eq!(of_ann[0].name, "ann~b-true-nightly");
}

#[test]
fn variable_or_input_in_a_comment_is_not_part_of_the_description() {
    let jobs = import(&[(
        "crontabs/ann",
        "# Backup\n\
         # PGPASSWORD=old\n\
         #@daily mysql%old\n\
         @daily pg_dump\n",
    )]);
    assert_eq!(jobs[0].task.as_ref().expect("a task").description, "Backup");
}

#[test]
fn step_at_the_limit_of_its_type_is_refused() {
    let timer = format!("[Timer]\nOnCalendar=*:1/{}\n", u32::MAX);
    assert!(import(&[("a.timer", &timer), ("a.service", SERVICE)])[0].task.is_none());
}

#[test]
fn path_of_a_crontab_decides_the_user_and_its_content_does_not() {
    for (path, user) in [
        ("crontabs/ann", "ann"),
        ("/var/spool/cron/ann", "ann"),
        ("/var/spool/cron/tabs/ann@corp.example", "ann@corp.example"),
        ("crontabs/anacrontab", "anacrontab"),
        ("crontabs/crontab", "crontab"),
        ("/etc/crontab", "root"),
        ("copy/cron.d/ann", "root"),
    ] {
        let jobs = import(&[(path, "* * * * * root a\n")]);
        assert_eq!(command(&jobs[0]).user.as_deref(), Some(user), "{path}");
    }
    assert_reported(&[("crontabs/27", "* * * * * a\n")], "name user");
}

#[test]
fn user_of_a_unit_comes_from_the_outermost_home() {
    let user = |name| Some(Manager::User(Some(name)));
    for (folder, expected) in [
        ("/home/ann/.config/systemd/user", user("ann")),
        ("/root/.config/systemd/user/a.timer.d", user("root")),
        ("/home/ann/.config/systemd/system", user("ann")),
        ("/home/ann/root/.config/systemd/user", None),
        ("/home/ann/home/root/.config/systemd/user", None),
        ("/home/ann/.local/home/root/.config/systemd/user", user("ann")),
        ("copy/home/ann/notes", None),
        ("copy/home/ann/x/systemd/user/service.d", None),
        ("copy/etc/systemd/system/timers.target.wants", Some(Manager::System)),
    ] {
        assert_eq!(Manager::of(&format!("{folder}/a.timer")), expected, "{folder}");
    }
}

#[test]
fn cron_jobs_that_behave_differently_are_reported() {
    for (text, words) in [
        ("@daily root test ! -d /run/systemd/system && a", "systemd"),
        ("@daily root test -x /usr/sbin/anacron || run-parts /etc/cron.daily", "anacrontab timers"),
        ("MAILSUBJECT=a\n@daily root a", "MAILSUBJECT"),
        ("@daily /usr/bin/a b", "--user"),
        ("@daily root -q a", "-q"),
        ("@daily root a caf\u{fffd}", "UTF-8"),
        ("0\u{a0}1 * * * root a", "ASCII"),
        ("something else", "neither"),
    ] {
        assert_reported(&[("cron.d/a", &format!("{text}\n"))], words);
    }
}

#[test]
fn anacron_period_starts_at_local_time() {
    let now = "2027-03-27T12:00:00Z".parse().expect("an instant");
    let context = Context { zones: &zones::BundledZones, zone: "Asia/Singapore", now };
    let file =
        File { path: "etc/anacrontab".to_owned(), text: "3 0 a b\n".to_owned(), ..File::default() };
    let job = sched_import::import_crontabs(&[file], Dialect::Debian, &context)
        .expect("readable")
        .remove(0);
    assert!(job.here[0].to_string().ends_with("T23:30:00.000Z"), "{job:?}");
}

#[test]
fn anacrontab_becomes_tasks_that_catch_up() {
    let jobs =
        import(&[("etc/anacrontab", "A=1\n1 5 day a\n@monthly 45 month \\\n b\n3\t0 some c\n")]);
    let describe = |job: &ImportedJob| format!("{} {} {}", job.name, job.here[0], job.action_words);
    let expected = [
        "anacrontab-day 2027-03-28T07:35:00.000Z as root: a",
        "anacrontab-month 2027-04-01T08:15:00.000Z as root: b",
        "anacrontab-some 2027-03-30T07:30:00.000Z as root: c",
    ];
    assert_eq!(jobs.iter().map(describe).collect::<Vec<_>>(), expected);
    assert_eq!(jobs[0].task.as_ref().and_then(|task| task.policy.get("missed")), Some("latest"));
}

const CRON_JOB: &str = "kind: CronJob\n\
                        K1: &a {image: a, K2: false}\n\
                        metadata: {name: a, K3: a, labels: {K4: a}}\n\
                        spec: {schedule: '@every 1h', K5: a, jobTemplate: {K6: a, spec: {K7: a, \
                        template: {K8: a, spec: {K9: a, containers: [\n  {<<: *a, env: [{name: \
                        A, L1: a}], resources: {L2: a}}]}}}}}\n";

#[test]
fn unknown_fields_of_a_cron_job_are_reported() {
    assert_reported(&[("a.yaml", CRON_JOB)], "K1 K2 K3 K4 K5 K6 K7 K8 K9 L1 L2");
}

#[test]
fn tasks_do_not_depend_on_the_time_of_the_import() {
    let with_status = |at: &str| format!("{CRON_JOB}status: {{lastScheduleTime: '{at}'}}");
    let early = with_status("2027-01-01T00:10:00Z");
    let late = with_status("2027-02-03T04:10:00Z");
    for (path, first, second) in [("a.yaml", CRON_JOB, CRON_JOB), ("a.yaml", &early, &late)] {
        let task = import(&[(path, first)]).remove(0).task;
        let later = import_at("2027-05-06T07:08:09Z", &[(path, second)]).remove(0).task;
        assert!(task.is_some() && task == later, "{task:?}\n{later:?}");
    }
}

#[test]
fn job_on_thursdays_has_a_preview_in_both_systems() {
    let job = import(&[("/etc/crontab", "0 9 * * THU root a\n")]).remove(0);
    assert_eq!((job.there.len(), &job.there), (3, &job.here));
}

#[test]
fn different_jobs_with_the_same_name_get_no_task() {
    let other = CRON_JOB.replace("1h", "2h");
    let jobs = import(&[("a.yaml", CRON_JOB), ("b.yaml", &other)]);
    assert!(jobs.iter().all(|job| job.is_invalid && job.task.is_none()), "{jobs:?}");
}

#[test]
fn refused_crontab_has_no_task_and_a_bom_is_reported() {
    let context = Context {
        zones: &zones::BundledZones,
        zone: "UTC",
        now: "2027-03-27T12:00:00Z".parse().expect("an instant"),
    };
    for (refusal, word) in [(Some("its mode"), "its mode"), (None, "byte order mark")] {
        let file = File {
            path: "/etc/crontab".to_owned(),
            text: "@daily root a\n".to_owned(),
            refusal: refusal.map(str::to_owned),
            has_bom: true,
            ..File::default()
        };
        let job = sched_import::import_crontabs(&[file], Dialect::Debian, &context)
            .expect("a known place")
            .remove(0);

        assert_eq!(job.task.is_none(), refusal.is_some());
        assert!([job.differences, job.left_out].concat().concat().contains(word), "{word}");
    }
}

#[test]
fn random_range_of_cronie_may_omit_its_ends() {
    let context =
        Context { zones: &zones::BundledZones, zone: "UTC", now: sched_core::Timestamp::EPOCH };
    let read = sched_import::translate_expression(Dialect::Cronie, "~ ~5 * * 4~", &context)
        .expect("valid");
    assert_eq!(read.schedule.to_string(), "cron H(0-59) H(0-5) * * H(4-6)");
}

#[test]
fn timer_with_only_an_interval_is_reported_and_does_not_catch_up() {
    let files =
        [("a.timer", "[Timer]\nOnUnitActiveSec=1h\nPersistent=true\n"), ("a.service", SERVICE)];
    assert_reported(&files, "itself Persistent");
    let task = import(&files).remove(0).task.expect("a task");
    assert_eq!(task.policy.get("missed"), Some("skip"));
}

#[test]
fn task_that_a_node_would_refuse_is_renamed_or_not_imported() {
    let numbered = import(&[("123.timer", TIMER), ("123.service", SERVICE)]);
    let name = numbered[0].task.as_ref().and_then(|task| task.name.as_deref());
    assert_eq!((numbered[0].name.as_str(), name), ("123.timer", Some("123.timer")));

    let delayed = format!("{TIMER}RandomizedDelaySec=5000y\n");
    let digits = CRON_JOB.replace("{name: a,", "{name: '123',");
    for (files, field) in [
        (&[("a.timer", delayed.as_str()), ("a.service", SERVICE)][..], "jitter"),
        (&[("a.yaml", digits.as_str())], "name"),
    ] {
        assert_eq!(import(files)[0].task, None, "{field}");
        assert_reported(files, field);
    }
}
