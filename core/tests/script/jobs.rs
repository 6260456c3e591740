//! Verbs for jobs and their calls. `submit NAME job manual queue=Q` defines a job, and
//! `open WORKER release=V` opens a worker for it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write;

use sched_core::jobs::group_keys::GroupKeyChange;
use sched_core::jobs::lanes::{Lane, LaneColumn};
use sched_core::jobs::{
    APP_LABEL, CallFilter, CallOptions, CallStage, Joins, NAMESPACE_LABEL, NewCall, Release,
    ReleaseId, SweepAction, VERSION_LABEL,
};
use sched_core::run::Run;
use sched_core::run::rate::Rate;
use sched_core::tables::{DiskLevel, DiskState, Key, MemTables, Table, keys};
use sched_core::{Command, RunId, TaskId, Timestamp};

use super::ScriptRunner;
use super::words::{Line, labels, task_ref};

/// Returns the labels of a worker, including those of its release.
pub(super) fn worker_labels(line: &Line<'_>) -> BTreeMap<String, String> {
    let mut all = labels(line, "labels");
    if let Some(&version) = line.options.get("release") {
        let own = [(NAMESPACE_LABEL, "default"), (APP_LABEL, "shop"), (VERSION_LABEL, version)];
        all.extend(own.map(|(label, value)| (label.to_owned(), value.to_owned())));
    }
    all
}

/// Returns the command of a line, or `None` if the verb is not about jobs.
pub(super) fn parse_command(line: &Line<'_>, now: Timestamp) -> Option<Command> {
    let job = *line.plain.first()?;
    let text = |option: &str| line.options.get(option).map(|value| (*value).to_owned());
    let release = |version: &str| ReleaseId::new("default", "shop", version);
    let change = |action, stages: &[CallStage]| Command::ChangeCalls {
        task: task_ref(job),
        action,
        filter: CallFilter {
            stages: stages.to_vec(),
            key: text("key"),
            error: text("error"),
            cause: None,
            group_key: text("group_key"),
        },
    };
    Some(match line.verb {
        "call" => {
            let call = NewCall {
                job: job.to_owned(),
                arguments: vec![b'0'; line.number("bytes").unwrap_or(1) as usize],
                due: line.timestamp("at"),
                is_due_relative: line.has("relative"),
                is_expiry_relative: line.has("relative"),
                wait_ms_max: line.number("max_wait"),
                continues: text("continues").map(|run| run.parse().expect("a run")),
                joins: match (line.has("reuse"), line.has("join")) {
                    (true, _) => Joins::Stored,
                    (false, true) => Joins::Unfinished,
                    (false, false) => Joins::Unstarted,
                },
                options: CallOptions {
                    priority: line.number("priority").map(|priority| priority as i8),
                    queue: text("queue"),
                    key: text("key"),
                    group_key: text("group_key"),
                    external_id: text("id"),
                    replaces: line.has("replace"),
                    expires: line.timestamp("expires"),
                    ..CallOptions::default()
                },
            };
            Command::Enqueue {
                namespace: text("namespace").unwrap_or("default".into()),
                calls: vec![call; line.number("count").unwrap_or(1) as usize],
                new_jobs: Vec::new(),
            }
        }
        "publish" => Command::Publish {
            task: task_ref(job),
            add: line.plain.get(1).map(|version| Release {
                id: release(version),
                definition: 0,
                since: now,
            }),
            remove: line.list("remove").map(release).collect(),
            policy: None,
            retires: false,
        },
        "retry-calls" => {
            let from = line.options.get("from").map(|step| SweepAction::RetryFrom((*step).into()));
            let stage =
                if line.has("cancelled") { CallStage::Discarded } else { CallStage::Failed };
            change(from.unwrap_or(SweepAction::Retry), &[stage])
        }
        "cancel-calls" => change(SweepAction::Cancel, &CallStage::UNFINISHED),
        "dismiss-calls" => change(SweepAction::Cancel, &[CallStage::Failed]),
        "cancel-id" => Command::CancelById {
            namespace: text("namespace").unwrap_or("default".into()),
            external_id: job.to_owned(),
            spares_started: line.has("spare"),
        },
        "group-key" => Command::UpdateGroupKey {
            task: task_ref(job),
            group_key: line.plain[1].to_owned(),
            change: group_key_change(line),
        },
        "sweep" => Command::Sweep { task: TaskId(job.parse().expect("task id")) },
        "disks" => {
            let level = match job {
                "ample" => DiskLevel::Ample,
                "tight" => DiskLevel::Tight,
                _ => DiskLevel::Low,
            };
            Command::SetDiskState(DiskState { default_quota: line.number("quota"), level })
        }
        "wake-for-room" => Command::WakeForRoom { namespace: job.to_owned() },
        "delete-early" => Command::DeleteEarly {
            runs: line.list("runs").map(|run| run.parse().expect("run id")).collect(),
            tasks: line.list("tasks").map(|task| TaskId(task.parse().expect("task id"))).collect(),
        },
        "delete-calls" => Command::DeleteCalls {
            task: TaskId(job.parse().expect("task id")),
            count: line.number("count").unwrap_or(10) as u32,
        },
        _ => return None,
    })
}

/// `group-key JOB KEY weight=N concurrency=N rate=N/D paused=true`. The value `-` unsets a setting.
fn group_key_change(line: &Line<'_>) -> GroupKeyChange {
    let number = |name| line.options.get(name).map(|text| text.parse().ok());
    GroupKeyChange {
        weight: number("weight"),
        concurrency: number("concurrency"),
        rate: line.options.get("rate").map(|text| Rate::parse(text)),
        is_paused: line.options.get("paused").map(|text| *text == "true"),
    }
}

/// Shows all records that group keys have.
pub(super) fn show_group_keys(tables: &MemTables, out: &mut String) {
    for (key, lane) in keys::Lane::prefix().records::<Lane>(tables, 1000).expect("readable") {
        let (_, group_key, _) = keys::Lane::parts(&key).expect("a lane");
        let scheduled = lane.counts.scheduled();
        let waiting = lane.counts.waiting();
        let running = lane.counts[LaneColumn::Running];
        let failed = lane.counts[LaneColumn::Failed];
        let _ = writeln!(
            out,
            "  lane {group_key:?} scheduled={scheduled} waiting={waiting} running={running} \
             failed={failed}"
        );
    }

    let settings = keys::GroupKey::prefix().scan(tables, 1000).expect("readable");
    let rotations = keys::Rotation::prefix().scan(tables, 1000).expect("readable");
    let _ = writeln!(out, "  settings={} rotations={}", settings.len(), rotations.len());
}

impl ScriptRunner {
    /// `serve WORKER count=N` lets a worker with one slot finish up to N calls. It shows the group
    /// key and the number of each.
    pub(super) fn serve_calls(&mut self, out: &mut String, line: &Line<'_>) {
        let worker = line.plain[0];
        out.push_str("  served");

        for _ in 0..line.number("count").expect("count=") {
            let Some(id) = self.first_ready_run() else { break };
            let call: Run = self.read(&Key::Run(id)).expect("run exists");
            let _ = write!(out, " {}:{}", call.group_key(), id.number);

            let replies = self.run(&format!("assign {id}>{worker}\ncomplete {id} ok"));
            assert!(replies.contains("completed current=true"), "{replies}");
        }
        out.push('\n');
    }

    fn first_ready_run(&self) -> Option<RunId> {
        let ready = self.tables.dump(Table::Ready);
        let positions = ready.iter().map(|(key, _)| keys::Ready::decode(key).expect("ready key"));
        let first = positions.min_by_key(|at| (Reverse(at.priority), at.turn, at.due, at.run));
        first.map(|position| position.run)
    }
}
