//! Tests of the supervisor program, started as the daemon starts it.
#![allow(clippy::unwrap_used, reason = "a test that fails should say where")]

use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};
use sched_supervisor::Credentials;
use sched_supervisor::{
    ACCOUNT_REFUSED_ERRNO, ATTEMPT_FILE_POLL_INTERVAL, AttemptFile, Files, ForkServer, Lease,
    Login, ProcessEnd, ProcessSpec, SESSION_FAILED_ERRNO, SUPERVISOR_ARG, StopReason,
    SupervisorCommand, send_request, time_since_boot,
};

const PROGRAM: &str = env!("CARGO_BIN_EXE_sched-supervise-8");

#[test]
fn the_program_has_the_name_that_the_daemon_looks_for() {
    let name = std::path::Path::new(PROGRAM).file_name();
    assert_eq!(name, Some(sched_supervisor::PROGRAM.as_ref()));
}

#[test]
fn manual_start_prints_advice() {
    for args in [&[][..], &["--help"], &["run"]] {
        let output = Command::new(PROGRAM).args(args).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{args:?}");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(said.contains("schednode starts this program"), "{said}");
    }
}

fn server() -> ForkServer {
    ForkServer::start(Path::new(PROGRAM), Path::new("/")).unwrap()
}

/// Has a supervisor forked, and returns its socket. The output of the process is lost.
fn supervise(server: &ForkServer, description: &[u8]) -> UnixStream {
    let nothing = File::options().write(true).open("/dev/null").unwrap();
    supervise_with(server, description, (&nothing, nothing.as_fd()))
}

fn supervise_with(
    server: &ForkServer,
    description: &[u8],
    (attempt, output): (&File, BorrowedFd<'_>),
) -> UnixStream {
    let files = Files { attempt: attempt.as_fd(), output, input: None };
    let (mut socket, taken) = server.supervise(description, &files, Ok).unwrap();
    socket.set_nonblocking(false).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    socket.write_all(&description[taken..]).unwrap();
    socket
}

/// Returns the files of a request whose attempt file and output do not matter.
fn placeholder_files(file: BorrowedFd<'_>) -> Files<BorrowedFd<'_>> {
    Files { attempt: file, output: file, input: None }
}

/// Returns everything that a supervisor sends until it is idle or ends.
fn read_messages(supervisor: &UnixStream) -> Vec<String> {
    let lines = BufReader::new(supervisor).lines().map(Result::unwrap);
    lines.take_while(|line| line != "idle").map(without_usage).collect()
}

/// Removes the figures of a message, which differ between runs.
fn without_usage(mut line: String) -> String {
    line.truncate(line.find(" used ").unwrap_or(line.len()));
    line
}

/// Has a process supervised and returns everything that the supervisor sends to the worker.
fn run_and_read_messages(spec: &ProcessSpec) -> Vec<String> {
    read_messages(&supervise(&server(), &spec.encode().unwrap()))
}

/// Returns the description of a shell script that starts in a folder.
fn script(text: &str, dir: &Path) -> ProcessSpec {
    ProcessSpec {
        argv: ["/bin/sh", "-c", text].map(Into::into).to_vec(),
        dirs: vec![dir.to_owned()],
        ..ProcessSpec::default()
    }
}

#[test]
fn supervisor_reports_start_and_end_and_idles_after_last_process() {
    let dir = tempfile::tempdir().unwrap();
    let marker = dir.path().join("late");
    // The background process outlives its parent. The run ends with the last process, not the
    // first.
    let lines = run_and_read_messages(&script("(sleep 0.3; : > late) & exit 3", dir.path()));
    assert!(lines[0].starts_with("started "), "{lines:?}");
    assert_eq!(lines[1], format!("ended {}", 3 << 8), "{lines:?}");
    assert_eq!(lines.len(), 2, "{lines:?}");
    assert!(marker.exists(), "it was idle before all processes had ended");
}

#[test]
fn usage_includes_orphaned_processes_and_excludes_earlier_runs() {
    let read_usage = |supervisor: &UnixStream| -> (u64, u64) {
        let lines = BufReader::new(supervisor).lines().map(Result::unwrap);
        let lines: Vec<String> = lines.take_while(|line| line != "idle").collect();
        let figures = lines[1].strip_prefix("ended 0 used ").unwrap();
        let (cpu_ms, memory_bytes) = figures.split_once(' ').unwrap();
        (cpu_ms.parse().unwrap(), memory_bytes.parse().unwrap())
    };

    // The loop loses its parent, and ends after a second of processor time. `cat` waits for that.
    let text = "dd if=/dev/zero of=/dev/null bs=64M count=1; ( (ulimit -t 1; while :; do :; \
                done) & ) | cat";
    let server = server();
    let dir = Path::new("/");
    let supervisor = supervise(&server, &script(text, dir).encode().unwrap());
    supervisor.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
    let (cpu_ms, memory_bytes) = read_usage(&supervisor);
    assert!((500..10_000).contains(&cpu_ms), "{cpu_ms}");
    assert!((64 << 20..128 << 20).contains(&memory_bytes), "{memory_bytes}");

    let nothing = File::options().write(true).open("/dev/null").unwrap();
    let files = placeholder_files(nothing.as_fd());
    send_request(&supervisor, &script("true", dir).encode().unwrap(), &files).unwrap();
    let (cpu_ms, memory_bytes) = read_usage(&supervisor);
    assert!(cpu_ms < 500, "{cpu_ms}");
    assert!((1..32 << 20).contains(&memory_bytes), "{memory_bytes}");
}

#[test]
fn invalid_specs_are_refused_and_start_nothing() {
    for text in ["--\0", "what=1\0--\0/bin/true\0", ""] {
        let length = u32::try_from(text.len()).unwrap().to_le_bytes();
        let lines = read_messages(&supervise(&server(), &[&length[..], text.as_bytes()].concat()));
        assert_eq!(
            lines,
            [format!("failed {}", rustix::io::Errno::INVAL.raw_os_error())],
            "{text:?}"
        );
    }
}

#[test]
fn fork_server_ignores_invalid_input_and_exits_with_worker() {
    let (mut ours, theirs) = UnixStream::pair().unwrap();
    let mut command = Command::new(PROGRAM);
    command.arg(SUPERVISOR_ARG).stdin(OwnedFd::from(theirs));
    let mut server = command.stdout(Stdio::null()).spawn().unwrap();
    // `command` holds the other end of the socket.
    drop(command);
    ours.write_all(b"xyz").unwrap();
    drop(ours);
    assert!(server.wait().unwrap().success());
}

#[test]
fn concurrent_starts_get_own_results_and_leak_no_descriptors() {
    let dir = tempfile::tempdir().unwrap();
    let server = server();
    let open_files = || {
        let pid = server.pid().unwrap().as_raw_pid();
        std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count()
    };
    let run = |code: i32| {
        let spec = script(&format!("exit {code}"), dir.path());
        let lines = read_messages(&supervise(&server, &spec.encode().unwrap()));
        assert_eq!(lines.last(), Some(&format!("ended {}", code << 8)), "{lines:?}");
    };

    run(0);
    let before = open_files();

    std::thread::scope(|scope| {
        for thread in 0..8 {
            let run = &run;
            scope.spawn(move || (0..8).for_each(|number| run(thread * 8 + number)));
        }
    });

    // It has forked the last one, and closes its copies before it takes the next request.
    run(0);
    assert!(open_files() <= before + FILES_OF_ONE_REQUEST, "{before} before");
}

/// A server can still hold the files of its last request.
const FILES_OF_ONE_REQUEST: usize = 1;

#[test]
fn a_process_inherits_neither_files_nor_blocked_signals() {
    // As a shell does for the programs that it starts.
    let left_open = File::open("/dev/null").unwrap();
    fcntl_setfd(&left_open, FdFlags::empty()).unwrap();
    let text = "grep SigBlk /proc/self/status > out; exec ls /proc/self/fd >> out";
    let (lines, out) = run(text, |_| {});
    // The last one is the folder that `ls` reads.
    assert_eq!(out, "SigBlk:\t0000000000000000\n0\n1\n2\n3\n", "{lines:?}");
}

#[test]
fn a_process_ignores_no_signal() {
    let (lines, out) = run("grep SigIgn /proc/self/status > out", |_| {});
    assert_eq!(out, "SigIgn:\t0000000000000000\n", "{lines:?}");
}

#[test]
fn large_environment_reaches_the_process() {
    let value = "x".repeat(100_000);
    let (lines, out) = run("echo ${#V0} ${#V9} $HOME > out", |spec| {
        let long = (0..10).map(|number| (format!("V{number}").into(), value.clone().into()));
        spec.env = long.chain([("HOME".into(), "/a=b".into())]).collect();
    });
    assert_eq!(out, "100000 100000 /a=b\n", "{lines:?}");
}

#[test]
fn dead_fork_server_starts_nothing_and_is_distinguished_from_dead_supervisor() {
    let dir = tempfile::tempdir().unwrap();
    let server = server();
    let pid = server.pid().unwrap();
    let process = pidfd_open(pid, PidfdFlags::empty()).unwrap();
    kill_process(pid, Signal::STOP).unwrap();
    let mut lost = supervise(&server, &script(": > started", dir.path()).encode().unwrap());
    kill_process(pid, Signal::KILL).unwrap();
    await_end(&process);

    let error = lost.read(&mut [0]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    assert!(!dir.path().join("started").exists());
    let files = placeholder_files(lost.as_fd());
    assert_eq!(server.supervise(&[0], &files, Ok).unwrap_err().kind(), ErrorKind::BrokenPipe);

    // The supervisor kills itself with its process. What it has read may have been started.
    let killed = run_and_read_messages(&script("kill -9 $PPID; sleep 60", dir.path()));
    assert!(killed.iter().all(|line| line.starts_with("started ")), "{killed:?}");
}

#[test]
fn orders_are_obeyed_and_the_first_reason_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let server = server();
    let spec =
        ProcessSpec { grace: Duration::from_secs(60), ..script("exec sleep 60", dir.path()) };
    // In pieces, and several at once with invalid ones.
    let table = [
        (&["ord", "er 257\n"][..], "ended 15 1"),
        (&["\ncontact x\norder 9999\norder 514\norder 513\n"][..], "ended 9 2"),
    ];

    for (orders, expected) in table {
        let mut supervisor = supervise(&server, &spec.encode().unwrap());
        for part in orders {
            supervisor.write_all(part.as_bytes()).unwrap();
        }
        let lines = read_messages(&supervisor);
        assert_eq!(lines.last().unwrap(), expected, "{lines:?}");
    }
}

/// A process whose worker and fork server are gone, as the next worker sees it.
struct Orphan {
    dir: tempfile::TempDir,
    file: AttemptFile,
    supervisor: Pid,
}

impl Orphan {
    /// Starts a script. Its worker reads no output, and dies when the script has created the file
    /// `ready`.
    fn new(text: &str, edit: impl FnOnce(&mut ProcessSpec)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("attempt");
        let locked = File::create_new(&path).unwrap();
        locked.lock().unwrap();
        let mut spec = ProcessSpec {
            record: b"record".to_vec(),
            grace: Duration::from_secs(1),
            ..script(text, dir.path())
        };
        edit(&mut spec);

        let server = server();
        let (_unread, output) = std::io::pipe().unwrap();
        let socket = supervise_with(&server, &spec.encode().unwrap(), (&locked, output.as_fd()));
        let started = BufReader::new(&socket).lines().next().unwrap().unwrap();
        wait_until("ready", || dir.path().join("ready").exists());

        Self {
            file: File::options().read(true).write(true).open(&path).unwrap().into(),
            supervisor: Pid::from_raw(started.split(' ').nth(2).unwrap().parse().unwrap()).unwrap(),
            dir,
        }
    }

    fn release_script(&self) {
        std::fs::write(self.dir.path().join("go"), "").unwrap();
    }

    /// Waits for the end of the supervisor. Returns the end of the process, the reason, and the
    /// output.
    fn result(&self) -> (Option<ProcessEnd>, Option<StopReason>, String) {
        wait_until("the end of the supervisor", || !self.file.is_supervised());
        let mut output = Vec::new();
        while let Some((_, part)) = self.file.read_output_chunk(output.len() as u64).unwrap() {
            output.extend(part);
        }
        let end = self.file.process_end().map(|(end, _)| end);
        (end, self.file.stop_reason(), String::from_utf8(output).unwrap())
    }
}

fn wait_until(what: &str, has_happened: impl Fn() -> bool) {
    let give_up = Instant::now() + Duration::from_secs(60);
    while !has_happened() {
        assert!(Instant::now() < give_up, "waited for {what}");
        std::thread::sleep(ATTEMPT_FILE_POLL_INTERVAL / 10);
    }
}

const WAIT_FOR_RELEASE_SCRIPT: &str = ": > ready; until [ -e go ]; do sleep 0.05; done";

#[test]
fn a_process_outlives_its_worker_and_leaves_output_and_status_without_secrets() {
    // More than two pipes hold, so that the dead worker must not hold it up.
    let text = format!(
        "echo before; {WAIT_FOR_RELEASE_SCRIPT}; seq 100000; echo correct horse >&2; printf \
         correct; exit 4"
    );
    let orphan = Orphan::new(&text, |spec| spec.secrets = vec![b"correct horse".to_vec()]);
    for signal in [Signal::TERM, Signal::INT, Signal::HUP] {
        kill_process(orphan.supervisor, signal).unwrap();
    }
    assert!(orphan.file.is_supervised() && orphan.file.process_end().is_none());
    assert_eq!(orphan.file.record().unwrap().unwrap(), b"record");

    orphan.release_script();
    let (end, why, output) = orphan.result();
    assert_eq!((end, why), (Some(ProcessEnd::Exited(4 << 8)), None));
    let numbers: String = (1..=100_000).map(|number| format!("{number}\n")).collect();
    assert!(output == format!("before\n{numbers}***\ncorrect"), "{} bytes", output.len());
}

#[test]
fn orphaned_supervisor_follows_attempt_file_orders_and_deadlines() {
    let stubborn = "trap '' TERM; : > ready; exec sleep 100";
    let orphan = Orphan::new(stubborn, |_| {});
    orphan.file.set_order(SupervisorCommand::Terminate(StopReason::Leaving)).unwrap();
    assert_eq!(
        orphan.result(),
        (Some(ProcessEnd::Exited(9)), Some(StopReason::Leaving), String::new())
    );

    let orphan = Orphan::new(WAIT_FOR_RELEASE_SCRIPT, |_| {});
    std::fs::remove_file(orphan.dir.path().join("attempt")).unwrap();
    assert_eq!(orphan.result().1, Some(StopReason::Cancelled));

    let orphan =
        Orphan::new(WAIT_FOR_RELEASE_SCRIPT, |spec| spec.time_limit = Some(Duration::from_secs(5)));
    assert_eq!(orphan.result().1, Some(StopReason::Limit));
}

#[test]
fn orphaned_run_ends_at_lease_expiry_unless_next_worker_renews() {
    let since = time_since_boot();
    let length = Duration::from_secs(10);
    let [renewed, expired] = [(); 2].map(|()| {
        Orphan::new(WAIT_FOR_RELEASE_SCRIPT, |spec| spec.lease = Some(Lease { since, length }))
    });
    renewed.file.set_last_leader_contact(since + Duration::from_secs(3600)).unwrap();
    assert_eq!(expired.result().1, Some(StopReason::Contact));
    renewed.release_script();
    assert_eq!(renewed.result(), (Some(ProcessEnd::Exited(0)), None, String::new()));
}

#[test]
fn killed_supervisor_records_no_exit_status() {
    let orphan = Orphan::new(WAIT_FOR_RELEASE_SCRIPT, |_| {});
    kill_process(orphan.supervisor, Signal::KILL).unwrap();
    assert_eq!(orphan.result().0, None);
}

#[test]
fn a_request_of_a_worker_that_has_died_starts_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let server = server();
    let attempt = tempfile::tempfile().unwrap();
    let nothing = File::open("/dev/null").unwrap();
    kill_process(server.pid().unwrap(), Signal::STOP).unwrap();
    let description = script(": > started", dir.path()).encode().unwrap();
    let socket = supervise_with(&server, &description, (&attempt, nothing.as_fd()));
    // Not by closing it: a process that another test starts may hold a copy for a moment.
    socket.shutdown(std::net::Shutdown::Both).unwrap();
    kill_process(server.pid().unwrap(), Signal::CONT).unwrap();
    let file = AttemptFile::from(attempt);
    wait_until("the end", || file.process_end().is_some());
    assert!(matches!(file.process_end(), Some((ProcessEnd::NotStarted(_), _))));
    assert!(!dir.path().join("started").exists());
}

#[test]
fn processes_that_are_left_behind_are_killed_and_named_in_the_output() {
    let orphan = Orphan::new("sleep 100 & : > ready", |_| {});
    let (end, why, output) = orphan.result();
    assert_eq!((end, why), (Some(ProcessEnd::Exited(0)), None));
    assert!(output.contains("left behind were killed: sleep."), "{output}");
}

#[test]
fn a_process_gets_none_of_the_priorities_of_its_daemon() {
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("program");
    // Without the right to do so, `nice` only warns.
    write_wrapper(&program, "/usr/bin/nice -n -40 /usr/bin/ionice -c 2 -n 0");
    let server = ForkServer::start(&program, Path::new("/")).unwrap();
    supervisor_after_one_run(&server, &script("nice > out; ionice >> out", dir.path()));
    let out = std::fs::read_to_string(dir.path().join("out")).unwrap();
    assert!(!out.starts_with('-') && out.ends_with("best-effort: prio 7\n"), "{out}");
}

fn await_end(process: &OwnedFd) {
    let limit = Duration::from_secs(20).try_into().unwrap();
    let ended = poll(&mut [PollFd::new(process, PollFlags::IN)], Some(&limit));
    assert_eq!(ended, Ok(1), "still running");
}

/// Runs a shell script. Returns the supervisor's messages and what the script wrote into `out`.
fn run(text: &str, edit: impl FnOnce(&mut ProcessSpec)) -> (Vec<String>, String) {
    let dir = tempfile::tempdir().unwrap();
    // Another user writes there too.
    std::fs::set_permissions(dir.path(), std::os::unix::fs::PermissionsExt::from_mode(0o777))
        .unwrap();
    let mut spec = script(text, dir.path());
    edit(&mut spec);
    let lines = run_and_read_messages(&spec);
    (lines, std::fs::read_to_string(dir.path().join("out")).unwrap_or_default())
}

#[test]
fn a_process_gets_all_groups_of_its_user_and_the_configured_umask() {
    let (lines, out) = run("umask > out", |spec| spec.umask = Some(0o27));
    assert_eq!(out, "0027\n", "{lines:?}");
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let user = Credentials { uid: 65534, gid: 65533, groups: vec![65533, 4, 27] };
    let (lines, out) = run("id -u > out; id -G >> out", |spec| spec.user = Some(user));
    assert_eq!(out, "65534\n65533 4 27\n", "{lines:?}");
}

#[test]
fn working_directory_is_last_accessible_candidate() {
    let hidden = tempfile::tempdir().unwrap();
    std::fs::set_permissions(hidden.path(), std::os::unix::fs::PermissionsExt::from_mode(0o700))
        .unwrap();
    let home = hidden.path().join("home");
    std::fs::create_dir(&home).unwrap();
    let is_root = rustix::process::geteuid().is_root();

    for (dir, user, expected) in [
        (home.clone(), is_root.then(nobody), if is_root { "/" } else { home.to_str().unwrap() }),
        (home.clone(), None, home.to_str().unwrap()),
        ("/no/such/folder".into(), None, "/"),
    ] {
        let (lines, out) = run("", |spec| {
            spec.argv[2] = format!("pwd > {}/out", spec.dirs[0].display()).into();
            spec.dirs = vec!["/".into(), dir.clone()];
            spec.user = user;
        });
        assert_eq!(out.trim_end(), expected, "{lines:?}");
    }
}

#[test]
fn remaining_processes_may_stay_if_the_task_allows_it() {
    let (lines, out) = run("sleep 60 & echo $! > out", |spec| spec.keep_processes = true);
    assert_eq!(lines.len(), 2, "{lines:?}");
    let pid = rustix::process::Pid::from_raw(out.trim().parse().unwrap()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).expect("still running");
}

#[test]
fn secrets_in_the_result_are_masked_at_the_end() {
    let (lines, out) = run("echo 'key: correct horse' > $SCHED_RESULT", |spec| {
        let result = spec.dirs[0].join("out");
        spec.env.push(("SCHED_RESULT".into(), result.into()));
        spec.secrets = vec![b"correct horse".to_vec()];
    });
    assert_eq!(out, "key: ***\n", "{lines:?}");
}

#[test]
fn no_process_stays_when_the_run_is_ended() {
    let (lines, out) = run("sleep 60 & echo $! > out; wait", |spec| {
        spec.keep_processes = true;
        spec.time_limit = Some(Duration::from_secs(2));
    });
    assert!(lines.iter().any(|line| line == "ended 15 4"), "{lines:?}");
    let pid = rustix::process::Pid::from_raw(out.trim().parse().unwrap()).unwrap();
    let signalled = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
    assert_eq!(signalled, Err(rustix::io::Errno::SRCH), "still running");
}

#[test]
fn process_starts_in_work_folder_below_inaccessible_parent() {
    if !rustix::process::geteuid().is_root() {
        println!("skipped: only root can change the user");
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let work = dir.path().join("work");
    std::fs::create_dir(&work).unwrap();
    std::os::unix::fs::chown(&work, Some(65534), Some(65534)).unwrap();
    std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o700)).unwrap();

    let lines = run_and_read_messages(&ProcessSpec {
        entry: Some(work.clone()),
        dirs: Vec::new(),
        user: Some(nobody()),
        ..script("echo > /dev/stdout && id -u > out", &work)
    });
    assert_eq!(std::fs::read_to_string(work.join("out")).unwrap(), "65534\n", "{lines:?}");
}

/// Runs a script as `nobody` under the system's PAM library, with this configuration. Returns the
/// messages and the file `out`.
fn run_in_session(configuration: &str, text: &str) -> (Vec<String>, String) {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().display();
    std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o777)).unwrap();
    for (name, content) in [
        ("jobs", configuration.replace("FOLDER", &folder.to_string())),
        ("variables", "FROM_PAM=yes\nPATH=/nowhere\n".to_owned()),
        ("limits", "nobody - nofile 77\nnobody - priority 5\n".to_owned()),
    ] {
        std::fs::write(dir.path().join(name), content).unwrap();
    }

    let program = dir.path().join("program");
    write_wrapper(
        &program,
        &format!("unshare --mount sh -c 'mount --bind {folder} /etc/pam.d && exec $0 $1'"),
    );

    let spec = ProcessSpec {
        user: Some(nobody()),
        umask: Some(0o22),
        env: vec![("PATH".into(), "/usr/bin:/bin".into())],
        login: Some(Login { service: "jobs".into(), user: "nobody".into() }),
        ..script(text, dir.path())
    };
    let server = ForkServer::start(&program, Path::new("/")).unwrap();

    // To the end of the socket: a supervisor with a session never becomes idle.
    let lines = BufReader::new(supervise(&server, &spec.encode().unwrap())).lines();
    let lines = lines.map(Result::unwrap).collect();
    (lines, std::fs::read_to_string(dir.path().join("out")).unwrap_or_default())
}

#[test]
fn pam_session_gives_variables_and_limits_and_can_refuse_the_start() {
    if !rustix::process::geteuid().is_root() {
        return println!("skipped: only root can change the user");
    }

    let (lines, out) = run_in_session(
        "account required pam_permit.so\n\
         session required pam_env.so envfile=FOLDER/variables\n\
         session required pam_limits.so conf=FOLDER/limits",
        "echo $FROM_PAM $PATH $(ulimit -n) $(nice) $(umask) > out",
    );
    assert_eq!(out, "yes /usr/bin:/bin 77 5 0022\n", "{lines:?}");
    assert!(lines.last().unwrap().starts_with("ended 0"), "{lines:?}");

    for (account, session, errno) in
        [("deny", "permit", ACCOUNT_REFUSED_ERRNO), ("permit", "deny", SESSION_FAILED_ERRNO)]
    {
        let configuration =
            format!("account required pam_{account}.so\nsession required pam_{session}.so");
        let expected = (vec![format!("failed {}", errno.raw_os_error())], String::new());
        assert_eq!(run_in_session(&configuration, "echo started > out"), expected);
    }
}

/// Sends an idle supervisor its next request, and returns its messages.
fn send_next_request(supervisor: &UnixStream, spec: &ProcessSpec) -> std::io::Result<Vec<String>> {
    let nothing = File::options().write(true).open("/dev/null").unwrap();
    let files = placeholder_files(nothing.as_fd());
    send_request(supervisor, &spec.encode().unwrap(), &files)?;
    let lines = BufReader::new(supervisor).lines();
    lines
        .take_while(|line| !line.as_ref().is_ok_and(|line| line == "idle"))
        .map(|line| line.map(without_usage))
        .collect()
}

/// Has a new supervisor serve one run. Returns its socket and its process id.
fn supervisor_after_one_run(server: &ForkServer, spec: &ProcessSpec) -> (UnixStream, Pid) {
    let supervisor = supervise(server, &spec.encode().unwrap());
    let lines = read_messages(&supervisor);
    assert_eq!(lines.last().unwrap(), "ended 0", "{lines:?}");
    let pid = lines[0].split(' ').nth(2).unwrap().parse().unwrap();
    (supervisor, Pid::from_raw(pid).unwrap())
}

#[test]
fn reused_supervisor_leaks_no_state_between_runs() {
    let dir = tempfile::tempdir().unwrap();
    let state = "exec > state; echo $PPID; env; umask; ulimit -a; id; ls /proc/self/fd; grep -E \
                 '^(Sig[BI]|Cap|NoNew)' /proc/self/status";
    let state = script(state, dir.path());
    let read = || std::fs::read_to_string(dir.path().join("state")).unwrap();
    let (mut supervisor, _) = supervisor_after_one_run(&server(), &state);
    let first = read();

    let mut other = ProcessSpec {
        env: vec![("SECRET".into(), "x".into())],
        umask: Some(0o777),
        dirs: vec!["/".into()],
        user: rustix::process::geteuid().is_root().then(nobody),
        ..script("true", dir.path())
    };
    other.limits.files = Some(20);
    assert_eq!(send_next_request(&supervisor, &other).unwrap()[1..], ["ended 0"]);

    // Orders that are too late for their run.
    supervisor.write_all(b"contact 1\norder 257\norder 513\n").unwrap();
    std::fs::remove_file(dir.path().join("state")).unwrap();
    assert_eq!(send_next_request(&supervisor, &state).unwrap()[1..], ["ended 0"]);
    assert_eq!(read(), first);
}

/// Writes a script. Another process does it, because a file that a child of this one has inherited
/// for writing cannot be started.
fn write_program(path: &Path, text: &str) {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", "echo \"$1\" > $0; chmod +x $0"]).arg(path).arg(text);
    assert!(command.status().unwrap().success());
}

/// Writes a script that starts the supervisor program through a command.
fn write_wrapper(path: &Path, command: &str) {
    write_program(path, &format!("#!/bin/sh\nexec {command} {PROGRAM} $1"));
}

fn nobody() -> Credentials {
    Credentials { uid: 65534, gid: 65534, groups: vec![65534] }
}

#[test]
fn a_program_is_found_and_started_as_by_a_shell() {
    let (lines, out) = run("", |spec| {
        // Without `#!`, and with more arguments than the fixed part of the stack holds.
        let program = spec.dirs[0].join("program");
        write_program(&program, "echo $# $A > out; kill -PIPE $$; echo ignored >> out");
        spec.argv = std::iter::once("program")
            .chain(std::iter::repeat_n("x", 50_000))
            .map(Into::into)
            .collect();
        let path = ("PATH".into(), format!("/nowhere:{}", spec.dirs[0].display()).into());
        spec.env = vec![("A".into(), "first".into()), path, ("A".into(), "last".into())];
    });
    assert_eq!(out, "50000 last\n", "{lines:?}");
    let (lines, _) = run("", |spec| spec.argv = vec!["no-such-program".into()]);
    assert_eq!(lines, [format!("failed {}", rustix::io::Errno::NOENT.raw_os_error())]);
}

#[test]
fn process_of_another_user_keeps_no_root_ids_or_capabilities() {
    if !rustix::process::geteuid().is_root() {
        println!("skipped: only root can change the user");
        return;
    }
    let (lines, out) = run("", |spec| {
        // A shell could change its ids by itself.
        spec.argv = ["/bin/cp", "/proc/self/status", "out"].map(Into::into).to_vec();
        spec.user = Some(nobody());
    });
    for expected in ["Uid:\t65534\t65534\t65534\t65534", "CapPrm:\t0000000000000000"] {
        assert!(out.lines().any(|line| line == expected), "{out} {lines:?}");
    }
}

#[test]
fn supervisor_memory_is_unreadable_for_processes_of_same_user() {
    // Root without capabilities stands for a user. Its supervisor has none either.
    let dir = tempfile::tempdir().unwrap();
    let mut program = PathBuf::from(PROGRAM);
    if rustix::process::geteuid().is_root() {
        program = dir.path().join("program");
        write_wrapper(&program, "/usr/bin/setpriv --bounding-set=-all");
    }
    let server = ForkServer::start(&program, Path::new("/")).unwrap();
    let text = "cat /proc/$$/environ && ! cat /proc/$PPID/environ";
    supervisor_after_one_run(&server, &script(text, dir.path()));
}

#[test]
fn supervisor_with_leftover_processes_is_not_reused() {
    let dir = tempfile::tempdir().unwrap();
    let keeping = |text| ProcessSpec { keep_processes: true, ..script(text, dir.path()) };
    let (supervisor, _) = supervisor_after_one_run(&server(), &keeping("true"));
    assert_eq!(
        send_next_request(&supervisor, &keeping("sleep 60 & echo $! > out")).unwrap()[1..],
        ["ended 0"]
    );
    let refused = send_next_request(&supervisor, &keeping("true"));
    let pid = std::fs::read_to_string(dir.path().join("out")).unwrap();
    kill_process(Pid::from_raw(pid.trim().parse().unwrap()).unwrap(), Signal::KILL).unwrap();
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::BrokenPipe);
}

#[test]
fn request_to_killed_idle_supervisor_starts_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (mut supervisor, pid) = supervisor_after_one_run(&server(), &script("true", dir.path()));
    kill_process(pid, Signal::STOP).unwrap();
    let nothing = File::open("/dev/null").unwrap();
    let files = placeholder_files(nothing.as_fd());
    let description = script(": > started", dir.path()).encode().unwrap();
    send_request(&supervisor, &description, &files).unwrap();
    kill_process(pid, Signal::KILL).unwrap();
    assert_eq!(supervisor.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert!(!dir.path().join("started").exists());
}

/// A small file system of its own, which can be frozen. It needs root.
struct FreezableDisk(tempfile::TempDir);

impl FreezableDisk {
    fn mount() -> Self {
        let disk = Self(tempfile::tempdir().unwrap());
        disk.run("truncate -s 64M image && mkfs.ext4 -q image && mkdir disk");
        disk.run("mount -o loop image disk");
        disk
    }

    fn run(&self, script: &str) {
        let status = Command::new("sh").args(["-c", script]).current_dir(&self.0).status();
        assert!(status.unwrap().success(), "{script}");
    }
}

impl Drop for FreezableDisk {
    fn drop(&mut self) {
        self.run("fsfreeze --unfreeze disk; umount --lazy disk");
    }
}

// Tier: prove.
#[test]
fn lease_is_enforced_while_the_disk_hangs() {
    let disk = FreezableDisk::mount();
    let attempt = File::create_new(disk.0.path().join("disk/attempt")).unwrap();
    let output = File::options().write(true).open("/dev/null").unwrap();

    // The command prints only once the disk is frozen, and the supervisor then waits for the disk.
    let mut spec = script("fsfreeze --freeze disk; echo frozen; exec sleep 600", disk.0.path());
    spec.env = vec![("PATH".into(), "/usr/sbin:/usr/bin:/sbin:/bin".into())];
    let since = sched_supervisor::time_since_boot();
    spec.lease = Some(Lease { since, length: Duration::from_secs(5) });

    let server = server();
    let socket = supervise_with(&server, &spec.encode().unwrap(), (&attempt, output.as_fd()));
    let started = BufReader::new(&socket).lines().next().unwrap().unwrap();
    let pid = Pid::from_raw(started.split(' ').nth(1).unwrap().parse().unwrap()).unwrap();

    let process = pidfd_open(pid, PidfdFlags::empty()).unwrap();
    let limit = rustix::event::Timespec { tv_sec: 15, tv_nsec: 0 };
    let ended = poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&limit)).unwrap();
    assert_eq!(ended, 1, "the command has outlived its lease");

    disk.run("fsfreeze --unfreeze disk");
    let contact = StopReason::Contact as u64;
    assert_eq!(read_messages(&socket), [format!("ended 9 {contact}")]);
}
