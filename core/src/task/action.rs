//! The parts of a task's action that the state machine needs to know.

use serde::{Deserialize, Serialize};

use super::DeliveryGuarantee;

/// A task's action in encoded form. Only workers decode `bytes`. The state machine uses only the
/// other fields.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EncodedAction {
    /// Queue whose workers execute the action. If this is `None`, the action runs on a stand-alone
    /// worker or on a node's built-in worker. Some kinds of action are not supported by all
    /// stand-alone and built-in workers. Each such kind has its own queue
    /// ([`ACTION_KIND_QUEUE_PREFIX`](crate::run::queue::ACTION_KIND_QUEUE_PREFIX)).
    pub queue: Option<String>,
    /// Default delivery guarantee. It applies if the task specifies no guarantee and allows only
    /// one try.
    pub delivery: DeliveryGuarantee,
    /// Where the action runs.
    pub site: ExecutionLocation,
    /// The action, encoded by `sched-proto`. Equal actions have equal bytes.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
    /// Whether the task is a [job](crate::jobs) of an application.
    pub is_job: bool,
}

/// Where an action runs. This determines whether the action keeps running after its worker has
/// stopped.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum ExecutionLocation {
    /// The action runs in the worker's process, and ends when that process ends.
    #[default]
    Worker,
    /// The action runs on the worker's machine, and keeps running if the worker's process ends.
    Machine,
    /// The action runs on other machines, as a Kubernetes Job does. Its name there identifies the
    /// run and the try. If the worker is lost, the action keeps running, and any other worker can
    /// reattach to it.
    Remote,
    /// The machine starts the action by itself, and its worker only reports that. See
    /// [`watched`](super::watched).
    Watched,
}
