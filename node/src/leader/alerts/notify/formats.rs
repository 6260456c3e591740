//! Builds the message body for each [`Format`]. The size limits come from the services'
//! documentation: Slack's Block Kit, Discord's Execute Webhook, Teams' incoming webhooks, and
//! PagerDuty's Events API v2.

use std::convert::identity;

use sched_core::alerts::channel::Format;
use sched_core::alerts::notice::Event;
use sched_core::text::shortened_to;
use serde_json::{Value, json};

use super::endpoint::Endpoint;
use super::message::{Item, Message, Text, defuse, hash_to_id};

/// How long Alertmanager keeps an alert active unless we send it again. The lifetime is short,
/// because we cannot reduce it afterwards: Alertmanager accepts an earlier end time only if that
/// time has already passed.
const ALERT_LIFETIME_MS: i64 = 5 * 60_000;

/// The end time of a closed alert is set this far in the past, in case Alertmanager's clock is
/// behind.
const ALERT_END_MARGIN_MS: i64 = 10_000;

const SLACK_SECTION_CHARS_MAX: usize = 3000;
const DISCORD_CONTENT_CHARS_MAX: usize = 2000;
const TEAMS_BODY_BYTES_MAX: usize = 28_000;

/// ntfy turns a message of 4,096 bytes or more into an attachment. Applying this limit to the whole
/// request body also satisfies ntfy's size limit for JSON.
const NTFY_BODY_BYTES_MAX: usize = 4095;

const PAGERDUTY_SUMMARY_BYTES_MAX: usize = 1024;
const MAIL_SUBJECT_CHARS_MAX: usize = 150;

const NTFY_DEFAULT_PRIORITY: u8 = 3;
const NTFY_HIGH_PRIORITY: u8 = 4;

/// A formatted message, ready to send.
pub(super) enum Body {
    Json(Value),
    Mail { subject: String, text: String },
}

/// Returns the maximum number of notifications per message in this format.
pub(super) fn items_max(format: Format) -> usize {
    match format {
        Format::PagerDuty => 1,
        // Use a lower limit for these formats, because they include all details of each
        // notification, and web servers usually accept a body of at most 1 MiB.
        Format::Webhook | Format::Alertmanager => 200,
        _ => 2000,
    }
}

/// Formats a message for the endpoint `to`.
pub(super) fn write(to: &Endpoint, message: &Message) -> Body {
    let json = match to.format {
        Format::Webhook => webhook(message),
        Format::Slack => slack(message),
        Format::Discord => discord(message),
        Format::Teams => teams(message),
        Format::Ntfy => ntfy(message, &to.recipient),
        Format::PagerDuty => {
            message.items.iter().find_map(|item| pagerduty(message, item, &to.recipient)).into()
        }
        Format::Alertmanager => {
            message.items.iter().filter_map(|item| alertmanager(message, item)).collect()
        }
        Format::Ping => json!({ "text": "the scheduler works" }),
        Format::Mail => return message.fit(mail, |_| true),
    };
    Body::Json(json)
}

/// Returns headline, details and link as paragraphs of plain text.
fn plain(text: &Text) -> String {
    let parts = [&text.headline, &text.details, &text.url].map(String::as_str);
    let paragraphs: Vec<_> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    paragraphs.join("\n\n")
}

/// Returns headline and details in Markdown.
fn markdown(text: &Text) -> String {
    match text.details.as_str() {
        "" => text.headline.clone(),
        details => format!("{}\n```\n{details}\n```", text.headline),
    }
}

fn with_link(text: String, url: &str) -> String {
    if url.is_empty() { text } else { format!("{text}\n<{url}>") }
}

/// Formats the message as Markdown for a chat service.
fn chat_text(message: &Message, chars_max: usize, escape: fn(String) -> String) -> String {
    let write = |text: &Text| {
        let escaped = escape(markdown(text));
        with_link(escaped, &text.url)
    };
    message.fit(write, |text| text.encode_utf16().count() <= chars_max)
}

/// Builds the body for a plain webhook: either the end of one run, or a list of problems.
fn webhook(message: &Message) -> Value {
    let mut body = match &message.items[..] {
        [item] if matches!(item.notice.event, Event::End { .. }) => webhook_fields(item),
        items => {
            let problems: Value = items.iter().map(webhook_fields).collect();
            json!({"event": "problems", "problems": problems})
        }
    };

    // Add a `text` field in case the webhook belongs to a chat service. Use Discord's length limit,
    // because it is the lowest.
    body["text"] = chat_text(message, DISCORD_CONTENT_CHARS_MAX, identity).into();
    body
}

/// Returns the JSON object that describes one notification in a webhook.
fn webhook_fields(item: &Item) -> Value {
    let notice = &item.notice;
    let report = &item.notice.report;

    let mut fields = match &notice.event {
        Event::Problem { id, since, stage } => json!({
            "event": stage.as_str(),
            "problem": id.to_string(),
            "kind": id.kind.as_str(),
            "since": since.to_string(),
            "text": report.sentence(),
            "advice": report.advice(),
        }),
        Event::End { state, reason, exit_code, attempts, scheduled_at } => json!({
            "event": "end",
            "state": state.as_str(),
            "reason": reason.to_string(),
            "exit_code": exit_code,
            "attempts": attempts,
            "scheduled_at": scheduled_at.to_string(),
            "ended_at": notice.at.to_string(),
        }),
    };

    fields["id"] = item.id().into();
    fields["namespace"] = json!(notice.namespace);
    fields["name"] = json!(report.subject());
    fields["task"] = report.task.map(|task| task.0).into();
    fields["run"] = report.run.map(|run| run.to_string()).into();
    fields["output"] = json!(report.last_lines());
    fields["url"] = json!(item.url);
    fields
}

/// Builds the body for Slack and Mattermost. The message appears twice, because Slack displays
/// `blocks` and Mattermost displays `text`. `verbatim` stops Slack from turning host names into
/// links.
fn slack(message: &Message) -> Value {
    let escape =
        |text: String| text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let text = chat_text(message, SLACK_SECTION_CHARS_MAX, escape);

    let section =
        json!({"type": "section", "text": {"type": "mrkdwn", "text": text, "verbatim": true}});
    json!({"text": text, "blocks": [section], "unfurl_links": false})
}

fn discord(message: &Message) -> Value {
    json!({
        "content": chat_text(message, DISCORD_CONTENT_CHARS_MAX, identity),
        "allowed_mentions": {"parse": []},
    })
}

fn teams(message: &Message) -> Value {
    message.fit(teams_card, |body| body.to_string().len() <= TEAMS_BODY_BYTES_MAX)
}

/// Returns a Teams message with one card, which has a button if the text has a link.
fn teams_card(text: &Text) -> Value {
    let mut body = vec![teams_block(&text.headline, "Default")];
    for line in text.details.lines().filter(|line| !line.is_empty()) {
        body.push(teams_block(line, "Monospace"));
    }

    let mut actions = Vec::new();
    if !text.url.is_empty() {
        let button =
            json!({"type": "Action.OpenUrl", "title": "Open the dashboard", "url": text.url});
        actions.push(button);
    }

    let card = json!({"type": "AdaptiveCard", "version": "1.2", "body": body, "actions": actions});
    json!({
        "type": "message",
        "attachments": [{
            "contentType": "application/vnd.microsoft.card.adaptive",
            "content": card,
        }],
    })
}

/// Returns one line of a Teams card. It uses `TextRun`, because a `TextBlock` would interpret the
/// output of a run as Markdown.
fn teams_block(text: &str, font: &str) -> Value {
    json!({
        "type": "RichTextBlock",
        "spacing": "Small",
        "inlines": [{"type": "TextRun", "text": text, "fontType": font}],
    })
}

/// Builds the body for ntfy. An open critical problem raises the message's priority.
fn ntfy(message: &Message, topic: &str) -> Value {
    let is_urgent =
        message.items.iter().any(|item| !item.is_closed() && item.severity() == "critical");
    // ntfy shows these tags as icons.
    let (priority, tag) = if is_urgent {
        (NTFY_HIGH_PRIORITY, "rotating_light")
    } else if message.items.iter().all(Item::is_closed) {
        (NTFY_DEFAULT_PRIORITY, "white_check_mark")
    } else {
        (NTFY_DEFAULT_PRIORITY, "bell")
    };

    let title = match &message.items[..] {
        [item] => defuse(&format!("sched {}", item.notice.report.subject())),
        _ => "sched".to_owned(),
    };

    let write = |text: &Text| {
        json!({
            "topic": topic,
            "title": title.trim(),
            "tags": [tag],
            "message": plain(text),
            "click": text.url,
            "priority": priority,
        })
    };
    message.fit(write, |body| body.to_string().len() <= NTFY_BODY_BYTES_MAX)
}

/// Returns the event that triggers or resolves a problem's incident, or `None` for the end of a
/// run.
fn pagerduty(message: &Message, item: &Item, routing_key: &str) -> Option<Value> {
    let Event::Problem { id, .. } = &item.notice.event else {
        return None;
    };

    let incident_key = hash_to_id(&format!("{} {} {id}", message.cluster, id.namespace));
    let sentence = defuse(&item.sentence);
    let summary = &sentence[..sentence.floor_char_boundary(PAGERDUTY_SUMMARY_BYTES_MAX)];
    let link = if item.url.is_empty() {
        None
    } else {
        Some(json!({"href": item.url, "text": "Open the dashboard"}))
    };

    Some(json!({
        "routing_key": routing_key,
        "event_action": if item.is_closed() { "resolve" } else { "trigger" },
        "dedup_key": incident_key,
        "payload": {
            "summary": summary,
            "source": format!("sched {}", message.cluster),
            "severity": item.severity(),
            "class": id.kind.as_str(),
            "custom_details": {"output": defuse(&item.notice.report.last_lines())},
        },
        "links": link.as_slice(),
    }))
}

/// Returns the alert for a problem, or `None` for the end of a run. The alert of a closed problem
/// ends in the past.
fn alertmanager(message: &Message, item: &Item) -> Option<Value> {
    let Event::Problem { id, since, .. } = &item.notice.event else {
        return None;
    };

    let remaining_ms = if item.is_closed() { -ALERT_END_MARGIN_MS } else { ALERT_LIFETIME_MS };
    let ends_at = message.now.plus_millis(remaining_ms);

    Some(json!({
        "labels": {
            "alertname": "SchedProblem",
            "cluster": message.cluster,
            "kind": id.kind.as_str(),
            "namespace": id.namespace,
            "problem": id.to_string(),
            "name": item.notice.report.subject(),
            "severity": item.severity(),
        },
        "annotations": {
            "summary": defuse(&item.sentence),
            "description": defuse(&item.notice.report.last_lines()),
        },
        "startsAt": since.to_string(),
        "endsAt": ends_at.max(*since).to_string(),
        "generatorURL": item.url,
    }))
}

fn mail(text: &Text) -> Body {
    Body::Mail {
        subject: shortened_to(&text.headline, MAIL_SUBJECT_CHARS_MAX),
        text: plain(text) + "\n",
    }
}

#[cfg(test)]
mod tests {
    use jiff::tz::TimeZone;
    use sched_core::alerts::notice::{Notification, Stage};
    use sched_core::alerts::problem::{Problem, ProblemId, ProblemKind};
    use sched_core::alerts::report::Report;
    use sched_core::task::NotifyTarget;
    use sched_core::{RunId, TaskId, Timestamp};

    use super::*;

    const DASHBOARD: &str = "https://sched.example.org/ui";

    fn message(count: u64, stage: Stage, text: &str, output: &str) -> Message {
        let item = |task| {
            let report = Report {
                name: Some("backup".to_owned()),
                output: output.into(),
                run: Some(RunId::new(TaskId(task), 87)),
                ..Report::observed(text, "")
            };
            let problem = Problem::new(
                ProblemId::new(ProblemKind::Failing, "shop", task),
                report,
                Timestamp::EPOCH,
            );
            let notice = Notification::for_problem(
                &NotifyTarget::Channel("ops".into()),
                &problem,
                stage,
                Timestamp::EPOCH,
            );
            Item::new(notice, &TimeZone::get("Europe/Zurich").unwrap(), DASHBOARD)
        };

        Message {
            items: (1..=count).map(item).collect(),
            cluster: "c".to_owned(),
            dashboard: DASHBOARD.to_owned(),
            now: Timestamp::from_millis(3000),
        }
    }

    #[test]
    fn failure_has_local_time_output_and_link() {
        let message = message(1, Stage::Opened, "failed at 2027-01-05T01:31:07.000Z.", "disk full");
        let expected = format!(
            "[shop] backup failed at 02:31 CET (5 Jan).\n\
             ```\n\
             disk full\n\
             ```\n\
             <{DASHBOARD}/runs/1:87>"
        );
        assert_eq!(slack(&message)["text"], expected);
        assert_eq!(discord(&message)["content"], expected);
    }

    #[test]
    fn ntfy_has_a_title_and_a_tag() {
        for (stage, tag) in [(Stage::Opened, "rotating_light"), (Stage::Closed, "white_check_mark")]
        {
            let body = ntfy(&message(1, stage, "failed", ""), "t");
            assert_eq!([&body["title"], &body["tags"][0]], ["sched backup", tag]);
        }
    }

    #[test]
    fn message_has_no_link_without_a_web_url() {
        for mut message in [1, 2].map(|count| message(count, Stage::Opened, "failed", "")) {
            message.dashboard.clear();
            message.items = message
                .items
                .into_iter()
                .map(|item| Item::new(item.notice, &TimeZone::UTC, ""))
                .collect();

            let incident = pagerduty(&message, &message.items[0], "k").unwrap();
            for body in
                [slack(&message), discord(&message), teams(&message), ntfy(&message, "t"), incident]
            {
                assert!(
                    ["<", "/runs", "/now", "dashboard"]
                        .iter()
                        .all(|part| !body.to_string().contains(part)),
                    "{body}"
                );
            }
        }
    }

    #[test]
    fn long_texts_are_cut_to_each_limit_and_keep_link_and_last_output() {
        let units = |text: &Value| text.as_str().unwrap().encode_utf16().count();
        for filler in ["x", "&", "@", "\"", "\u{1f4be}"] {
            for count in [1, 2, 500] {
                let message = message(
                    count,
                    Stage::Opened,
                    &filler.repeat(1500),
                    &(filler.repeat(1000 / filler.len()) + "END"),
                );
                let bodies =
                    [slack(&message), discord(&message), teams(&message), ntfy(&message, "t")];

                assert!(units(&bodies[0]["blocks"][0]["text"]["text"]) <= 3000);
                assert!(units(&bodies[1]["content"]) <= 2000);
                assert!(
                    bodies[2].to_string().len() <= 28_000 && bodies[3].to_string().len() < 4096
                );
                for body in bodies.map(|body| body.to_string()) {
                    assert!(
                        body.contains(DASHBOARD) && (count > 1 || body.contains("END")),
                        "{body}"
                    );
                }

                let event = pagerduty(&message, &message.items[0], "k").unwrap();
                assert!(event["payload"]["summary"].as_str().unwrap().len() <= 1024);
            }
        }
    }

    #[test]
    fn text_of_a_task_forms_no_mention_and_no_link() {
        let text = "``` @channel <!here> [a](b) https://example.com www.example.com {{DATE}}";
        for message in [1, 3].map(|count| message(count, Stage::Opened, text, text)) {
            let slack = slack(&message)["text"].to_string();
            assert!(!slack.contains("<!") && slack.matches("```").count() == 2, "{slack}");
            for body in [
                slack.into(),
                webhook(&message)["text"].take(),
                discord(&message),
                teams(&message),
                ntfy(&message, "t"),
            ] {
                for active in ["@channel", "](", "://example", "www.", "{{"] {
                    assert!(!body.to_string().contains(active), "{active} in {body}");
                }
            }
        }
    }

    #[test]
    fn closing_resolves_the_same_incident() {
        let stages =
            [Stage::Opened, Stage::Closed].map(|stage| message(2, stage, stage.as_str(), ""));
        let [opened, closed] =
            stages.each_ref().map(|message| pagerduty(message, &message.items[0], "k").unwrap());
        assert_eq!([&opened["event_action"], &closed["event_action"]], ["trigger", "resolve"]);
        assert_eq!(opened["dedup_key"], closed["dedup_key"]);
        assert_ne!(
            opened["dedup_key"],
            pagerduty(&stages[0], &stages[0].items[1], "k").unwrap()["dedup_key"]
        );
        let [opened, closed] =
            stages.each_ref().map(|message| alertmanager(message, &message.items[0]).unwrap());
        assert_eq!(opened["labels"], closed["labels"]);
        assert_eq!(closed["endsAt"], closed["startsAt"], "an end before the start is refused");
    }

    #[test]
    fn noisy_namespace_does_not_hide_the_problem_of_another() {
        let mut message = message(30, Stage::Opened, "failed", "");
        let last = message.items.last_mut().unwrap();
        last.notice.namespace = "bank".to_owned();
        last.sentence = "backup failed".to_owned();
        let details = message.fit(|text| text.details.clone(), |_| true);
        assert!(details.starts_with("backup failed"), "{details}");
    }

    #[test]
    fn text_of_a_webhook_is_not_escaped() {
        let text =
            webhook(&message(1, Stage::Opened, "failed", "a && b < c <!here>"))["text"].to_string();
        assert!(text.contains("a && b < c") && !text.contains("<!"), "{text}");
    }
}
