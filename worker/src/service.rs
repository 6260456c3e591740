//! Configures the systemd services that the sched package installs. `schednode setup` and
//! `schedworker setup` use this module.
//!
//! Both commands check everything before they write. Each file is replaced atomically. If a setup
//! is interrupted, running the command again completes it.

use std::error::Error;
use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, FromArgMatches as _};
use sched_client::machine::systemctl;
use sched_client::{Client, ClientError, v1};
use sched_trust::{Token, replace_private_file};

use crate::config::{WorkerConfig, WorkerSettings, read_toml, settings_command};

/// Folder of settings, keys and tokens.
pub const SETTINGS_DIR: &str = "/etc/sched";

/// Maximum size of standard input: enough for a token, or a key with its certificates.
const INPUT_BYTES_MAX: u64 = 256 * 1024;

/// A systemd service and its settings file. Changes stay in memory until they are saved.
#[derive(Debug)]
pub struct Service {
    name: &'static str,
    path: PathBuf,
    lines: Vec<String>,
}

impl Service {
    /// Reads a service's settings file, in order to change it.
    ///
    /// # Errors
    /// Fails if this process is not root, or if the service is not installed.
    pub fn open(name: &'static str) -> Result<Self, String> {
        if !rustix::process::geteuid().is_root() {
            return Err("only root can set up a service; use sudo".to_owned());
        }

        let not_installed =
            |error| format!("{error}; setup needs a running systemd and the package of sched");
        systemctl(&["show-environment"]).map_err(not_installed)?;
        systemctl(&["cat", name]).map_err(not_installed)?;

        let path = Path::new(SETTINGS_DIR).join(format!("{name}.env"));
        let text = fs::read_to_string(&path)
            .map_err(|error| not_installed(format!("{}: {error}", path.display())))?;
        let lines = text.lines().map(str::to_owned).collect();
        Ok(Self { name, path, lines })
    }

    /// Returns the value of a setting. Does not undo escaping, so use it only for values without
    /// special characters.
    pub fn get(&self, variable: &str) -> Option<&str> {
        // The last line that sets the variable wins.
        let value = self
            .lines
            .iter()
            .rev()
            .find_map(|line| line.strip_prefix(variable)?.strip_prefix('='))?;
        Some(value.trim().trim_matches(['"', '\'']))
    }

    /// Sets a variable. Replaces the line that defines it, or appends a new line.
    pub fn set(&mut self, variable: &str, value: &str) {
        let prefix = format!("{variable}=");
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=@,[]".contains(c);
        let line = if value.chars().all(is_plain) {
            format!("{prefix}{value}")
        } else {
            // Quote and escape the value in the syntax of `EnvironmentFile=`: see systemd.exec(5).
            let escaped = value.replace('\\', "\\\\").replace('"', "\\\"");
            format!("{prefix}\"{escaped}\"")
        };

        match self.lines.iter_mut().rfind(|old| old.starts_with(&prefix)) {
            Some(old) => *old = line,
            None => self.lines.push(line),
        }
    }

    /// Returns the configuration with which the worker's service would start. The environment of
    /// this process has no part in it.
    fn worker_config(&self) -> Result<WorkerConfig, Box<dyn Error>> {
        let command = settings_command().no_binary_name(true);
        let flags: Vec<String> =
            command.get_arguments().filter_map(|argument| self.setting_as_flag(argument)).collect();
        let matches =
            command.mut_args(|argument| argument.env(None)).try_get_matches_from(flags)?;

        let mut settings = WorkerSettings::from_arg_matches(&matches)?;
        if let Some(file) = self.get("SCHED_CONFIG").filter(|file| !file.is_empty()) {
            settings = settings.or(read_toml(Path::new(file))?);
        }
        Ok(WorkerConfig::resolve(settings)?)
    }

    /// Returns the stored value of an argument as `--name=value`, or `None` if it is not set.
    fn setting_as_flag(&self, argument: &Arg) -> Option<String> {
        let name = argument.get_long()?;
        let variable = argument.get_env()?.to_str()?;

        match self.get(variable) {
            // If no labels are set, the systemd unit supplies the label `host`. A placeholder
            // stands for its value, because these flags are only checked, and never stored.
            None if name == "labels" => Some("--labels=host=HOST".to_owned()),
            None | Some("") => None,
            Some(value) => Some(format!("--{name}={value}")),
        }
    }

    /// Writes the settings.
    ///
    /// # Errors
    /// Fails if the file cannot be replaced. The old file is then unchanged.
    pub fn save(&self) -> Result<(), String> {
        let text = self.lines.join("\n") + "\n";
        replace_private_file(&self.path, &text, None).map_err(|error| error.to_string())
    }

    /// Enables the service at boot, and starts or restarts it with the saved settings. Task
    /// commands that are already running survive the restart.
    ///
    /// # Errors
    /// Fails if the service does not start.
    pub fn start(&self) -> Result<(), String> {
        let with_hint =
            |error| format!("{error}; `journalctl --unit {}` has the reason", self.name);
        systemctl(&["enable", self.name]).map_err(with_hint)?;
        systemctl(&["restart", self.name]).map_err(with_hint)?;
        Ok(())
    }
}

/// Reads a token or key from standard input. Unlike an argument, standard input does not show up in
/// process listings.
///
/// # Errors
/// Fails if the input is not text.
pub fn read_input() -> Result<String, String> {
    let mut text = String::new();
    io::stdin()
        .take(INPUT_BYTES_MAX)
        .read_to_string(&mut text)
        .map_err(|error| format!("standard input: {error}"))?;
    Ok(text.trim().to_owned())
}

/// Saves the command-line flags as settings of the worker's systemd service, and starts the
/// service. If `reads_token` is set, first reads a token from standard input and checks that the
/// cluster accepts it.
///
/// # Errors
/// Fails if a flag is invalid, the cluster does not reply or rejects the token, or the service does
/// not start.
pub async fn set_up_worker(flags: &ArgMatches, reads_token: bool) -> Result<(), Box<dyn Error>> {
    let mut service = Service::open("schedworker")?;

    for argument in settings_command().get_arguments() {
        let id = argument.get_id().as_str();
        let Some(variable) = argument.get_env() else { continue };
        if flags.value_source(id) == Some(ValueSource::CommandLine) {
            let value = value_to_store(flags, id)?;
            service.set(&variable.to_string_lossy(), &value);
        }
    }
    // Check the changed settings before anything is written.
    let config = service.worker_config()?;

    if reads_token {
        let token = read_input()?.parse::<Token>()?;
        check_token(&token, &config).await?;

        let file = format!("{SETTINGS_DIR}/worker.token");
        replace_private_file(Path::new(&file), &token.to_text(), None)?;
        service.set("SCHED_TOKEN_FILE", &file);
    }

    service.save()?;
    Ok(service.start()?)
}

/// Returns the value of the flag `id` as the service's settings file stores it.
fn value_to_store(flags: &ArgMatches, id: &str) -> Result<String, String> {
    let value = if let Ok(Some(path)) = flags.try_get_one::<PathBuf>(id) {
        // The service has another working directory.
        let path = std::path::absolute(path).map_err(|error| format!("{id}: {error}"))?;
        path.display().to_string()
    } else {
        let parts: Vec<_> =
            flags.get_raw(id).into_iter().flatten().map(|part| part.to_string_lossy()).collect();
        parts.join(",")
    };

    if value.contains(char::is_control) {
        return Err(format!("{id}: {value:?} has a control character"));
    }
    Ok(value)
}

/// Checks that the cluster accepts a worker's token.
async fn check_token(token: &Token, config: &WorkerConfig) -> Result<(), ClientError> {
    let client = Client::builder().endpoints(&config.join).credentials(token.clone()).build()?;
    match client.status().await {
        Ok(_) => Ok(()),
        // "Denied" counts as success: a worker's token is valid, but has no right to read the
        // status.
        Err(error) if error.refusal() == Some(v1::FailureKind::Denied) => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_settings_are_checked_together() {
        for (more, is_valid) in [
            ("SCHED_DEDICATED=true SCHED_SLOTS=", true),
            ("SCHED_DEDICATED=true SCHED_LABELS=", false),
            ("SCHED_SLOTS='8'", true),
            ("SCHED_SMTP_USER=ann", false),
            ("SCHED_CONFIG=/nonexistent", false),
        ] {
            let text = format!("SCHED_DATA_DIR=/d SCHED_JOIN=a:1,b:1 {more}");
            let service = Service {
                name: "",
                path: PathBuf::new(),
                lines: text.split(' ').map(str::to_owned).collect(),
            };
            let config = service.worker_config();
            assert_eq!(config.is_ok(), is_valid, "{more}: {config:?}");
        }
    }

    #[test]
    fn settings_change_in_place_and_special_characters_are_quoted() {
        let mut service = Service {
            name: "",
            path: PathBuf::new(),
            lines: ["#A=0", "A=1", "AB=2", "A=3"].map(str::to_owned).to_vec(),
        };
        assert_eq!((service.get("A"), service.get("B")), (Some("3"), None));
        service.set("A", "a=b,[::1]:1");
        service.set("B", r#"x "y" \z"#);
        assert_eq!(service.lines, ["#A=0", "A=1", "AB=2", "A=a=b,[::1]:1", r#"B="x \"y\" \\z""#]);
    }
}
