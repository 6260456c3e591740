//! Problems and channels.

use super::{Instant, format_instant, format_run_id};
use sched_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

/// Something that needs attention.
#[derive(Serialize, JsonSchema, Debug)]
pub struct ProblemView {
    /// `KIND:SUBJECT`, unique in the namespace.
    pub id: String,
    /// `cluster`, `undelivered`, `failing`, `waiting`, `missed`, `slow` or `queue`.
    pub kind: String,
    pub namespace: Option<String>,
    pub text: String,
    pub advice: Option<String>,
    /// Last lines of the run's output.
    pub output: Option<String>,
    pub since: Option<Instant>,
    pub task: Option<u64>,
    pub run: Option<String>,
}

fn non_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

impl From<v1::Problem> for ProblemView {
    fn from(problem: v1::Problem) -> Self {
        Self {
            id: problem.id,
            kind: problem.kind,
            namespace: non_empty(problem.namespace),
            text: format!("{} {}", problem.name, problem.text).trim_start().to_owned(),
            advice: non_empty(problem.advice),
            output: non_empty(problem.output),
            since: problem.since_unix_ms.map(format_instant),
            task: problem.task,
            run: problem.run.map(format_run_id),
        }
    }
}

/// A named receiver of notifications.
#[derive(Serialize, JsonSchema, Debug)]
pub struct ChannelView {
    pub name: String,
    pub format: String,
    /// The part of the address that is not secret.
    pub destination: String,
    /// Whether the setting `notify` names it.
    pub default: bool,
    /// Why it does not accept notifications.
    pub problem: Option<String>,
}

impl From<v1::Channel> for ChannelView {
    fn from(channel: v1::Channel) -> Self {
        Self {
            name: channel.name,
            format: channel.format,
            destination: channel.destination,
            default: channel.is_default,
            problem: non_empty(channel.problem),
        }
    }
}

/// The outcome of a test message.
#[derive(Serialize, JsonSchema, Debug)]
pub struct ChannelTestView {
    pub accepted: bool,
    /// The receiver's answer, or why there was none.
    pub answer: String,
}

impl From<v1::TestChannelReply> for ChannelTestView {
    fn from(v1::TestChannelReply { accepted, answer }: v1::TestChannelReply) -> Self {
        Self { accepted, answer }
    }
}
