//! Sends a message once and interprets the response.

use std::fmt;
use std::time::Duration;

use reqwest::header::CONTENT_TYPE;
use reqwest::{Response, StatusCode};
use sched_core::run::Verdict;
use sched_core::text::{format_error_chain, is_safe_to_display, shortened_to};
use sched_proto::action::{Action, MailAction};
use sched_worker::WorkerClock;
use sched_worker::executors::{
    MailExecutor, MailOptions, Outcome, egress_client, message_id, requested_delay_ms,
};

use super::endpoint::Endpoint;
use super::formats::{self, Body};
use super::message::Message;
use super::signature::sign;
use crate::clock;
use crate::shared::SharedNodeState;

/// Timeout for sending one request and receiving its response. It exceeds the client's connect
/// timeout, so that a failure to connect is reported as such.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(11);

/// Number of bytes after which the rest of a response body is not read.
const BODY_BYTES_MAX: usize = 4096;

/// Maximum number of characters of a response body that are shown.
const BODY_CHARS_MAX: usize = 300;

/// Outcome of one attempt.
pub(crate) enum SendOutcome {
    /// The receiver accepted the message.
    Taken(Answer),
    /// Temporary failure: try again later.
    Later(Answer),
    /// Permanent failure: another attempt would fail too.
    Refused(Answer),
}

/// The receiver's response, or the reason why there was none.
#[derive(Default)]
pub(crate) struct Answer {
    /// This node's own summary of the outcome, such as the HTTP status. Unlike `body`, this summary
    /// may be shown to any user who sends notifications to this receiver.
    pub(super) status: String,
    /// The response body. It may quote our message, so it is as confidential as the runs that the
    /// message describes.
    pub(super) body: String,
    /// The delay that the receiver requested with `Retry-After`.
    pub(super) retry_after: Option<Duration>,
    /// Whether the receiver may have the message although the attempt failed.
    pub(crate) is_in_doubt: bool,
}

impl Answer {
    pub(crate) fn new(status: impl Into<String>) -> Self {
        Self { status: status.into(), ..Self::default() }
    }
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let colon = if self.body.is_empty() { "" } else { ": " };
        write!(f, "{}{colon}{}", self.status, self.body)
    }
}

/// Sends messages.
pub(super) struct Sender {
    mail: MailExecutor,
    options: MailOptions,
}

/// Checks that a node can send mails.
pub(crate) fn check_relay(options: &MailOptions) -> Result<(), String> {
    if options.relay.is_none() || options.from.is_none() {
        return Err(
            "mails need a relay: start the nodes with --smtp-relay and --smtp-from".to_owned()
        );
    }
    Ok(())
}

impl Sender {
    pub(super) fn new(shared: &SharedNodeState) -> Self {
        let options = shared.mail_options();
        let clock = WorkerClock::new(clock::time_since_boot, clock::wall_clock_now);
        Self { mail: MailExecutor::new(options.clone(), clock), options }
    }

    /// Sends messages in order, and stops at the first temporary failure. If a message is rejected,
    /// the remaining messages are still sent, but the overall outcome is a rejection.
    pub(super) async fn send_all(&self, to: &Endpoint, messages: &[Message]) -> SendOutcome {
        let mut outcome = SendOutcome::Taken(Answer::default());
        for message in messages {
            let was_refused = matches!(outcome, SendOutcome::Refused(_));
            match self.send(to, message).await {
                later @ SendOutcome::Later(_) => return later,
                SendOutcome::Taken(_) if was_refused => {}
                latest => outcome = latest,
            }
        }
        outcome
    }

    async fn send(&self, to: &Endpoint, message: &Message) -> SendOutcome {
        match formats::write(to, message) {
            Body::Json(body) => post(to, &message.id(), body.to_string()).await,
            Body::Mail { subject, text } => {
                let to = vec![to.recipient.clone()];
                let mail = MailAction { to, subject, text, ..MailAction::default() };
                self.send_mail(&message.id(), mail).await
            }
        }
    }

    async fn send_mail(&self, id: &str, mail: MailAction) -> SendOutcome {
        if let Err(error) = check_relay(&self.options) {
            // Try again later, because the next leader may have a mail relay.
            return SendOutcome::Later(Answer::new(error));
        }

        let mail = Action::Mail(mail);
        let cluster = (self.options.cluster)();
        let id = message_id(&format!("notify-{id}"), &cluster);

        let mut delivered = Vec::new();
        let delivery = self.mail.deliver(&mail, &id, &mut delivered);
        match tokio::time::timeout(self.options.timeout, delivery).await {
            Ok(Ok(_)) => SendOutcome::Taken(Answer::new("the relay accepted the mail")),
            Ok(Err(outcome)) => classify_mail_outcome(outcome),
            Err(_) => SendOutcome::Later(Answer::new("the relay did not answer in time")),
        }
    }
}

/// Posts a message with the headers that the Standard Webhooks specification defines.
async fn post(to: &Endpoint, id: &str, body: String) -> SendOutcome {
    // This HTTP client checks the IP addresses that the host name resolves to, and connects only if
    // the egress rules allow them.
    let client = match egress_client(&to.rules, &to.url).await {
        Ok(client) => client,
        Err(error) => return SendOutcome::Refused(Answer::new(error)),
    };

    let seconds = clock::wall_clock_now().as_millis() / 1000;
    let mut request = client
        .post(to.url.clone())
        .timeout(WEBHOOK_TIMEOUT)
        .header("webhook-id", id)
        .header("webhook-timestamp", seconds)
        .header(CONTENT_TYPE, "application/json");
    if !to.secrets.is_empty() {
        request = request.header("webhook-signature", sign(&to.secrets, id, seconds, &body));
    }

    match request.body(body).send().await {
        Ok(response) => classify_response(to, response).await,
        Err(error) => classify_request_error(error),
    }
}

/// Reads a receiver's response, and decides whether the message must be sent again.
async fn classify_response(to: &Endpoint, response: Response) -> SendOutcome {
    let status = response.status();
    let retry_after_ms = requested_delay_ms(status, response.headers(), clock::wall_clock_now());
    let body = to.mask(&read_body(response).await);

    let answer = Answer {
        status: format!("answered {status}"),
        body: shortened_to(body.trim(), BODY_CHARS_MAX),
        retry_after: retry_after_ms.map(Duration::from_millis),
        is_in_doubt: status.is_server_error(),
    };
    classify_http_status(status, answer)
}

/// Decides whether a request that got no response is worth another attempt.
fn classify_request_error(error: reqwest::Error) -> SendOutcome {
    // Strip the URL from the error, because webhook URLs are secret and must not be logged.
    let error = error.without_url();
    let answer = Answer::new(format_error_chain(&error));

    if error.is_builder() {
        SendOutcome::Refused(answer)
    } else {
        SendOutcome::Later(Answer { is_in_doubt: !error.is_connect(), ..answer })
    }
}

/// Returns the beginning of a response's body, as one line.
async fn read_body(mut response: Response) -> String {
    let mut body = Vec::new();
    while body.len() < BODY_BYTES_MAX
        && let Ok(Some(chunk)) = response.chunk().await
    {
        body.extend(chunk.iter().take(BODY_BYTES_MAX));
    }
    String::from_utf8_lossy(&body).replace(|c| !is_safe_to_display(c), " ")
}

/// Whether a request that failed with this status is worth another attempt.
pub(crate) fn is_temporary(status: StatusCode) -> bool {
    status.is_server_error()
        || [StatusCode::TOO_MANY_REQUESTS, StatusCode::REQUEST_TIMEOUT].contains(&status)
}

fn classify_http_status(status: StatusCode, answer: Answer) -> SendOutcome {
    if status.is_success() {
        SendOutcome::Taken(answer)
    } else if is_temporary(status) {
        SendOutcome::Later(answer)
    } else {
        SendOutcome::Refused(answer)
    }
}

/// Decides whether a mail that was not sent is worth another attempt.
fn classify_mail_outcome(outcome: Outcome) -> SendOutcome {
    let answer = |reason| match outcome.exit_code {
        Some(code) => Answer { body: reason, ..Answer::new(format!("the relay answered {code}")) },
        None => Answer::new(reason),
    };

    match outcome.verdict {
        Some(Verdict::Snooze { reason, .. }) => SendOutcome::Later(answer(reason)),
        // `exit_code` holds the relay's SMTP reply code. If it is missing, the connection failed,
        // so retry later.
        Some(Verdict::Failure { reason }) if outcome.exit_code.is_none() => {
            SendOutcome::Later(answer(reason))
        }
        Some(Verdict::Failure { reason }) => SendOutcome::Refused(answer(reason)),
        _ => SendOutcome::Refused(Answer::new("the mail was not sent")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_temporary_failures_are_retried() {
        use SendOutcome::{Later, Refused, Taken};
        for (status, again) in
            [(500, true), (503, true), (429, true), (301, false), (400, false), (404, false)]
        {
            let status = StatusCode::from_u16(status).unwrap_or_default();
            assert_eq!(
                matches!(classify_http_status(status, Answer::default()), Later(_)),
                again,
                "{status}"
            );
            assert!(
                !matches!(classify_http_status(status, Answer::default()), Taken(_)),
                "{status}"
            );
        }
        assert!(matches!(
            classify_http_status(StatusCode::NO_CONTENT, Answer::default()),
            Taken(_)
        ));

        assert!(matches!(
            classify_mail_outcome(Outcome::snooze(1, "4xx").with_code(451)),
            Later(_)
        ));
        assert!(matches!(classify_mail_outcome(Outcome::failure("no connection")), Later(_)));
        assert!(matches!(
            classify_mail_outcome(Outcome::failure("5xx").with_code(550)),
            Refused(_)
        ));
    }
}
