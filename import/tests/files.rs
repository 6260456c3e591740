//! Files of each system, and the plans that they become.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use sched_core::Timestamp;
use sched_core::task::{Policy, TaskSpec, validate};
use sched_import::{
    Context, CronJobAction, Dialect, File, ImportedJob, import_crontabs, import_kubernetes,
    import_systemd,
};
use sched_proto::action::Action;

mod zones;

const DATA_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data");

/// Returns the files below a folder, in the order of their names, as if the folder were `/etc`.
fn read_fixture_files(folder: &str) -> Vec<File> {
    fn walk(folder: &Path, found: &mut Vec<PathBuf>) {
        let entries = std::fs::read_dir(folder)
            .unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
        let mut entries: Vec<PathBuf> =
            entries.map(|entry| entry.expect("an entry").path()).collect();
        entries.sort();
        for path in entries {
            if path.is_dir() { walk(&path, found) } else { found.push(path) }
        }
    }

    let root = Path::new(DATA_DIR).join(folder);
    let mut found = Vec::new();
    walk(&root, &mut found);
    let file = |path: PathBuf| File {
        path: format!("/etc/{}", path.strip_prefix(&root).expect("below").display()),
        text: std::fs::read_to_string(&path).expect("a text"),
        ..File::default()
    };
    found.into_iter().map(file).collect()
}

fn format_times(times: &[Timestamp]) -> String {
    let times: Vec<String> =
        times.iter().map(|at| at.to_string().replace(":00.000Z", "Z")).collect();
    times.join(" ")
}

/// Writes everything that a plan says.
fn format_plan(jobs: &[ImportedJob]) -> String {
    let mut text = String::new();
    for job in jobs {
        let _ = writeln!(text, "{} from {}", job.name, job.source);
        let lists = [("differs", &job.differences), ("left out", &job.left_out)];
        for (what, lines) in lists {
            for line in lines {
                let _ = writeln!(text, "  {what}: {line}");
            }
        }

        let Some(task) = &job.task else { continue };
        let _ = writeln!(text, "  {} = {}", job.words, task.schedule);
        let _ = writeln!(
            text,
            "  there {}\n  here  {}",
            format_times(&job.there),
            format_times(&job.here)
        );
        text.push_str(&format_task(task));
    }
    text
}

fn format_task(task: &TaskSpec) -> String {
    validate::validate_task_spec(task, &Policy::default())
        .unwrap_or_else(|error| panic!("{:?}: {error}", task.name));
    let mut text = String::new();

    match Action::decode(&task.action.bytes).expect("an action") {
        Action::Command(command) => {
            let argv = command.argv.iter();
            let argv: Vec<&str> =
                argv.map(|word| word.lines().next().unwrap_or_default()).collect();
            let user = &command.user;
            let dir = &command.dir;
            let env = &command.env;
            let _ = writeln!(text, "  runs {argv:?} as {user:?} in {dir:?} with {env:?}");

            let stdin = String::from_utf8_lossy(&command.stdin);
            let codes = &command.success_codes;
            if !stdin.is_empty() || !codes.is_empty() {
                let _ = writeln!(text, "  input {stdin:?}, success {codes:?}");
            }
        }
        action => {
            let _ = writeln!(text, "  {action:?}");
        }
    }

    let policies = task.policy.pairs().map(|(name, value)| format!("{name}={value}"));
    let _ = writeln!(text, "  {}", policies.collect::<Vec<_>>().join(" "));
    let _ = writeln!(text, "  {:?} {:?} {:?}", task.description, task.labels, task.bounds);
    text
}

/// Compares a plan with the one that is kept. `UPDATE_GOLDEN=1` keeps the new one.
fn check_golden(name: &str, jobs: &[ImportedJob]) {
    let path = format!("{DATA_DIR}/{name}.txt");
    let found = format_plan(jobs);
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&path, &found).expect("writable");
    }
    let kept = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(found == kept, "{path} differs; UPDATE_GOLDEN=1 rewrites it:\n{found}");
}

fn context() -> Context<'static> {
    Context {
        zones: &zones::BundledZones,
        zone: "Europe/Berlin",
        now: "2027-03-27T12:00:00Z".parse().expect("an instant"),
    }
}

#[test]
fn crontabs_become_tasks() {
    for (name, dialect) in [("debian", Dialect::Debian), ("busybox", Dialect::Busybox)] {
        let jobs =
            import_crontabs(&read_fixture_files(name), dialect, &context()).expect("known places");
        check_golden(name, &jobs);
    }

    let mut files = read_fixture_files("cronie");
    files[0].path = "/var/spool/cron/ann".to_owned();
    check_golden(
        "cronie",
        &import_crontabs(&files, Dialect::Cronie, &context()).expect("a known place"),
    );
}

#[test]
fn names_of_jobs_get_a_hash_only_if_they_collide() {
    let names = |lines: &[&str]| -> Vec<String> {
        let file =
            File { path: "cron.d/shop".to_owned(), text: lines.join("\n"), ..File::default() };
        let jobs = import_crontabs(&[file], Dialect::Debian, &context()).expect("a known place");
        jobs.into_iter().map(|job| job.name).collect()
    };
    let lines = [
        "0 1 * * * root php app send-invoices",
        "0 1 * * * root php app purge-users",
        "0 1 * * * root php app purge-users --all",
        "0 1 * * * shop php app purge-users",
        "0 1 * * * root cd /srv/b && php app purge-users",
    ];

    let alone: Vec<String> = lines.iter().flat_map(|line| names(&[line])).collect();
    assert_eq!(names(&lines[..2]), ["shop-php-app-send-invoices", "shop-php-app-purge-users"]);
    assert_eq!(std::collections::BTreeSet::from_iter(names(&lines)).len(), lines.len());
    assert_eq!(names(&lines[2..]), names(&lines)[2..]);
    assert_eq!(names(&["30 5 * * 1  root  php  app send-invoices"]), alone[..1]);

    // Lines with the same command are numbered.
    let twins = [
        "@reboot root php app send-invoices",
        "0 9 * * * root php app send-invoices",
        lines[0],
        lines[0],
    ];
    let name = alone[0].as_str();
    assert_eq!(names(&twins), [name, name, &format!("{name}-2"), &format!("{name}-3")]);
}

#[test]
fn timers_become_tasks() {
    let mut files = read_fixture_files("systemd");
    for file in &mut files {
        file.is_of_system = true;
    }
    let jobs = import_systemd(&files, &context()).expect("a known owner");
    check_golden("systemd", &jobs);
}

#[test]
fn cron_jobs_of_kubernetes_become_tasks() {
    let context = context();
    for (name, carrier) in
        [("kubernetes", CronJobAction::KubernetesJob), ("containers", CronJobAction::Container)]
    {
        let jobs = import_kubernetes(&read_fixture_files("kubernetes"), carrier, &context);
        check_golden(name, &jobs.expect("readable"));
    }
}
