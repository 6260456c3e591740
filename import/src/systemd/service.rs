//! Converts a systemd service into a single command action. The action starts either the program itself, or a shell that runs all commands
//! of the service.

use super::command::{Command, Escapes, Specifiers, is_literal, is_variable_name, quote, split_commands, split_words};
use super::unit::{Manager, Unit, parse_time_span};
use crate::plan::JobDraft;
use sched_core::schedule::format_duration;
use sched_proto::action::CommandAction;
use std::collections::BTreeMap;

/// The default `PATH` of systemd services. systemd always searches these folders for a service's program, even if the service sets its own
/// `PATH`.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Names of exit codes, as `systemd-analyze exit-status` lists them. In each entry, the number is the code for the first name, and each
/// further name has the next higher code.
const EXIT_CODE_NAMES: [(i32, &str); 2] = [
    (0, "SUCCESS FAILURE INVALIDARGUMENT NOTIMPLEMENTED NOPERMISSION NOTINSTALLED NOTCONFIGURED NOTRUNNING"),
    (
        64,
        "USAGE DATAERR NOINPUT NOUSER NOHOST UNAVAILABLE SOFTWARE OSERR OSFILE CANTCREAT IOERR TEMPFAIL PROTOCOL NOPERM CONFIG",
    ),
];
/// The service settings that hold commands, in the order in which systemd runs them.
const STEPS: [&str; 4] = ["ExecCondition", "ExecStartPre", "ExecStart", "ExecStartPost"];

type Variables = BTreeMap<String, String>;

pub(super) fn convert_service(
    unit: &Unit,
    specifiers: Specifiers<'_>,
    draft: &mut JobDraft,
) -> Result<CommandAction, String> {
    let mut env = read_environment(unit, specifiers, draft)?;
    let mut commands = Vec::new();
    for step in STEPS {
        for line in unit.all_values("Service", step).into_iter().flat_map(split_commands) {
            check_variables(unit, &Command::read(line, specifiers, &Variables::new())?, &env, draft)?;
            commands.push((step, Command::read(line, specifiers, &env)?));
        }
    }
    convert_type(unit, &commands, draft)?;
    report_commands(&commands, &env, draft);
    let user = read_user(unit, specifiers, draft)?;
    let success_codes = read_success_codes(unit, draft);
    // If any command needs root's privileges, the whole task runs as root, and the other commands switch to the service's user.
    let is_split = specifiers.manager == Manager::System && commands.iter().any(|(_, command)| command.is_privileged);
    let lesser_user = user.clone().filter(|user| is_split && user != "root");
    let is_root = |command: &Command| user.as_deref() == Some("root") || (is_split && command.is_privileged);
    let is_searched = |command: &&Command| is_root(command) && !command.program.contains('/') && env["PATH"] != PATH;
    if let Some(Command { program, .. }) = commands.iter().map(|(_, command)| command).find(is_searched) {
        return Err(format!(
            "runs {program} as root, and would look for it in the PATH of its service, unlike systemd; give its absolute path"
        ));
    }
    if let Some(user) = &lesser_user {
        draft.report_difference(format!(
            "runs as root for its commands with the prefix + or !, which get root's HOME, USER, LOGNAME and groups; runuser starts the others as {user}"
        ));
    }
    let (dir, mut script) = read_folder(unit, specifiers, lesser_user.as_deref())?;
    env.retain(|name, value| {
        script.extend((!is_literal(value)).then(|| format!("export {name}={}", quote(value))));
        is_literal(value)
    });
    let plain = match &commands[..] {
        [(_, command)] if script.is_empty() && !command.may_fail => command.argv(),
        _ => None,
    };
    let argv = plain.unwrap_or_else(|| {
        // Turn off globbing with `set -f`. Otherwise the shell would expand file name patterns in the values of unquoted variables.
        script.extend(commands.iter().any(|(_, command)| command.splits_variable()).then(|| "set -f".to_owned()));
        let has_file = unit.has("Service", "EnvironmentFile");
        let codes: Vec<String> = success_codes.iter().map(i32::to_string).collect();
        script.extend(commands.iter().map(|(step, command)| {
            let text = command.to_shell_command(lesser_user.as_deref(), has_file);
            match *step {
                _ if command.may_fail => format!("{{ {text} || true; }}"),
                "ExecCondition" if codes.is_empty() => format!("{{ {text} || exit $(($? == 255)); }}"),
                "ExecCondition" => {
                    format!("{{ {text} || case $? in {}) ;; 255) exit 255;; *) exit 0;; esac; }}", codes.join("|"))
                }
                _ if codes.is_empty() => text,
                _ => format!("{{ {text} || case $? in {}) ;; *) exit; esac; }}", codes.join("|")),
            }
        }));
        vec!["/bin/sh".to_owned(), "-c".to_owned(), script.join(" && ")]
    });
    let keeps = |mode: &str| {
        matches!(mode, "process" | "none" | "mixed" | "control-group").then_some(matches!(mode, "process" | "none"))
    };
    for name in ["StandardOutput", "StandardError"] {
        unit.parse("Service", name, |to| matches!(to, "journal" | "syslog").then_some(()));
    }
    Ok(CommandAction {
        argv,
        env,
        dir,
        success_codes,
        user: if lesser_user.is_some() { Some("root".to_owned()) } else { user },
        keep_processes: unit.parse("Service", "KillMode", keeps).unwrap_or(false),
        ..CommandAction::default()
    })
}

fn read_environment(unit: &Unit, specifiers: Specifiers<'_>, draft: &mut JobDraft) -> Result<Variables, String> {
    let mut env = Variables::from([("PATH".to_owned(), PATH.to_owned())]);
    for line in unit.all_values("Service", "Environment") {
        for word in split_words(line, Escapes::Strict)? {
            match specifiers.expand(&word)?.split_once('=') {
                Some((name, value)) if is_variable_name(name) => _ = env.insert(name.to_owned(), value.to_owned()),
                _ => draft.left_out.push(format!("Environment={word}, which systemd ignores")),
            }
        }
    }
    Ok(env)
}

/// Rejects a command if its variables may depend on `EnvironmentFile` or `UnsetEnvironment`. These settings are not imported, so the
/// command could start with the wrong arguments.
fn check_variables(unit: &Unit, command: &Command, env: &Variables, draft: &mut JobDraft) -> Result<(), String> {
    for (name, is_split) in command.variables() {
        if unit.has("Service", "UnsetEnvironment") {
            return Err(format!("uses ${name} in a command, and UnsetEnvironment= is not carried over"));
        }
        if unit.has("Service", "EnvironmentFile") {
            let what =
                format!("uses ${name} in a command, and EnvironmentFile=, which may set it, is not carried over");
            if is_split || env.contains_key(name) || matches!(name, "HOME" | "USER" | "LOGNAME" | "SHELL") {
                return Err(what);
            }
            let what = format!("{what}; runs fail until the task sets it");
            if !draft.differences.contains(&what) {
                draft.report_difference(what);
            }
        }
    }
    Ok(())
}

/// Checks that the service's `Type` allows its commands, and converts the service's timeout into the policy `time_limit`.
fn convert_type(unit: &Unit, commands: &[(&str, Command)], draft: &mut JobDraft) -> Result<(), String> {
    let kind = |kind: &str| matches!(kind, "oneshot" | "simple" | "exec" | "idle").then_some(kind == "oneshot");
    let is_oneshot = unit.parse("Service", "Type", kind).unwrap_or(false);
    let count = |wanted: &str| commands.iter().filter(|(step, _)| *step == wanted).count();
    match count("ExecStart") {
        0 => return Err("its service has no ExecStart".to_owned()),
        2.. if !is_oneshot => {
            return Err("does not run there: only a service of the type oneshot can have several ExecStart".to_owned());
        }
        _ => {}
    }
    if !is_oneshot && count("ExecStartPost") > 0 {
        draft.report_difference("ExecStartPost runs beside ExecStart there; here after its successful end");
    }
    // The time limit of a oneshot service is its start timeout, because systemd treats such a service as starting until it exits. Other
    // service types use `RuntimeMaxSec`.
    let names: &[&str] = if is_oneshot { &["TimeoutSec", "TimeoutStartSec"] } else { &["RuntimeMaxSec"] };
    let parse = |text: &str| {
        if text == "infinity" { Some(0) } else { parse_time_span(text) }
    };
    if let Some(ms @ 1..) = unit.parse_synonyms("Service", names, parse) {
        draft.set_policy("time_limit", &format_duration(ms));
        if commands.len() > 1 {
            draft.report_difference("its time limit is for one command there; here for all together");
        }
    }
    unit.accept_off("Service", "RemainAfterExit");
    unit.parse("Service", "Restart", |when| (when == "no").then_some(()));
    Ok(())
}

fn report_commands(commands: &[(&str, Command)], env: &Variables, draft: &mut JobDraft) {
    for (_, command) in commands {
        if let Some(name) = &command.process_name {
            draft.left_out.push(format!("the prefix @, which gives a process the name {name:?}"));
        }
        if !command.program.contains('/') && env.get("PATH").is_some_and(|path| path != PATH) {
            draft.report_difference(format!(
                "{} is looked up in the PATH of its service; there, in that of systemd",
                command.program
            ));
        }
    }
}

fn read_user(unit: &Unit, specifiers: Specifiers<'_>, draft: &mut JobDraft) -> Result<Option<String>, String> {
    if let Manager::User(user) = specifiers.manager {
        let user = user.ok_or("is a unit of a user whom its path does not name; --user names the user")?;
        draft.report_difference(
            "is a unit of a user: here it has no session, so XDG_RUNTIME_DIR and the bus are missing, and it runs without a login",
        );
        return Ok(Some(user.to_owned()));
    }
    // With `DynamicUser`, run the task as the worker's user. The dynamic user exists only inside the systemd service, and the usual
    // default, root, would have too many privileges.
    if unit.accept_off("Service", "DynamicUser") {
        return Ok(None);
    }
    let user = match specifiers.expand(unit.last_value("Service", "User").unwrap_or("root"))? {
        user if user == "0" => "root".to_owned(),
        user => user,
    };
    if user.chars().all(|c| c.is_ascii_digit()) {
        Err(format!("has User={user}; a task needs the name of its user"))
    } else {
        Ok(Some(user))
    }
}

fn read_success_codes(unit: &Unit, draft: &mut JobDraft) -> Vec<i32> {
    let mut codes = Vec::new();
    for word in unit.all_values("Service", "SuccessExitStatus").into_iter().flat_map(str::split_whitespace) {
        let mut names = EXIT_CODE_NAMES.iter().flat_map(|(first, names)| (*first..).zip(names.split(' ')));
        let named = names.find(|(_, name)| *name == word).map(|(code, _)| code);
        match named.or(word.parse::<u8>().ok().map(i32::from)) {
            Some(code) => codes.extend([0, code]),
            None => draft.left_out.push(format!("SuccessExitStatus={word}")),
        }
    }
    codes.sort_unstable();
    codes.dedup();
    codes
}

/// Returns the task's working directory (`None` for the user's home directory), and any `cd` command that the script must run first.
fn read_folder(
    unit: &Unit,
    specifiers: Specifiers<'_>,
    lesser_user: Option<&str>,
) -> Result<(Option<String>, Vec<String>), String> {
    let default = if specifiers.manager == Manager::System { "/" } else { "~" };
    let given = unit.last_value("Service", "WorkingDirectory").unwrap_or(default);
    let (dir, root) = (specifiers.expand(given.trim_start_matches('-'))?, Some("/".to_owned()));
    Ok(match lesser_user {
        Some(user) if dir == "~" => (root, vec![format!("cd ~{}", quote(user))]),
        None if dir == "~" => (None, Vec::new()),
        _ if given.starts_with('-') => (root, vec![format!("{{ cd {} || true; }}", quote(&dir))]),
        _ if !is_literal(&dir) => (root, vec![format!("cd {}", quote(&dir))]),
        _ => (Some(dir), Vec::new()),
    })
}
