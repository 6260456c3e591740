//! The action `mail`: sends one message through the worker's configured SMTP relay.
//!
//! The relay's reply decides the outcome. If the relay accepts the mail, the run succeeds. A 5xx
//! reply is a failure. A 4xx reply postpones the run without using up a try. If no reply arrives,
//! the mail may or may not have been sent. The next try then uses the same `Message-ID`, so that
//! recipients can recognize a duplicate.
//!
//! The relay accepts or rejects each recipient separately, and the accepted recipients always get
//! the mail. If a recipient is rejected, the run fails or is postponed, and its reason names that
//! recipient. The run's result lists who already has the mail, and the next attempt skips those
//! recipients.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use lettre::Address;
use lettre::address::Envelope;
use lettre::message::header::{ContentType, HeaderName, HeaderValue};
use lettre::message::{Mailbox, Message};
use lettre::transport::smtp;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{AsyncSmtpConnection, Certificate, TlsParameters};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt};
use lettre::transport::smtp::extension::ClientId;
use lettre::transport::smtp::response::Response;
use sched_core::ids::RunId;
use sched_core::limits::RESULT_BYTES_MAX;
use sched_core::run::Verdict;
use sched_core::text::format_error_chain;
use sched_proto::action::{Action, MailAction};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;

use super::{Outcome, format_timeout};
use crate::WorkerClock;
use crate::output::OutputWriter;
use crate::stop::StopSignal;
use crate::wire::Assignment;

/// Default timeout of the whole exchange with the relay. Relays that scan messages can be slow to
/// reply.
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);

/// Delay after a temporary rejection. A relay that uses greylisting expects another try after some
/// minutes.
const SNOOZE_MS: u64 = 5 * 60 * 1000;

/// Timeout for the relay's reply to `QUIT`. That reply does not affect the attempt's outcome.
const QUIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Reply code with which a relay closes the connection. It does not mean that the current recipient
/// was rejected.
const SMTP_CLOSING_CODE: u16 = 421;

/// Maximum number of bytes to read from the password file.
const PASSWORD_BYTES_MAX: u64 = 4096;

/// Maximum number of bytes to read from the certificate file.
const CA_BYTES_MAX: u64 = 1024 * 1024;

/// How the connection to a relay is protected.
#[derive(clap::ValueEnum, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
#[serde(rename_all = "lowercase")]
#[clap(rename_all = "lowercase")]
pub enum SmtpTls {
    /// No encryption, for a relay on the same machine.
    None,
    /// STARTTLS. No mail is sent unless the upgrade succeeds.
    #[default]
    StartTls,
    /// TLS from the first byte.
    Tls,
}

/// Connection settings for the SMTP relay.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Relay {
    /// Host name or IP address of the relay. The relay's TLS certificate must be valid for this
    /// host.
    pub host: String,
    /// Usually 587 with STARTTLS, 465 with TLS, 25 without either.
    pub port: u16,
    /// How the connection is protected.
    pub tls: SmtpTls,
    /// PEM file with certificates to trust in addition to the system's certificates. The file is
    /// read again for each mail.
    pub ca: Option<PathBuf>,
    /// User name and password file for the login. The file is read again for each mail, so that the
    /// password can be changed.
    pub login: Option<(String, PathBuf)>,
}

/// Settings for sending mail.
#[derive(Clone)]
pub struct MailOptions {
    /// The SMTP relay. If this is `None`, every mail fails.
    pub relay: Option<Relay>,
    /// Default sender address, used if a task does not set a sender.
    pub from: Option<String>,
    /// Timeout of the whole exchange with the relay.
    pub timeout: Duration,
    /// Returns the cluster's id. It is part of each `Message-ID`, because run numbers are unique
    /// only within a cluster.
    pub cluster: Arc<dyn Fn() -> String + Send + Sync>,
}

impl Default for MailOptions {
    fn default() -> Self {
        Self { relay: None, from: None, timeout: TIMEOUT_DEFAULT, cluster: Arc::new(String::new) }
    }
}

/// Sends mails.
pub struct MailExecutor {
    options: MailOptions,
    clock: WorkerClock,
}

impl MailExecutor {
    /// Returns an executor that opens a connection for each mail.
    pub fn new(options: MailOptions, clock: WorkerClock) -> Self {
        Self { options, clock }
    }

    /// Sends the task's mail. Unless that succeeds, the outcome's result lists the recipients that
    /// already have the mail.
    pub(super) async fn run(
        &self,
        assignment: &Assignment,
        stop: &mut StopSignal,
        output: &mut OutputWriter,
    ) -> Outcome {
        let limit = self.options.timeout;
        let mut delivered = DeliveredRecipients::decode(&assignment.last_result);

        let sending = tokio::time::timeout(limit, self.send(assignment, &mut delivered, output));
        let mut outcome = tokio::select! {
            result = sending => match result {
                Ok(outcome) => outcome,
                Err(_) => Outcome::failure(format!(
                    "the relay did not answer within {}; the mail may be on its way all the same",
                    format_timeout(limit)
                )),
            },
            () = stop.requested() => Outcome::stopped(),
        };

        if outcome.verdict != Some(Verdict::Success) {
            outcome.result = DeliveredRecipients { delivered }.encode();
        }
        outcome
    }

    /// Delivers a run's mail. On success, writes the relay's reply to the run's output.
    async fn send(
        &self,
        assignment: &Assignment,
        delivered: &mut Vec<String>,
        output: &mut OutputWriter,
    ) -> Outcome {
        let id = self.message_id_for_run(assignment.run);
        match self.deliver(&assignment.action, &id, delivered).await {
            Ok((code, reply)) => {
                output.write(format!("{id} {reply}\n").as_bytes()).await;
                Outcome::success().with_code(code)
            }
            Err(outcome) => outcome,
        }
    }

    fn message_id_for_run(&self, run: RunId) -> String {
        let name = format!("run-{}-{}", run.task, run.number);
        let cluster = (self.options.cluster)();
        message_id(&name, &cluster)
    }

    /// Sends a mail through the relay, with `id` as its `Message-ID`. Skips the recipients that are
    /// already in `delivered`, and adds each newly accepted recipient to that list. Returns the
    /// relay's reply code and a human-readable text. If all recipients have the mail already, the
    /// relay is not contacted, and there is no code.
    ///
    /// # Errors
    /// Fails if any recipient did not get the mail. The error is the attempt's outcome.
    pub async fn deliver(
        &self,
        mail: &Action,
        id: &str,
        delivered: &mut Vec<String>,
    ) -> Result<(Option<i32>, String), Outcome> {
        let Some(relay) = &self.options.relay else {
            return Err(Outcome::failure(
                "no mail relay is set up on this worker's node; --smtp-relay HOST:PORT names one",
            ));
        };

        let message = self.build_message(mail, id).map_err(Outcome::failure)?;
        let is_delivered =
            |to: &Address| delivered.iter().any(|address| address == AsRef::<str>::as_ref(to));
        if message.envelope().to().iter().all(is_delivered) {
            return Ok((None, "was taken for every recipient before".to_owned()));
        }

        let mut connection = connect(relay, self.options.timeout).await?;
        let result =
            send_message(&mut connection, message.envelope(), &message.formatted(), delivered)
                .await;
        // Despite its name, `abort` ends the session in the normal way, with `QUIT`.
        let _ = tokio::time::timeout(QUIT_TIMEOUT, connection.abort()).await;

        let RelayReplies { response, refused } =
            result.map_err(|error| smtp_error_outcome(relay, &error))?;
        match response {
            Some(response) if refused.is_empty() => {
                let lines: Vec<_> = response.message().collect();
                let code = u16::from(response.code());
                let text = format!("taken by {}: {code} {}", relay.host, lines.join(" "));
                Ok((Some(code.into()), text))
            }
            _ => {
                let others_have_it = !delivered.is_empty();
                Err(refused_recipients_outcome(relay, &refused, others_have_it))
            }
        }
    }

    /// Builds the message that a mail action describes, with `id` as its `Message-ID`.
    fn build_message(&self, mail: &Action, id: &str) -> Result<Message, String> {
        let Action::Mail(MailAction { from, to, cc, subject, text }) = mail else {
            return Err(format!("not a mail: {}", mail.name()));
        };
        let from = from.as_ref().or(self.options.from.as_ref()).ok_or(
            "the task names no sender, nor does this worker's node; --smtp-from ADDRESS names \
             one for all its mails",
        )?;

        let since_epoch_ms = u64::try_from(self.clock.wall_clock_time().as_millis()).unwrap_or(0);
        // This header suppresses automatic replies, such as out-of-office notices.
        let auto_submitted = HeaderValue::new(
            HeaderName::new_from_ascii_str("Auto-Submitted"),
            "auto-generated".to_owned(),
        );

        let mut message = Message::builder()
            .message_id(Some(id.to_owned()))
            .date(SystemTime::UNIX_EPOCH + Duration::from_millis(since_epoch_ms))
            .from(mailbox(from)?)
            .subject(subject.as_str())
            .raw_header(auto_submitted)
            .header(ContentType::TEXT_PLAIN);
        for address in to {
            message = message.to(mailbox(address)?);
        }
        for address in cc {
            message = message.cc(mailbox(address)?);
        }

        // Normalize the line ends. Some relays treat a dot between two bare carriage returns as the
        // end of the mail, and would execute the remaining text as SMTP commands.
        let body = text.replace("\r\n", "\n").replace('\r', "\n");
        message
            .body(body)
            .map_err(|error| format!("no mail can be made of it: {}", format_error_chain(&error)))
    }
}

/// The result that an attempt stores if the mail did not reach all recipients. It tells the next
/// attempt whom to skip.
#[derive(Serialize, Deserialize, Default)]
struct DeliveredRecipients {
    /// Recipients for whom the relay has already accepted the mail.
    delivered: Vec<String>,
}

impl DeliveredRecipients {
    /// Returns the recipients in the previous attempt's result. An empty or unreadable result lists
    /// nobody.
    fn decode(result: &[u8]) -> Vec<String> {
        serde_json::from_slice(result).unwrap_or_else(|_| Self::default()).delivered
    }

    /// Encodes the list as a run's result. About a hundred long addresses fit within the size
    /// limit. Further addresses are dropped, so a retry sends the mail to those recipients again.
    fn encode(mut self) -> Vec<u8> {
        while !self.delivered.is_empty() {
            if let Ok(result) = serde_json::to_vec(&self)
                && result.len() <= RESULT_BYTES_MAX
            {
                return result;
            }
            self.delivered.pop();
        }
        Vec::new()
    }
}

/// Returns a `Message-ID` for the mail identified by `name`. The id stays the same when sending is
/// retried, but differs between clusters.
pub fn message_id(name: &str, cluster: &str) -> String {
    let cluster = if cluster.is_empty() { "cluster" } else { cluster };
    format!("<{name}@{cluster}.sched.invalid>")
}

fn mailbox(address: &str) -> Result<Mailbox, String> {
    let address =
        address.parse().map_err(|error| format!("{address:?} is not a mail address: {error}"))?;
    Ok(Mailbox::new(None, address))
}

/// Connects to the relay with the configured TLS mode, and logs in.
async fn connect(relay: &Relay, timeout: Duration) -> Result<AsyncSmtpConnection, Outcome> {
    let tls = match relay.tls {
        SmtpTls::None => None,
        SmtpTls::StartTls | SmtpTls::Tls => Some(tls_parameters(relay).map_err(Outcome::failure)?),
    };

    let credentials = match &relay.login {
        Some((user, file)) => {
            let password = read_password(file).await.map_err(|error| {
                Outcome::failure(format!("smtp_password_file {}: {error}", file.display()))
            })?;
            Some(Credentials::new(user.clone(), password))
        }
        None => None,
    };

    let connection = open_connection(relay, timeout, tls, credentials).await;
    connection.map_err(|error| smtp_error_outcome(relay, &error))
}

/// Returns the TLS settings for the relay. Reads the relay's certificate file, if it has one.
fn tls_parameters(relay: &Relay) -> Result<TlsParameters, String> {
    let mut builder = TlsParameters::builder(relay.host.clone());
    if let Some(file) = &relay.ca {
        let ca = read_certificates(file)
            .map_err(|error| format!("smtp_ca {}: {error}", file.display()))?;
        builder = builder.add_root_certificate(ca);
    }

    builder.build().map_err(|error| {
        let cause = format_error_chain(&error);
        format!("TLS with the relay {} cannot be set up: {cause}", relay.host)
    })
}

/// Opens an SMTP session: connects, greets the relay, sets up TLS, and logs in.
async fn open_connection(
    relay: &Relay,
    timeout: Duration,
    tls: Option<TlsParameters>,
    credentials: Option<Credentials>,
) -> Result<AsyncSmtpConnection, smtp::Error> {
    let (initial_tls, starttls) = match relay.tls {
        SmtpTls::Tls => (tls, None),
        SmtpTls::StartTls | SmtpTls::None => (None, tls),
    };
    let address = (relay.host.as_str(), relay.port);
    // Use this machine's host name in the SMTP greeting, because strict relays reject a client that
    // calls itself `localhost` or `[127.0.0.1]`.
    let name = ClientId::Domain(crate::standalone::hostname());

    let mut connection =
        AsyncSmtpConnection::connect_tokio1(address, Some(timeout), &name, initial_tls, None)
            .await?;
    if let Some(tls) = starttls {
        connection.starttls(tls, &name).await?;
    }
    if let Some(credentials) = &credentials {
        connection.auth(DEFAULT_MECHANISMS, credentials).await?;
    }
    Ok(connection)
}

/// Reads certificates from a PEM file.
///
/// # Errors
/// Fails if the file cannot be read, or contains no certificate.
pub(crate) fn read_certificates(file: &Path) -> Result<Certificate, String> {
    let mut pem = Vec::new();
    let file = std::fs::File::open(file).map_err(|error| error.to_string())?;
    file.take(CA_BYTES_MAX).read_to_end(&mut pem).map_err(|error| error.to_string())?;

    let marker = b"-----BEGIN CERTIFICATE-----";
    if !pem.windows(marker.len()).any(|bytes| bytes == marker) {
        let marker = String::from_utf8_lossy(marker);
        return Err(format!("holds no certificate; expected PEM, which begins with {marker}"));
    }

    Certificate::from_pem(&pem)
        .map_err(|error| format!("holds what is no certificate: {}", format_error_chain(&error)))
}

/// Reads a password from a file, and strips trailing line breaks.
async fn read_password(file: &Path) -> std::io::Result<String> {
    let mut text = String::new();
    let file = tokio::fs::File::open(file).await?;
    file.take(PASSWORD_BYTES_MAX).read_to_string(&mut text).await?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

/// How the relay has replied to a mail and to its recipients.
struct RelayReplies {
    /// The reply to the message. It is `None` if the relay accepted no recipient.
    response: Option<Response>,
    /// The rejected recipients, each with the relay's error.
    refused: Vec<(Address, smtp::Error)>,
}

/// Sends a mail to the recipients that are not in `delivered`, and adds the accepted recipients to
/// that list.
async fn send_message(
    connection: &mut AsyncSmtpConnection,
    envelope: &Envelope,
    message: &[u8],
    delivered: &mut Vec<String>,
) -> Result<RelayReplies, smtp::Error> {
    connection.command(Mail::new(envelope.from().cloned(), Vec::new())).await?;

    let mut accepted = Vec::new();
    let mut refused = Vec::new();
    for to in envelope.to() {
        let address = to.to_string();
        if delivered.contains(&address) {
            continue;
        }
        match connection.command(Rcpt::new(to.clone(), Vec::new())).await {
            Ok(_) => accepted.push(address),
            Err(error) if is_recipient_rejection(&error) => refused.push((to.clone(), error)),
            Err(error) => return Err(error),
        }
    }
    if accepted.is_empty() {
        return Ok(RelayReplies { response: None, refused });
    }

    connection.command(Data).await?;
    let response = connection.message(message).await?;
    delivered.append(&mut accepted);
    Ok(RelayReplies { response: Some(response), refused })
}

/// Whether an error in reply to `RCPT` concerns only that recipient, so that the exchange can
/// continue.
fn is_recipient_rejection(error: &smtp::Error) -> bool {
    error.status().is_some_and(|code| u16::from(code) != SMTP_CLOSING_CODE)
}

/// Returns the outcome for a mail if the relay rejected some or all of its recipients.
fn refused_recipients_outcome(
    relay: &Relay,
    refused: &[(Address, smtp::Error)],
    others_have_it: bool,
) -> Outcome {
    let recipients: Vec<_> =
        refused.iter().map(|(to, error)| format!("{to} ({})", format_error_chain(error))).collect();
    let others = if others_have_it { "; the others have it" } else { "" };
    let details = format!(" for {}{others}", recipients.join(", "));

    let errors: Vec<_> = refused.iter().map(|(_, error)| error).collect();
    undelivered_outcome(relay, &details, &errors)
}

/// Returns the outcome for an SMTP error that affects the whole mail. A missing reply from the
/// relay counts as such an error.
fn smtp_error_outcome(relay: &Relay, error: &smtp::Error) -> Outcome {
    let mut details = format!(": {}", format_error_chain(error));

    // Add a hint, because `openssl req -x509` by default marks a self-signed certificate as a CA
    // certificate, which is not valid for a server.
    if details.contains("CaUsedAsEndEntity") {
        details += "; its certificate is that of an authority: create it with `openssl req -x509 \
                 -addext basicConstraints=CA:FALSE …`";
    }

    undelivered_outcome(relay, &details, &[error])
}

/// Returns a snooze, which postpones the run without using up a try, if any of the errors is
/// temporary. Otherwise returns a failure. The reason ends with `details`.
fn undelivered_outcome(relay: &Relay, details: &str, errors: &[&smtp::Error]) -> Outcome {
    let reason = format!("the relay {}:{} did not take it{details}", relay.host, relay.port);
    let outcome = if errors.iter().any(|error| error.is_transient()) {
        Outcome::snooze(SNOOZE_MS, reason)
    } else {
        Outcome::failure(reason)
    };

    let highest_code = errors.iter().filter_map(|error| error.status()).map(u16::from).max();
    outcome.with_code(highest_code.map(i32::from))
}

#[cfg(test)]
#[path = "../tests/mail.rs"]
mod tests;
