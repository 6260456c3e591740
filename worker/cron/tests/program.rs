//! Tests of the stand-in's program, on a machine that is a temporary folder. `tests/systemd`
//! compares it with the real cron.
#![allow(clippy::unwrap_used, reason = "a test that fails should say where")]

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Child, Command};
use std::time::{Duration, Instant, SystemTime};

use rustix::event::{Timespec, poll};
use sched_cron::attempts::{self, AttemptName, Occasion};
use sched_cron::{Inventory, LineId, LineOverrides, Overrides, Paths};
use sched_supervisor::{AttemptFile, ProcessEnd, StopReason};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 10_000_000 };

struct Machine {
    root: TempDir,
    paths: Paths,
    user: String,
}

/// A running stand-in. It is killed when this value is dropped.
struct StandIn(Child);

impl Drop for StandIn {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn eventually<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(value) = probe() {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out: {what}");
        let _ = poll(&mut [], Some(&POLL_INTERVAL));
    }
}

impl Machine {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let user = nix::unistd::User::from_uid(nix::unistd::geteuid()).unwrap().unwrap().name;
        Self { paths: Paths::below(root.path()), root, user }
    }

    fn write(&self, path: &str, mode: u32, text: impl AsRef<[u8]>) {
        let path = self.paths.resolve(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    /// Writes the user's crontab. Its jobs have the machine's top folder as their home.
    fn write_crontab(&self, lines: impl AsRef<[u8]>) {
        let home = format!("HOME={}\n", self.root.path().display());
        let path = format!("/var/spool/cron/crontabs/{}", self.user);
        self.write(&path, 0o600, [home.as_bytes(), lines.as_ref()].concat());
    }

    fn read(&self, path: &str) -> Option<String> {
        fs::read_to_string(self.paths.resolve(path)).ok()
    }

    fn command(&self) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sched-cron"));
        command.env_clear().env("SCHED_CRON_ROOT", self.root.path());
        command
    }

    /// Starts the stand-in, and returns when it has started the `@reboot` lines.
    fn boot(&self) -> (StandIn, Inventory) {
        let stand_in = StandIn(self.command().spawn().unwrap());
        let read = || Inventory::read(&self.paths).ok().filter(|found| !found.zone.is_empty());
        (stand_in, eventually("the inventory is stored", read))
    }

    fn line_id(&self, position: usize) -> LineId {
        sched_cron::inspect(&self.paths).lines[position].id
    }

    /// Returns the file of a line's first start, once it is complete.
    fn ended_attempt(&self, line: LineId) -> AttemptFile {
        eventually("the job has ended", || {
            let names = attempts::list(&self.paths).unwrap();
            let file = names.iter().find(|name| name.line == line)?.open(&self.paths).unwrap();
            (!file.is_supervised()).then_some(file)
        })
    }

    /// Runs a command as the only line, and returns its attempt file.
    fn run(&self, command: impl AsRef<[u8]>) -> AttemptFile {
        self.write_crontab([b"@reboot ", command.as_ref(), b"\n"].concat());
        let (_stand_in, inventory) = self.boot();
        self.ended_attempt(inventory.lines[0].id)
    }
}

fn output(file: &AttemptFile) -> Vec<u8> {
    file.read_output_chunk(0).unwrap().unwrap_or_default().1
}

fn exit_code(file: &AttemptFile) -> i32 {
    let Some((ProcessEnd::Exited(status), _)) = file.process_end() else { panic!("no exit") };
    status >> 8
}

#[test]
fn job_gets_its_input_and_its_bytes_and_leaves_its_end() {
    let file = Machine::new().run(b"cat; echo caf\xe9 $PATH >&2; exit 3%first%second");

    assert_eq!(output(&file), b"first\nsecond\ncaf\xe9 /usr/bin:/bin\n");
    assert_eq!((exit_code(&file), file.findings()), (3, attempts::PRINTED));
}

#[test]
fn older_file_that_takes_the_place_of_a_log_is_no_output() {
    let machine = Machine::new();
    machine.write("/private", 0o600, "not for viewers");

    // The clock of file times is coarse, so let the file become clearly older than the job.
    let born = machine.paths.resolve("/private").metadata().unwrap().created().unwrap();
    eventually("the file is old", || (born.elapsed().ok()?.as_millis() > 50).then_some(()));

    let file = machine.run("echo logged >>a.log; ln -sf private a.log");
    assert_eq!(output(&file), b"");
}

#[test]
fn restarted_stand_in_completes_the_minute_and_repeats_no_start() {
    let machine = Machine::new();
    machine.write_crontab("* * * * * true\n* * * * * false\n");
    let [started, pending] = [0, 1].map(|position| machine.line_id(position));

    // The predecessor has died between the two starts of this minute.
    let minute = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs().cast_signed() / 60;
    let log = format!("{0} {0}\n{started} {minute}\n", minute - 1);
    machine.write("/run/sched-cron/minute", 0o644, log);
    for pid_file in ["/run/crond.pid", "/run/sched-cron/pid"] {
        machine.write(pid_file, 0o644, "7\n");
    }
    let _stand_in = machine.boot();
    machine.ended_attempt(pending);

    let mut names = attempts::list(&machine.paths).unwrap();
    names.retain(|name| name.occasion == Occasion::Due(minute * 60_000));
    assert_eq!(names.iter().map(|name| name.line).collect::<Vec<_>>(), [pending]);
}

#[test]
fn minutes_of_the_real_cron_are_not_made_up_for() {
    let machine = Machine::new();
    machine.write_crontab("* * * * * true\n");

    // A stand-in has stopped three minutes ago, and the real cron has run since.
    let minute = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs().cast_signed() / 60;
    machine.write("/run/sched-cron/minute", 0o644, format!("{0} {0}\n", minute - 3));
    machine.write("/run/sched-cron/pid", 0o644, "7\n");
    machine.write("/run/crond.pid", 0o644, "8\n");
    let _stand_in = machine.boot();

    let is_current = |log: &String| !log.starts_with(&(minute - 3).to_string());
    let log =
        eventually("it has a round", || machine.read("/run/sched-cron/minute").filter(is_current));
    let is_repeated = |name: &AttemptName| name.occasion <= Occasion::Due(minute * 60_000);
    let names = attempts::list(&machine.paths).unwrap();
    assert!(!names.iter().any(is_repeated), "{log}: {names:?}");
}

#[test]
fn second_cron_does_not_start_but_a_successor_does_while_a_job_runs() {
    let machine = Machine::new();
    machine.write_crontab("@reboot mkfifo gate; read word <gate; echo $word\n");
    let (first, inventory) = machine.boot();
    let gate = machine.paths.resolve("/gate");
    eventually("the job runs", || gate.exists().then_some(()));

    assert!(!machine.command().output().unwrap().status.success());

    drop(first);
    let successor = StandIn(machine.command().spawn().unwrap());
    let pid_line = format!("{}\n", successor.0.id());
    eventually("it has the lock", || machine.read("/run/crond.pid").filter(|pid| *pid == pid_line));

    fs::write(gate, "alive\n").unwrap();
    assert_eq!(output(&machine.ended_attempt(inventory.lines[0].id)), b"alive\n");
    assert_eq!(attempts::list(&machine.paths).unwrap().len(), 1, "@reboot runs once");
}

#[test]
fn job_runs_although_its_start_cannot_be_recorded() {
    let machine = Machine::new();
    machine.write("/var/lib/sched-cron", 0o644, "a file in place of the folder");
    machine.write_crontab("@reboot sleep 1.5; echo ran >proof\n");

    let _stand_in = StandIn(machine.command().spawn().unwrap());
    eventually("the job has run to its end", || machine.read("/proof"));
}

#[test]
fn daemon_that_a_job_has_left_behind_can_still_write() {
    let machine = Machine::new();
    machine.run("mkfifo gate; (read word <gate; echo late && echo alive >proof) &");

    fs::write(machine.paths.resolve("/gate"), "go\n").unwrap();
    eventually("the daemon has survived its write", || machine.read("/proof"));
}

#[test]
fn new_part_of_a_log_is_output_but_only_printed_text_is_mailed() {
    let machine = Machine::new();
    machine.write("/job.log", 0o644, "yesterday\n");
    let sendmail = "#!/bin/sh\n(echo \"$@\"; cat) >$HOME/draft && mv $HOME/draft $HOME/mail\n";
    machine.write("/usr/sbin/sendmail", 0o755, sendmail);

    let file = machine.run("echo printed; echo logged >>job.log 2>&1");
    assert_eq!(output(&file), b"printed\nlogged\n");

    let mail = eventually("the mail is sent", || machine.read("/mail"));
    assert!(mail.starts_with(&format!("-FCronDaemon -i -B8BITMIME -oem {}\n", machine.user)));
    assert!(mail.ends_with(">\n\nprinted\n"), "{mail}");
}

#[test]
fn taken_lock_is_told_from_a_failure_with_the_same_code() {
    let taken_by_another = attempts::LOCK_WAS_TAKEN | attempts::LOCK_WAS_FOREIGN;
    for (is_taken, expected) in [(true, taken_by_another), (false, 0)] {
        let machine = Machine::new();
        let lock = fs::File::create(machine.paths.resolve("/job.lock")).unwrap();
        if is_taken {
            lock.lock().unwrap();
        }

        let file = machine.run("flock -n job.lock false");
        assert_eq!((exit_code(&file), file.findings()), (1, expected));
    }
}

#[test]
fn overrides_hold_without_a_worker_and_a_request_passes_a_pause() {
    let machine = Machine::new();
    machine.write_crontab("@reboot echo paused\n@reboot sleep 600\n");
    let [paused, limited] = [0, 1].map(|position| machine.line_id(position));

    let pause = LineOverrides { paused_until_ms: Some(i64::MAX), ..LineOverrides::default() };
    let limit = LineOverrides { time_limit_ms: Some(50), ..LineOverrides::default() };
    Overrides([(paused, pause), (limited, limit)].into()).write(&machine.paths).unwrap();

    let _stand_in = machine.boot();
    assert_eq!(machine.ended_attempt(limited).stop_reason(), Some(StopReason::Limit));
    assert_eq!(attempts::list(&machine.paths).unwrap().len(), 1);

    let start = |line: LineId| {
        let mut command = machine.command();
        command.args(["start", &line.to_string(), "7.0"]).status().unwrap().code()
    };
    assert_eq!(start(LineId(1)), Some(sched_cron::EXIT_NO_LINE.into()));
    assert_eq!(start(paused), Some(0));

    let name = AttemptName { occasion: Occasion::requested("7.0").unwrap(), line: paused };
    assert!(name.path(&machine.paths).exists());
    assert_eq!(output(&machine.ended_attempt(paused)), b"paused\n");
}

#[test]
fn ignored_crontab_is_a_fault_unless_it_was_switched_off_on_purpose() {
    let machine = Machine::new();
    let job = format!("@daily {} true\n", machine.user);
    for name in ["good", "shop.example.org", "old.dpkg-old", "old.disabled", ".placeholder"] {
        machine.write(&format!("/etc/cron.d/{name}"), 0o644, &job);
    }
    machine.write("/etc/cron.d/README.md", 0o644, "Not a crontab.\n");
    machine.write("/etc/cron.d/open", 0o664, &job);
    machine.write("/etc/cron.d/stranger", 0o644, format!("{job}@daily no-such-user true\n"));
    machine.write("/etc/crontab", 0o644, format!("{job}61 * * * * root true\n"));
    machine.write("/var/spool/cron/crontabs/no-such-user", 0o600, "@daily true\n");

    let inventory = sched_cron::inspect(&machine.paths);
    let files: Vec<&str> = inventory.lines.iter().map(|line| line.file.as_str()).collect();
    assert_eq!(files, ["/etc/cron.d/good"]);

    let faults: Vec<_> =
        inventory.faults.iter().map(|fault| (fault.file.as_str(), fault.line)).collect();
    let expected = [
        ("/etc/crontab", Some(2)),
        ("/etc/cron.d/open", None),
        ("/etc/cron.d/shop.example.org", None),
        ("/etc/cron.d/stranger", Some(2)),
        ("/var/spool/cron/crontabs/no-such-user", None),
    ];
    assert_eq!(faults, expected);
}
