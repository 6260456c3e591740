//! The Rust client. It offers typed methods, finds the leader, and retries safely.
//!
//! A [`Client`] is given the addresses of some nodes. It sends each request to the leader, which it
//! learns from the replies, and tries the other nodes in turn while the leader does not reply. A
//! request that changes something carries a request key that stays the same over all its retries,
//! so that it is carried out at most once however often it is sent.
//!
//! ```no_run
//! # async fn example() -> Result<(), sched_client::ClientError> {
//! use sched_client::{Client, Submission};
//! use sched_core::schedule::Schedule;
//! use sched_proto::action::{Action, SampleAction};
//!
//! let client = Client::connect(["127.0.0.1:7400", "127.0.0.1:7401"])?;
//! let sample = Action::Sample(SampleAction { succeed: true, ..SampleAction::default() });
//! let task = sched_client::task(Schedule::In { delay_ms: 1_000 }, sample)?;
//! let accepted = client.submit(Submission::new(task)).await?;
//! println!("task {}", accepted.id);
//! # Ok(())
//! # }
//! ```
//!
//! A [`Worker`] takes the runs of a queue and executes them in this process: see [`worker`].
//!
//! Every connection uses TLS. The client's token contains the fingerprint of its cluster, and is
//! sent only to a server that has proved that it belongs to that cluster. [`Credentials`] finds the
//! token as `schedcli` does; [`Client::builder`] and [`Worker::credentials`] let you pass a token
//! explicitly.
//!
//! If the client cannot tell whether a request was carried out, it reports that
//! ([`ClientError::Unreachable`]). A generated request key is lost when the client exits. To repeat
//! a request safely after a restart, supply your own key ([`Submission::key`]).
#![forbid(unsafe_code)]

mod batch;
mod budget;
mod builder;
mod call;
mod client;
mod clock;
mod endpoint;
mod error;
mod logs;
#[doc(hidden)]
pub mod machine;
mod request;
mod targets;
mod trace;
pub mod worker;
pub mod zones;

pub use builder::ClientBuilder;
pub use call::Options;
pub use client::Client;
pub use error::{ClientError, NodeError};
pub use logs::LogStream;
pub use request::{Page, Submission, Update, WaitOutcome, task};
pub use sched_proto::v1;
pub use sched_trust::Credentials;
pub use trace::with_trace;
pub use worker::{Assignment, HandlerResult, IntoHandlerResult, Worker};
