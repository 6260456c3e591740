//! `import --take-over` and `import undo`, with a real node and the files of a machine in a folder.
//! `tests/systemd/take_over.sh` counts the starts under a real cron and systemd.
//!
//! Tier: ci.

use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use sched_core::Timestamp;
use sched_fake::cluster_key;
use sched_tests::cluster::{Cluster, Plan};
use sched_tests::eventually;
use sched_tests::worker::Worker;
use serde_json::{Value, json};

use crate::support::{
    CliOutput, Endpoints as _, assert_contains_all, run_json, run_ok, run_on_machine,
};

const CRON: &str = "import crontab --from debian --tz UTC --require host=web1";
const TIMERS: &str = "import systemd --tz UTC --require host=web1";
const CRONTAB_PATH: &str = "etc/cron.d/jobs";
const CRONTAB: &str = "0 0 1 1 * ann backup\n\
                       @reboot ann mount\n\
                       0 0 1 1 * ann test -e /run/systemd/system || scrub\n\
                       0 0 1 2 * ann report\n";
const RECORD: &str = "var/lib/sched-import/taken-over.json";
const DROP_IN: &str = "etc/systemd/system/clean.timer.d/zz-sched-take-over.conf";

/// Shows the files `state` and `properties`, and writes stamp and drop-in to `started`. It cannot
/// stop a timer if the script `hook` fails for it.
const SYSTEMCTL: &str = r#"#!/bin/sh
cd "$SCHED_IMPORT_ROOT"
case $1 in
    show) echo LoadState=loaded; cat state properties ;;
    stop) { [ ! -e hook ] || sh hook "$4"; } && echo ActiveState=inactive >state ;;
    start) echo ActiveState=active >state
        { stat -c %Y var/lib/systemd/timers/*; cat etc/systemd/system/*.d/*; } >started ;;
esac
"#;

/// Returns a user that the node's commands can have. It stands for `ann` in the machine's files.
fn user() -> String {
    let own = std::process::Command::new("id").arg("-un").output().expect("a program").stdout;
    match String::from_utf8_lossy(&own).trim() {
        "root" => "daemon".to_owned(),
        own => own.to_owned(),
    }
}

/// Whether the tests run as root, who alone can run the task of a system timer.
fn may_start_services() -> bool {
    let is_root = user() == "daemon";
    if !is_root {
        eprintln!("NOT RUN: only root can take over a timer");
    }
    is_root
}

/// A machine with a crontab and a yearly timer, and a cluster with a worker on it.
struct Machine {
    root: tempfile::TempDir,
    cluster: Cluster,
    _worker: Worker,
}

impl Machine {
    async fn start() -> Self {
        let plan = Plan::nodes(1).with_arg("--slots=0");
        let mut cluster = Cluster::new(plan.not_started()).await.expect("a folder");
        cluster.use_key(cluster_key()).expect("written");
        cluster.start(0).expect("starts");
        cluster.wait_until_ready().await.expect("leads");

        let mut worker = Worker::new(
            &cluster,
            "web1",
            &["--slots=1", "--labels=host=web1", &format!("--allow-users=root,{}", user())],
        );
        let root = tempfile::tempdir().expect("a folder");
        worker
            .environment
            .push(("SCHED_IMPORT_ROOT".to_owned(), root.path().display().to_string()));
        worker.start(&mut cluster).expect("starts");
        cluster.run_sample_task().await.expect("a worker");
        run_ok(&cluster, &format!("namespace set default --users {},root,stranger", user())).await;

        let machine = Self { root, cluster, _worker: worker };
        for (path, text) in [
            (CRONTAB_PATH, CRONTAB),
            ("etc/systemd/system/clean.timer", "[Timer]\nOnCalendar=yearly\n"),
            ("etc/systemd/system/clean.service", "[Service]\nUser=ann\nExecStart=/bin/true\n"),
            ("bin/systemctl", SYSTEMCTL),
            ("state", "ActiveState=active\n"),
            ("properties", ""),
        ] {
            machine.write(path, text);
        }
        let executable = std::fs::Permissions::from_mode(0o755);
        std::fs::set_permissions(machine.path("bin/systemctl"), executable).expect("a file");
        machine
    }

    fn path(&self, path: &str) -> PathBuf {
        self.root.path().join(path)
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.path(path);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("writable");
        std::fs::write(&path, text.replace("ann", &user())).expect("written");
        // Cron ignores a file that its group may write, as some umasks allow.
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o644)).expect("a file");
    }

    fn read(&self, path: &str) -> String {
        std::fs::read_to_string(self.path(path))
            .expect("readable")
            .replace(&format!(" {} ", user()), " ann ")
    }

    async fn run(&self, line: &str) -> CliOutput {
        run_on_machine(self.root.path(), &self.cluster.endpoint_list(), line).await
    }

    async fn take_over(&self, import: &str) -> CliOutput {
        self.run(&format!("{import} --take-over")).await
    }

    /// Returns the states of the tasks that were taken over.
    async fn states(&self) -> Vec<Value> {
        let tasks = run_json(&self.cluster, "list --label taken-over=web1 -o json").await;
        let tasks = tasks.as_array().expect("a list").iter();
        tasks.map(|task| task["state"].clone()).collect()
    }
}

#[tokio::test]
async fn crontab_is_taken_over_once_and_restored_by_undo() {
    let machine = Machine::start().await;
    let text = machine.take_over(CRON).await.expect_success();
    assert_contains_all(&text, &["web1.", "stays with cron", "schedcli import undo"]);
    let marked = machine.read(CRONTAB_PATH);
    let comments: Vec<bool> = marked.lines().map(|line| line.starts_with('#')).collect();
    assert_eq!(comments, [true, false, false, true], "{marked}");
    let text = machine.take_over(CRON).await.expect_success();
    assert_contains_all(&text, &["nothing more to take over"]);
    machine.write("etc/cron.d/new", "@yearly ann new\n");
    machine.run(&format!("{CRON} --apply --prune")).await.expect_success();
    assert_eq!(machine.read(CRONTAB_PATH), marked);
    assert_eq!(machine.states().await, ["QUEUED", "QUEUED"]);

    let returned = machine.run("import undo -o json").await.json();
    assert_eq!(returned[0]["state"], "TERMINATED");
    assert_eq!(returned[1]["state"], "TERMINATED");
    assert_eq!(machine.read(CRONTAB_PATH), CRONTAB);
    assert!(!machine.path(RECORD).exists());
    machine.run("import undo").await.expect_failure(1, &["no job"]);
}

#[tokio::test]
async fn user_that_the_worker_cannot_become_stops_the_take_over() {
    let machine = Machine::start().await;
    machine.write("etc/cron.d/more", "@yearly stranger true\n");
    machine
        .take_over(&format!("{CRON} -o json"))
        .await
        .expect_failure(1, &["could not run", "\"stranger\"", "Nothing has changed"]);
    assert_eq!(machine.read(CRONTAB_PATH), CRONTAB);
    assert!(machine.states().await.is_empty() && !machine.path("var/lib/sched-import").exists());
}

#[tokio::test]
async fn undo_keeps_the_task_of_a_deleted_line() {
    let machine = Machine::start().await;
    machine.take_over(CRON).await.expect_success();
    machine.write(CRONTAB_PATH, "");
    let text = machine.run("import undo").await.expect_success();
    assert_contains_all(&text, &["kept: its original is gone"]);
    assert_eq!(machine.states().await, ["QUEUED", "QUEUED"]);
}

#[tokio::test]
async fn failed_check_changes_neither_machine_nor_cluster() {
    let machine = Machine::start().await;
    let refuses = async |import: &str, code: i32, part: &str| {
        let before = machine.read(CRONTAB_PATH);
        let ran = machine.take_over(&format!("{import} -o json")).await;
        ran.expect_failure(code, &[part]);
        assert_eq!(machine.read(CRONTAB_PATH), before);
        assert!(!machine.path("var/lib/sched-import").exists());
        assert!(machine.states().await.is_empty());
    };
    refuses(&CRON.replace("web1", "web2"), 1, "no worker with host=web2").await;
    refuses(&format!("{CRON} Cargo.toml"), 2, "not a file that this machine runs").await;
    refuses(&format!("{CRON} --endpoint 127.0.0.1:1 --deadline 200ms"), 3, "127.0.0.1:1").await;
    refuses("import kubernetes", 2, "only for crontab and systemd").await;
    machine.write(CRONTAB_PATH, &format!("{CRONTAB}@daily bob other\n"));
    refuses(CRON, 1, "bob").await;
    machine.write(CRONTAB_PATH, CRONTAB);
    machine.run(&format!("{CRON} --apply")).await.expect_success();
    refuses(CRON, 1, "of an earlier import would run too").await;
}

#[tokio::test]
async fn failed_take_over_gives_back_its_own_jobs_and_keeps_earlier_ones() {
    if !may_start_services() {
        return;
    }
    let machine = Machine::start().await;
    machine.take_over(CRON).await.expect_success();
    let before = (machine.read(CRONTAB_PATH), machine.read(RECORD));
    machine.write("etc/systemd/system/a.timer", "[Timer]\nOnCalendar=yearly\nUnit=clean.service\n");
    machine.write("hook", "[ $1 = a.timer ]");
    let ran = machine.take_over(&format!("{TIMERS} -o json")).await;
    ran.expect_failure(1, &["is rolled back", "systemctl stop"]);
    assert_eq!((machine.read(CRONTAB_PATH), machine.read(RECORD)), before);
    assert!(
        !machine.path(DROP_IN).exists() && !machine.path("etc/systemd/system/a.timer.d").exists()
    );
    assert_eq!(machine.read("state"), "ActiveState=active\n");
    let states = machine.states().await;
    assert_eq!(states.iter().filter(|state| **state == "QUEUED").count(), 2, "{states:?}");
}

#[tokio::test]
async fn interrupted_take_over_is_completed_with_the_latest_pending_occurrence() {
    if !may_start_services() {
        return;
    }
    let machine = Machine::start().await;
    machine.write("properties", "LastTriggerUSec=Wed 2020-01-01 00:00:07 UTC\n");
    // The rollback cannot write the record.
    machine.write("hook", &format!("mv {RECORD} saved; mkdir {RECORD}; exit 1"));
    let ran = machine.take_over(&format!("{TIMERS} -o json")).await;
    ran.expect_failure(
        1,
        &["is incomplete", "originals of web1.clean are switched off", "import undo"],
    );
    assert!(machine.states().await.is_empty());

    machine.write("hook", "");
    std::fs::remove_dir(machine.path(RECORD)).expect("a folder");
    std::fs::rename(machine.path("saved"), machine.path(RECORD)).expect("a file");
    machine.take_over(TIMERS).await.expect_success();
    assert_eq!(machine.read("state"), "ActiveState=inactive\n");
    let runs = run_json(&machine.cluster, "runs web1.clean -o json").await;
    assert_eq!(runs.as_array().map(Vec::len), Some(1), "{runs}");
    // The timer is still enabled, but must not become a second task.
    assert_eq!(machine.run(&format!("{TIMERS} -o json")).await.json(), json!([]));
}

#[tokio::test]
async fn interrupted_take_over_of_a_changed_job_updates_its_task() {
    if !may_start_services() {
        return;
    }
    let machine = Machine::start().await;
    machine.take_over(TIMERS).await.expect_success();

    // A deployment brings the timer back, and its job now differs from the task.
    std::fs::remove_file(machine.path(DROP_IN)).expect("a file");
    machine.write("state", "ActiveState=active\n");
    run_ok(&machine.cluster, "update web1.clean --env SPEED=brisk").await;

    // The timer stops, and the rollback cannot write the record.
    machine.write(
        "hook",
        &format!("echo ActiveState=inactive >state; mv {RECORD} saved; mkdir {RECORD}; exit 1"),
    );
    assert_eq!(machine.take_over(TIMERS).await.code, 1);
    machine.write("hook", "");
    std::fs::remove_dir(machine.path(RECORD)).expect("a folder");
    std::fs::rename(machine.path("saved"), machine.path(RECORD)).expect("a file");

    machine.take_over(TIMERS).await.expect_success();
    let tasks = run_ok(&machine.cluster, "export").await;
    assert!(!tasks.contains("brisk"), "{tasks}");
}

#[tokio::test]
async fn undo_starts_the_timer_with_the_stamp_of_its_last_start() {
    if !may_start_services() {
        return;
    }

    let machine = Machine::start().await;
    let second = UNIX_EPOCH.elapsed().expect("after 1970").as_secs();
    let last = Timestamp::from_millis(i64::try_from(second * 1000).expect("a time")).to_string();
    let last = last.replace('T', " ").replace(".000Z", " UTC");

    for is_persistent in [true, false] {
        let persistent = if is_persistent { "yes" } else { "no" };
        machine
            .write("properties", &format!("Persistent={persistent}\nLastTriggerUSec=Mon {last}\n"));
        machine.take_over(TIMERS).await.expect_success();
        assert!(machine.path(DROP_IN).exists());
        machine.run("import undo").await.expect_success();
        assert!(!machine.path(DROP_IN).exists());
        assert_eq!(machine.read("started"), format!("{second}\n[Timer]\nPersistent=true\n"));
        assert_eq!(
            machine.path("var/lib/systemd/timers/stamp-clean.timer").exists(),
            is_persistent
        );
    }
}

#[tokio::test]
async fn undo_does_not_repeat_a_run_for_each_worker_that_has_started() {
    if !may_start_services() {
        return;
    }

    let machine = Machine::start().await;
    let cluster = &machine.cluster;
    let limit = Duration::from_secs(60);
    let service = "[Service]\nUser=ann\nExecStart=/bin/false\n";
    machine.write("etc/systemd/system/clean.service", service);

    let second = UNIX_EPOCH.elapsed().expect("after 1970").as_secs();
    let id = &machine.take_over(&format!("{TIMERS} -o json")).await.json()[0]["id"];
    let policies = "--each-worker --overlap skip --delivery at-least-once --tries 2 \
                    --retry-delay 1h --retry-delay-max 1h";
    run_ok(cluster, &format!("update web1.clean {policies}")).await;
    run_ok(cluster, "run web1.clean").await;

    // The undo cancels a child that waits for its second try, and with it the parent.
    let get_child = ["get", &format!("{id}:2")];
    let waits =
        cluster.wait_for_json("a failed try", &get_child, limit, |run| run["pending"] == "delayed");
    waits.await.expect("a child");
    machine.run("import undo").await.expect_success();

    let stamp = machine.read("started").lines().next().and_then(|line| line.parse::<u64>().ok());
    assert!(stamp >= Some(second), "{stamp:?}");
}

#[tokio::test]
async fn line_that_comes_back_is_reported_and_taken_over_into_the_same_task() {
    let machine = Machine::start().await;
    machine.take_over(CRON).await.expect_success();
    run_ok(&machine.cluster, "update web1.jobs-backup --time-limit 7m").await;
    // A line counts as active only while a process has the name of a cron.
    std::os::unix::fs::symlink("/bin/sh", machine.path("bin/cron")).expect("a link");
    let mut cron = tokio::process::Command::new(machine.path("bin/cron"));
    let _cron =
        cron.stdin(std::process::Stdio::piped()).kill_on_drop(true).spawn().expect("starts");
    machine.write(CRONTAB_PATH, &CRONTAB.replace("report", "report --all"));
    eventually("the status reports it", Duration::from_secs(60), async || {
        let status = machine.run("status").await.stdout;
        Ok(status
            .contains("on web1 are active again")
            .then_some(())
            .ok_or(std::io::Error::other(status))?)
    })
    .await
    .expect("in time");
    for task in ["web1.jobs-backup", "web1.jobs-report"] {
        machine.run(&format!("run {task} --wait")).await;
        assert_eq!(
            run_json(&machine.cluster, &format!("runs {task} -o json")).await[0]["reason_code"],
            "terminated"
        );
    }

    let text = machine.take_over(CRON).await.expect_success();
    assert_contains_all(&text, &["switched off again", "updated from its changed line"]);
    assert_eq!(machine.states().await, ["QUEUED", "QUEUED"]);
    assert_contains_all(&run_ok(&machine.cluster, "export").await, &["7m", "report --all"]);
}

/// A small file system, which is mounted until it is dropped.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(folder: PathBuf) -> Option<Self> {
        std::fs::create_dir_all(&folder).expect("writable");
        let mut mount = std::process::Command::new("mount");
        let status = mount
            .args(["-t", "tmpfs", "-o", "size=1M,mode=755", "small"])
            .arg(&folder)
            .status()
            .ok()?;
        status.success().then(|| Self(folder))
    }

    async fn while_full(&self, command: impl Future<Output = CliOutput>) -> CliOutput {
        std::fs::write(self.0.join("filler"), vec![0_u8; 2 << 20])
            .expect_err("the disk is smaller");
        let output = command.await;
        std::fs::remove_file(self.0.join("filler")).expect("a file");
        output
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = std::process::Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[tokio::test]
async fn take_over_and_undo_change_nothing_on_a_full_disk() {
    let machine = Machine::start().await;
    let [Some(etc), Some(var)] =
        ["etc", "var"].map(|folder| SmallDisk::mount(machine.path(folder)))
    else {
        eprintln!("NOT RUN: only root can mount a disk");
        return;
    };
    machine.write(CRONTAB_PATH, CRONTAB);

    let state = async || {
        (
            machine.read(CRONTAB_PATH),
            std::fs::read(machine.path(RECORD)).ok(),
            machine.states().await,
        )
    };

    for line in [format!("{CRON} --take-over -o json"), "import undo".to_owned()] {
        let before = state().await;
        for (disk, file) in [(&etc, CRONTAB_PATH), (&var, RECORD)] {
            let ran = disk.while_full(machine.run(&line)).await;
            assert!(
                !ran.stderr.contains("this as root") && !ran.stderr.contains("rollback has failed"),
                "{ran:?}"
            );
            ran.expect_failure(1, &[file, "No space left"]);
            assert_eq!(state().await, before, "{line}, without space for {file}");
        }
        machine.run(&line).await.expect_success();
    }

    assert_eq!(machine.read(CRONTAB_PATH), CRONTAB);
}

#[tokio::test]
async fn refused_undo_changes_nothing() {
    let machine = Machine::start().await;
    machine.take_over(CRON).await.expect_success();
    let before = (machine.read(CRONTAB_PATH), machine.read(RECORD));
    run_ok(&machine.cluster, "shutdown").await;
    machine.run("import undo").await.expect_failure(1, &["shut down", "Nothing has changed"]);
    assert_eq!((machine.read(CRONTAB_PATH), machine.read(RECORD)), before);
}

#[tokio::test]
async fn undo_works_without_a_cluster_and_doubles_no_line() {
    let machine = Machine::start().await;
    machine.take_over(CRON).await.expect_success();
    machine.write(CRONTAB_PATH, &(machine.read(CRONTAB_PATH) + "0 0 1 2 * ann report\n"));
    let ran = machine.run("import undo --endpoint 127.0.0.1:1 --deadline 200ms").await;
    assert_contains_all(&ran.stderr, &["without the cluster", "schedcli dequeue"]);
    assert_eq!((ran.code, machine.read(CRONTAB_PATH).as_str()), (0, CRONTAB));
}

#[tokio::test]
async fn job_that_would_lose_something_stays() {
    let machine = Machine::start().await;
    machine.write("etc/systemd/system/clean.timer", "[Timer]\nOnCalendar=yearly\nOnBootSec=5\n");
    assert_contains_all(
        &machine.take_over(TIMERS).await.stdout,
        &["a task would lose OnBootSec=5"],
    );
    assert!(machine.states().await.is_empty() && !machine.path(DROP_IN).exists());
}
