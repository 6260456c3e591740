//! Mail settings: the relay, the login for the relay, and the default sender.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use sched_core::text::is_mail_address;
use sched_trust::is_loopback;
use serde::Serialize;

use super::CommonSettings;
use super::checks::{ConfigError, check_member_address, invalid_setting};
use crate::executors::{MAIL_TIMEOUT_DEFAULT, MailOptions, Relay, SmtpTls, read_certificates};

/// Validated mail settings. A setting that was not given is empty.
#[derive(Clone, PartialEq, Serialize, Debug, Default)]
pub struct MailConfig {
    /// Mail server, `host:port`.
    #[serde(rename = "smtp_relay")]
    pub relay: String,
    /// TLS mode of the connection to the relay.
    #[serde(rename = "smtp_tls")]
    pub tls: SmtpTls,
    /// User name for the login.
    #[serde(rename = "smtp_user")]
    pub user: String,
    /// File with the password.
    #[serde(rename = "smtp_password_file")]
    pub password_file: PathBuf,
    /// File with additional trusted certificates.
    #[serde(rename = "smtp_ca")]
    pub ca: PathBuf,
    /// Default sender.
    #[serde(rename = "smtp_from")]
    pub from: String,
}

impl MailConfig {
    /// Checks the mail settings.
    ///
    /// # Errors
    /// Fails if a setting is invalid. The error names the first such setting, and says what would
    /// be accepted.
    pub fn resolve(settings: &CommonSettings) -> Result<Self, ConfigError> {
        let mail = Self {
            relay: settings.smtp_relay.clone().unwrap_or_default(),
            tls: settings.smtp_tls.unwrap_or_default(),
            user: settings.smtp_user.clone().unwrap_or_default(),
            password_file: settings.smtp_password_file.clone().unwrap_or_default(),
            ca: settings.smtp_ca.clone().unwrap_or_default(),
            from: settings.smtp_from.clone().unwrap_or_default(),
        };

        if mail.relay.is_empty() {
            mail.check_unset_without_relay()?;
        } else {
            check_member_address("smtp_relay", mail.relay.clone())?;
            mail.check_login()?;
            mail.check_ca()?;
        }

        if !mail.from.is_empty() && !is_mail_address(&mail.from) {
            let message = "expected a plain address, for example sched@example.org";
            return Err(invalid_setting("smtp_from", &mail.from, message));
        }
        Ok(mail)
    }

    /// Returns the SMTP relay, or `None` if no relay is configured.
    pub fn to_relay(&self) -> Option<Relay> {
        if self.relay.is_empty() {
            return None;
        }

        let (host, port) = split_host_port(&self.relay);
        let has_ca = !self.ca.as_os_str().is_empty();
        let has_login = !self.user.is_empty();
        Some(Relay {
            host: host.to_owned(),
            port,
            tls: self.tls,
            ca: has_ca.then(|| self.ca.clone()),
            login: has_login.then(|| (self.user.clone(), self.password_file.clone())),
        })
    }

    /// Returns the options for the mail executor. The `cluster` callback returns the name of the
    /// cluster.
    pub fn options(&self, cluster: impl Fn() -> String + Send + Sync + 'static) -> MailOptions {
        MailOptions {
            relay: self.to_relay(),
            from: Some(self.from.clone()).filter(|from| !from.is_empty()),
            timeout: MAIL_TIMEOUT_DEFAULT,
            cluster: Arc::new(cluster),
        }
    }

    /// Checks a configuration that has no relay. It must not set `smtp_user`, `smtp_password_file`
    /// or `smtp_ca`, because these settings need a relay. Without this check, the mistake would
    /// show only when the first mail fails.
    fn check_unset_without_relay(&self) -> Result<(), ConfigError> {
        let message =
            "means something only together with smtp_relay, for example mail.example.org:587";

        if !self.user.is_empty() {
            return Err(invalid_setting("smtp_user", &self.user, message));
        }
        if !self.password_file.as_os_str().is_empty() {
            let file = self.password_file.display();
            return Err(invalid_setting("smtp_password_file", &file, message));
        }
        if !self.ca.as_os_str().is_empty() {
            return Err(invalid_setting("smtp_ca", &self.ca.display(), message));
        }
        Ok(())
    }

    /// Checks that `smtp_ca`, if it is set, is used with TLS and holds certificates.
    fn check_ca(&self) -> Result<(), ConfigError> {
        let file = &self.ca;
        if file.as_os_str().is_empty() {
            return Ok(());
        }
        if self.tls == SmtpTls::None {
            let message = "means something only with smtp_tls, starttls or tls";
            return Err(invalid_setting("smtp_ca", &file.display(), message));
        }

        check_readable("smtp_ca", file)?;
        read_certificates(file)
            .map_err(|error| invalid_setting("smtp_ca", &file.display(), error))?;
        Ok(())
    }

    /// Checks that user and password file are set together, and that the password does not leave
    /// this machine unencrypted.
    fn check_login(&self) -> Result<(), ConfigError> {
        let file = &self.password_file;
        let has_user = !self.user.is_empty();
        let has_password = !file.as_os_str().is_empty();
        if !has_user && !has_password {
            return Ok(());
        }

        if !has_password {
            let message =
                "needs smtp_password_file, a file that holds the password and nothing else";
            return Err(invalid_setting("smtp_user", &self.user, message));
        }
        if !has_user {
            let message = "needs smtp_user, the name that the password belongs to";
            return Err(invalid_setting("smtp_password_file", &file.display(), message));
        }

        if self.tls == SmtpTls::None && !is_loopback(&self.relay) {
            let message = "would send the password of smtp_user in the clear; expected starttls \
                           or tls for a relay on another machine";
            return Err(invalid_setting("smtp_tls", &"none", message));
        }

        check_readable("smtp_password_file", file)
    }
}

fn check_readable(setting: &'static str, file: &Path) -> Result<(), ConfigError> {
    match std::fs::File::open(file).and_then(|file| file.metadata()) {
        Ok(meta) if meta.is_file() => Ok(()),
        Ok(_) => Err(invalid_setting(setting, &file.display(), "is no file")),
        Err(error) => {
            let message = format!("{error}; expected a file that this process can read");
            Err(invalid_setting(setting, &file.display(), message))
        }
    }
}

/// Splits a validated address into host and port. Removes the brackets around an IPv6 host.
fn split_host_port(relay: &str) -> (&str, u16) {
    let (host, port) = relay.rsplit_once(':').unwrap_or((relay, ""));
    (host.trim_matches(['[', ']']), port.parse().unwrap_or(0))
}
