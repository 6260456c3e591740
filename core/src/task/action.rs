//! A task's action, as far as the state machine needs to know it.

use super::DeliveryGuarantee;
use serde::{Deserialize, Serialize};

/// An action in its encoded form. Only workers read it; the state machine uses the facts beside it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EncodedAction {
    /// Queue whose workers execute it. Without one, the nodes' own and the stand-alone workers execute it. Kinds of actions that only some
    /// of these can run have queues of their own ([`ACTION_KIND_QUEUE_PREFIX`](crate::workers::session::ACTION_KIND_QUEUE_PREFIX)).
    pub queue: Option<String>,
    /// Default delivery, for tasks that state none and have one try.
    pub delivery: DeliveryGuarantee,
    /// Where it is carried out.
    pub site: ExecutionLocation,
    /// The action, encoded by `sched-proto`. Equal actions have equal bytes.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

/// Where an action is carried out, and so what it survives.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum ExecutionLocation {
    /// In the worker's process. The action ends when that process does.
    #[default]
    Worker,
    /// On the worker's machine. It survives the worker's process.
    Machine,
    /// On other machines, under a name that says which try of which run it is. It survives its worker, and any other worker can reattach to
    /// it.
    Remote,
}
