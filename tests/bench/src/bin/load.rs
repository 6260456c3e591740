//! Load generator for a running cluster. Prints a summary to standard error and one line of JSON to
//! standard output.
#![forbid(unsafe_code)]

use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Parser, ValueEnum};
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_tests::keys;
use sched_tests::load::{Arrival, Enqueue, Lateness, Report, SubmitMode};
use tokio_util::sync::CancellationToken;

/// Generates load on a running cluster, with the token that schedcli would use.
///
/// Example: load --endpoint 127.0.0.1:7400 --callers 256 --payload 256 --pids "$(pgrep -d,
/// schednode)"
#[derive(Parser)]
struct Flags {
    /// Kind of load.
    #[arg(value_enum, default_value = "unary")]
    mode: Mode,
    /// Nodes to call, `host:port`; the leader alone gives the highest rates.
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:7400")]
    endpoint: Vec<String>,
    /// Concurrent callers.
    #[arg(long, default_value_t = 256)]
    callers: usize,
    /// Connections shared by the callers.
    #[arg(long, default_value_t = 8)]
    connections: usize,
    /// Bytes in each task.
    #[arg(long, default_value_t = 256)]
    payload: usize,
    /// With `batch`: tasks per call.
    #[arg(long, default_value_t = 64)]
    window: usize,
    /// With `unary`: calls per second over all callers [default: each caller calls again once it is
    /// answered]. With `lateness`: runs per second [default: 200].
    #[arg(long)]
    rate: Option<f64>,
    /// Seconds before the measurement.
    #[arg(long, default_value_t = 2.0)]
    warm_up: f64,
    /// Seconds of measurement.
    #[arg(long, default_value_t = 10.0)]
    seconds: f64,
    /// Process ids of the nodes, to measure their CPU and memory.
    #[arg(long, value_delimiter = ',')]
    pids: Vec<u32>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Mode {
    /// One call per task.
    Unary,
    /// Many tasks per call.
    Batch,
    /// Lateness of `sample` tasks due at a steady rate.
    Lateness,
}

// One thread, because the load generator shares the machine with the nodes.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let flags = Flags::parse();
    let duration = Duration::from_secs_f64(flags.seconds);
    let token = keys::current_user_token()?;
    let way = match flags.mode {
        Mode::Unary => SubmitMode::Unary,
        Mode::Batch => SubmitMode::Batch(flags.window),
        Mode::Lateness => {
            let Some(endpoint) = flags.endpoint.first() else { bail!("--endpoint names no node") };
            let mut client = SchedulerClient::new(keys::dial(endpoint, &token)?);
            let rate = flags.rate.unwrap_or(200.0);
            let load = Lateness { rate, duration, lead: Duration::from_secs(2), pids: flags.pids };
            return print_report(&load.run(&mut client, "lateness").await?);
        }
    };
    if flags.rate.is_some() && way != SubmitMode::Unary {
        bail!("--rate needs unary or lateness; batch sends as fast as the cluster accepts");
    }
    let load = Enqueue {
        endpoints: flags.endpoint,
        token,
        callers: flags.callers,
        connections: flags.connections,
        payload: flags.payload,
        way,
        arrival: flags.rate.map_or(Arrival::Closed, Arrival::Open),
        warm_up: Duration::from_secs_f64(flags.warm_up),
        duration,
        stop: CancellationToken::new(),
        pids: flags.pids,
    };
    print_report(&load.run("enqueue").await?)
}

fn print_report(report: &Report) -> Result<()> {
    eprintln!("{report}");
    println!("{}", serde_json::to_string(report)?);
    Ok(())
}
