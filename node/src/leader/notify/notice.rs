//! Content of notifications, as receivers get it.

use crate::leader::outbox::Route;
use crate::state;
use sched_core::codec::Kind;
use sched_core::ids::TaskId;
use sched_core::notice::{self, Event};
use sched_core::run::RunState;
use sched_core::tables::{Key, Table, View, decode_notice, decode_record, read_record};
use sched_core::task::{NotifyEvent, NotifyTarget};
use sched_core::{StorageFault, Timestamp, hash};
use serde_json::{Value, json};

/// Notifications read at once.
const NOTICES_PER_PAGE: usize = 1024;

/// A notification.
#[derive(Debug)]
pub(super) struct Notice {
    pub(super) to: NotifyTarget,
    /// The task's namespace; empty for an alarm.
    pub(super) namespace: String,
    pub(super) at: Timestamp,
    /// Identifies the event. It is the same for all attempts, and has no dots.
    pub(super) key: String,
    pub(super) subject: String,
    pub(super) body: Value,
}

/// Returns the numbers and routes of the next waiting notifications.
pub(super) fn read_notice_page(view: &impl View, first: u64) -> Result<Vec<(u64, Route)>, StorageFault> {
    let (from, to) = Key::notices_range_from(first);
    let pairs = view.scan(Table::Notices, &from, &to, NOTICES_PER_PAGE)?;
    let decode = |(key, value): &(Vec<u8>, Vec<u8>)| {
        let stored: notice::Notification = decode_record(Table::Notices, key, Kind::Notice, value)?;
        let number = decode_notice(key).ok_or_else(|| StorageFault::Inconsistent("key of a notification".into()))?;
        let url = match &stored.to {
            NotifyTarget::Webhook { url } => url.as_str(),
            NotifyTarget::Mail { .. } => "",
        };
        Ok((number, Route::new(&stored.namespace, url)))
    };
    pairs.iter().map(decode).collect()
}

/// Returns a waiting notification, if it still waits.
pub(super) fn read_notice(view: &impl View, number: u64) -> Result<Option<Notice>, StorageFault> {
    let stored: Option<notice::Notification> = read_record(view, &Key::Notice(number), Kind::Notice)?;
    stored.map(|stored| render_notice(view, stored)).transpose()
}

fn render_notice(view: &impl View, stored: notice::Notification) -> Result<Notice, StorageFault> {
    let namespace = stored.namespace;
    let (key, subject, body) = match stored.event {
        Event::Run {
            on,
            run,
            state,
            reason,
            exit_code,
            attempts,
            scheduled_at,
            ended_at,
        } => {
            let (name, event, word) = (task_name(view, run.task)?, on.as_str(), state.as_str());
            // A retried run ends again, and so does a resolved LOST one. Each end is a separate event.
            let when = match (state, ended_at) {
                (RunState::Lost { token, .. }, _) => format!("lost-{}-{}", token.index, token.position),
                (_, ended_at) => ended_at.map_or(0, Timestamp::as_millis).to_string(),
            };
            let body = json!({
                "event": event,
                "task": run.task.0,
                "name": name,
                "namespace": namespace,
                "run": run.to_string(),
                "state": word,
                "reason": reason,
                "exit_code": exit_code,
                "attempts": attempts,
                "scheduled_at": scheduled_at.to_string(),
                "ended_at": ended_at.map(|at| at.to_string()),
            });
            let subject = format!("{}: run {run} is {word}", task_display_name(name.as_deref(), run.task));
            (format!("{run}:{event}:{when}"), subject, body)
        }
        Event::Miss {
            task,
            line,
            first,
            last,
            count,
            reason,
        } => {
            let name = task_name(view, task)?;
            let body = json!({
                "event": NotifyEvent::Miss.as_str(),
                "task": task.0,
                "name": name,
                "namespace": namespace,
                "line": line,
                "first": first.to_string(),
                "last": last.to_string(),
                "count": count,
                "reason": reason,
            });
            let subject = format!(
                "{}: {count} missed, from {first}",
                task_display_name(name.as_deref(), task)
            );
            (format!("{task}:miss:{line}"), subject, body)
        }
        Event::Alarm { alarm, over } => render_alarm(&alarm, over),
    };
    Ok(Notice {
        to: stored.to,
        namespace,
        at: stored.at,
        key,
        subject,
        body,
    })
}

fn render_alarm(alarm: &notice::Alarm, over: bool) -> (String, String, Value) {
    let (event, word) = if over {
        ("alarm-over", "over")
    } else {
        ("alarm", "ALARM")
    };
    let body = json!({
        "event": event,
        "alarm": alarm.name,
        "text": alarm.text,
        "advice": alarm.advice,
        "since": alarm.since.to_string(),
    });
    // The key is the id of a webhook: without dots, and a valid header. Names of nodes and calendars can have any characters, so only
    // the kind of the alarm is readable.
    let kind = alarm.name.split(':').next().unwrap_or_default();
    let name = hash::stable_hash(alarm.name.as_bytes());
    let key = format!("{event}:{kind}:{name:016x}:{}", alarm.since.as_millis());
    (key, format!("scheduler: {word}: {}", alarm.text), body)
}

/// Returns an alarm for a receiver, from a node that cannot ask the cluster to send it.
pub(super) fn direct_alarm_notice(to: NotifyTarget, alarm: &notice::Alarm, over: bool) -> Notice {
    let (key, subject, body) = render_alarm(alarm, over);
    Notice {
        to,
        namespace: String::new(),
        at: alarm.since,
        key,
        subject,
        body,
    }
}

/// Returns the name of a task, if it has one and still exists.
fn task_name(view: &impl View, id: TaskId) -> Result<Option<String>, StorageFault> {
    Ok(state::task(view, id)?.and_then(|task| task.spec.name))
}

fn task_display_name(name: Option<&str>, id: TaskId) -> String {
    name.map_or_else(|| format!("task {id}"), str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestState, miss_command, session_open_command};
    use sched_core::command::{AssignItem, Command, LostRunOutcome, Reply};
    use sched_core::config::{ALARM_RECEIVERS_KEY, Config};
    use sched_core::ids::{AttemptToken, RunId, SessionId};
    use sched_core::schedule::Schedule;
    use sched_core::tables::MemTables;
    use sched_core::task::{EncodedAction, NextRun, Policy, PolicySpec, TaskSpec};
    use std::collections::BTreeSet;

    fn notice_numbers(tables: &MemTables, first: u64) -> Vec<u64> {
        let page = read_notice_page(tables, first).unwrap();
        page.into_iter().map(|(number, _)| number).collect()
    }

    #[derive(Default)]
    struct Log {
        state: TestState,
        told: u64,
    }

    impl Log {
        /// Applies a command. Returns its reply, and the event and state of each new notification.
        fn apply(&mut self, command: Command) -> (Reply, Vec<String>) {
            let reply = self.state.apply(5000, command);
            let numbers: Vec<u64> = notice_numbers(&self.state.tables, self.told);
            self.told += numbers.len() as u64;
            let shown = |number: u64| {
                let notice = read_notice(&self.state.tables, number).unwrap().unwrap();
                let (event, state) = (notice.body["event"].as_str(), notice.body["state"].as_str());
                assert!(notice.key.contains(event.unwrap()), "{}", notice.key);
                format!("{} {}", event.unwrap(), state.unwrap_or_default())
            };
            (reply, numbers.into_iter().map(shown).collect())
        }

        /// Submits an at-most-once task that notifies of every event.
        fn submit(&mut self, schedule: Schedule, first: NextRun) -> TaskId {
            let notify = NotifyEvent::ALL.map(|on| ("notify", format!("{}=http://x", on.as_str())));
            let delivery = ("delivery", "at-most-once".to_owned());
            let spec = TaskSpec {
                policy: PolicySpec::parse(notify.into_iter().chain([delivery])).unwrap(),
                ..TaskSpec::new(schedule, EncodedAction::default())
            };
            let policy = Box::new(spec.resolve_policy(&Policy::default()).unwrap());
            let spec = Box::new(spec);
            match self.apply(Command::Submit { spec, policy, first }) {
                (Reply::Task { id, .. }, _) => id,
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn each_event_notifies_its_receivers() {
        let mut log = Log::default();
        let task = log.submit(Schedule::Now, NextRun::Never);
        let run = RunId::new(task, 1);
        let (Reply::Session { id: session, .. }, _) = log.apply(session_open_command()) else {
            panic!("no session");
        };
        let items = vec![AssignItem::new(run, session)];
        let (Reply::Assigned(tokens), _) = log.apply(Command::Assign { items }) else {
            panic!("not assigned");
        };
        let SessionId(bound): SessionId = session;
        let token: AttemptToken = tokens[0].unwrap();
        let grant = Command::Grant {
            run,
            token,
            session,
            position: None,
        };
        log.apply(grant);
        let (_, told) = log.apply(Command::SessionExpire {
            session,
            bound,
            silent_ms: u64::MAX,
        });
        assert_eq!(told, ["failure LOST"]);
        let resolution = LostRunOutcome::Finished;
        let (_, told) = log.apply(Command::Resolve { run, resolution });
        assert_eq!(told, ["recovery FINISHED", "end FINISHED"]);
        let due = Timestamp::from_millis(100);
        let task = log.submit(Schedule::At(due), NextRun::At(due));
        assert_eq!(log.apply(miss_command(task, due)).1, ["miss "]);
        // What was sent is deleted, and the rest stays.
        let (reply, _) = log.apply(Command::NoticesDone { numbers: vec![0, 1, 1] });
        assert_eq!(reply, Reply::Count { count: 2, more: false });
        assert_eq!(notice_numbers(&log.state.tables, 0), [2, 3]);
        assert_eq!(
            state::read_counters_and_flags(&log.state.tables).unwrap().notice_head,
            2
        );
    }

    #[test]
    fn alarm_notifies_once_when_raised_and_once_when_resolved() {
        let mut log = Log::default();
        let mut set = Box::new(Config::default());
        set.set(ALARM_RECEIVERS_KEY, "http://x,mailto:ann@example.org").unwrap();
        log.apply(Command::Configure { set, unset: Vec::new() });
        let raise = |text: &str| Command::Alarms {
            raised: vec![notice::Alarm {
                name: "quorum".into(),
                text: text.into(),
                advice: String::new(),
                since: Timestamp::EPOCH,
            }],
            over: Vec::new(),
        };
        assert_eq!(log.apply(raise("a")).1, ["alarm ", "alarm "]);
        assert!(log.apply(raise("b")).1.is_empty(), "it is known");
        let end = || Command::Alarms {
            raised: Vec::new(),
            over: vec!["quorum".into()],
        };
        assert_eq!(log.apply(end()).1, ["alarm-over ", "alarm-over "]);
        assert!(log.apply(end()).1.is_empty());
        let notice = read_notice(&log.state.tables, 0).unwrap().unwrap();
        assert_eq!(notice.key, "alarm:quorum:f5793160aed287b0:5000");
    }

    #[test]
    fn alarms_of_different_names_have_different_keys() {
        let key = |name: &str| {
            let alarm = notice::Alarm {
                name: name.into(),
                text: String::new(),
                advice: String::new(),
                since: Timestamp::EPOCH,
            };
            render_alarm(&alarm, false).0
        };
        let names = [
            "down:n3.example.org",
            "down:n3-example-org",
            "calendar:default/祝日",
            "calendar:default/休日",
        ];
        let keys: BTreeSet<String> = names.map(key).into();
        assert_eq!(keys.len(), names.len(), "{keys:?}");
        for (name, key) in names.map(|name| (name, key(name))) {
            assert!(keys.contains(&key), "{name} has another key when it is repeated");
            let is_plain = |c: char| c.is_ascii_alphanumeric() || "-:".contains(c);
            assert!(key.chars().all(is_plain), "{key} is not a header without dots");
        }
    }
}
