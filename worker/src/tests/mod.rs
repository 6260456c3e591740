//! The worker against a leader that the test plays, on paused time; and what the other tests share.

mod contact;
pub(crate) mod engine;
mod grpc;
mod leaving;
mod output;
mod streams;
mod support;

pub(super) use support::{
    RunnerHarness, WorkerHarness, WorkerReport, assignment, attempt, clock, command,
    expect_failure, failure, inline_journal_options, message_with, nack, read_http_request, sample,
    secret, secrets, shell_assignment, succeeded, token,
};
