//! Sends a notification once and interprets the response. The rules of the task's namespace say whom it may reach.

use super::notice::Notice;
use super::signature::sign;
use crate::clock;
use crate::rules::check_recipient;
use crate::shared::SharedNodeState;
use bytes::Bytes;
use reqwest::StatusCode;
use reqwest::header::CONTENT_TYPE;
use sched_core::access::NamespaceRules;
use sched_core::run::Verdict;
use sched_core::task::NotifyTarget;
use sched_core::text::format_error_chain;
use sched_proto::action::{Action, MailAction};
use sched_worker::WorkerClock;
use sched_worker::executors::{MailExecutor, MailOptions, Outcome, egress_client, message_id};
use std::fmt::Write as _;
use std::time::Duration;

/// Timeout for one request.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(10);

/// Outcome of one attempt.
pub(super) enum SendOutcome {
    /// The receiver accepted it.
    Taken,
    /// Temporary failure: try again later.
    Later(String),
    /// Permanent failure: another attempt would fail too.
    Refused(String),
}

/// Sends notifications.
pub(super) struct Sender {
    mail: MailExecutor,
    options: MailOptions,
    /// Address of the dashboard, for links. Empty if it is not known.
    web_url: String,
}

impl Sender {
    pub(super) fn new(shared: &SharedNodeState) -> Self {
        let options = shared.mail_options();
        Self {
            mail: MailExecutor::new(
                options.clone(),
                WorkerClock::new(clock::time_since_boot, clock::wall_clock_now),
            ),
            options,
            web_url: shared.config.web_url.clone(),
        }
    }

    /// Sends a notification once, unless the rules forbid it. `secrets` sign a webhook; its error says why one cannot be used.
    pub(super) async fn send(
        &self,
        notice: &Notice,
        rules: &NamespaceRules,
        secrets: Result<Vec<Bytes>, String>,
    ) -> SendOutcome {
        let secrets = match secrets {
            Ok(secrets) => secrets,
            Err(problem) => return SendOutcome::Refused(problem),
        };
        if let Err(refusal) = check_recipient(rules, &notice.to) {
            return SendOutcome::Refused(refusal.to_string());
        }
        match &notice.to {
            NotifyTarget::Webhook { url } => {
                post_webhook(url, (notice.key.as_str(), &self.body(notice)), rules, &secrets).await
            }
            NotifyTarget::Mail { to } => self.send_mail(to, notice).await,
        }
    }

    /// Returns what a notification tells, with a link to the page of the run or task, or of the cluster for an alarm.
    fn body(&self, notice: &Notice) -> serde_json::Value {
        let mut body = notice.body.clone();
        if !self.web_url.is_empty() {
            let page = match (&body["run"], &body["task"]) {
                (serde_json::Value::String(run), _) => format!("runs/{run}"),
                (_, serde_json::Value::Number(task)) => format!("tasks/{task}"),
                _ => "cluster".to_owned(),
            };
            body["url"] = format!("{}/ui/{page}", self.web_url).into();
        }
        body
    }

    async fn send_mail(&self, to: &str, notice: &Notice) -> SendOutcome {
        if self.options.relay.is_none() || self.options.from.is_none() {
            return SendOutcome::Refused("the leader needs both --smtp-relay and --smtp-from".to_owned());
        }
        let mail = Action::Mail(MailAction {
            to: vec![to.to_owned()],
            subject: notice.subject.clone(),
            text: format_mail_text(&self.body(notice)),
            ..MailAction::default()
        });
        let name = format!("notify-{}", notice.key.replace(':', "-"));
        let id = message_id(&name, &(self.options.cluster)());
        match tokio::time::timeout(self.options.timeout, self.mail.deliver(&mail, &id, &mut Vec::new())).await {
            Ok(Ok(_)) => SendOutcome::Taken,
            Ok(Err(outcome)) => classify_mail_outcome(outcome),
            Err(_) => SendOutcome::Later("the relay did not answer in time".to_owned()),
        }
    }
}

/// Posts a notification with the headers of Standard Webhooks.
async fn post_webhook(
    url: &str,
    (id, body): (&str, &serde_json::Value),
    rules: &NamespaceRules,
    secrets: &[Bytes],
) -> SendOutcome {
    // It dials only addresses that the rules allow, whatever the name resolves to.
    let client = match egress_client(&rules.egress_rule()) {
        Ok(client) => client,
        Err(problem) => return SendOutcome::Refused(problem),
    };
    let (body, seconds) = (body.to_string(), clock::wall_clock_now().as_millis() / 1000);
    let mut request = client
        .post(url)
        .timeout(WEBHOOK_TIMEOUT)
        .header("webhook-id", id)
        .header("webhook-timestamp", seconds)
        .header(CONTENT_TYPE, "application/json");
    if !secrets.is_empty() {
        request = request.header("webhook-signature", sign(secrets, id, seconds, &body));
    }
    match request.body(body).send().await {
        Ok(answer) => classify_http_status(answer.status()),
        // Addresses of webhooks are secrets: none goes to the log.
        Err(e) if e.is_builder() => SendOutcome::Refused(format_error_chain(&e.without_url())),
        Err(e) => SendOutcome::Later(format_error_chain(&e.without_url())),
    }
}

fn classify_http_status(status: StatusCode) -> SendOutcome {
    let problem = format!("answered {status}");
    if status.is_success() {
        SendOutcome::Taken
    } else if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
        SendOutcome::Later(problem)
    } else {
        SendOutcome::Refused(problem)
    }
}

fn classify_mail_outcome(outcome: Outcome) -> SendOutcome {
    match outcome.verdict {
        Some(Verdict::Snooze { reason, .. }) => SendOutcome::Later(reason),
        // Without a reply code from the relay, the connection failed.
        Some(Verdict::Failure { reason }) if outcome.exit_code.is_none() => SendOutcome::Later(reason),
        Some(Verdict::Failure { reason }) => SendOutcome::Refused(reason),
        _ => SendOutcome::Refused("the mail was not sent".to_owned()),
    }
}

/// Formats the JSON fields as text, one per line.
fn format_mail_text(body: &serde_json::Value) -> String {
    let mut text = String::new();
    for (key, value) in body.as_object().into_iter().flatten() {
        // Writing into a String cannot fail.
        let _ = match value.as_str() {
            Some(value) => writeln!(text, "{key}: {value}"),
            None => writeln!(text, "{key}: {value}"),
        };
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_temporary_failures_are_retried() {
        use SendOutcome::{Later, Refused, Taken};
        for (status, again) in [
            (500, true),
            (503, true),
            (429, true),
            (301, false),
            (400, false),
            (404, false),
        ] {
            let status = StatusCode::from_u16(status).unwrap_or_default();
            assert_eq!(matches!(classify_http_status(status), Later(_)), again, "{status}");
            assert!(!matches!(classify_http_status(status), Taken), "{status}");
        }
        assert!(matches!(classify_http_status(StatusCode::NO_CONTENT), Taken));
        assert!(matches!(
            classify_mail_outcome(Outcome::snooze(1, "4xx").with_code(451)),
            Later(_)
        ));
        assert!(matches!(
            classify_mail_outcome(Outcome::failure("no connection")),
            Later(_)
        ));
        assert!(matches!(
            classify_mail_outcome(Outcome::failure("5xx").with_code(550)),
            Refused(_)
        ));
    }
}
