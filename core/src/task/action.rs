//! A task's action, as far as the state machine needs to know it.

use super::Delivery;
use serde::{Deserialize, Serialize};

/// An action in its encoded form. Only workers read it; the state machine uses the facts beside it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EncodedAction {
    /// Queue whose workers execute it. Without one, the nodes' own and the stand-alone workers execute it. Kinds of actions that only some
    /// of these can run have queues of their own ([`KIND_QUEUE`](crate::session::KIND_QUEUE)).
    pub queue: Option<String>,
    /// Default delivery, for tasks that state none.
    pub delivery: Delivery,
    /// The action, encoded by `sched-proto`. Equal actions have equal bytes.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}
