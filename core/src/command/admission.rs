//! How far each command may fill a [quota](crate::access::account).

use super::{AccessChange, Command};

/// What a command means for the room in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Admission {
    /// The command brings new work. It is refused at the quota, and while the disks are low.
    NewWork,
    /// The command creates or changes a job. It may go far beyond the quota, because a full quota
    /// must not keep away the workers that would empty it. It is refused while the disks are low.
    Deployment,
    /// The command carries on work that was accepted. It is never refused as a whole, so its
    /// handler must bound what it stores.
    AcceptedWork,
    /// The command frees room or steers the cluster. What it stores has a fixed limit.
    Relief,
}

impl Command {
    /// Returns what the command means for the room in the cluster.
    pub fn admission(&self) -> Admission {
        use Command::*;
        match self {
            Submit { spec, .. } | Update { spec, .. } if spec.action.is_job => {
                Admission::Deployment
            }
            UpdateGroupKey { change, .. } if change.stores_setting() => Admission::Deployment,

            Submit { .. }
            | Update { .. }
            | Enqueue { .. }
            | Trigger { .. }
            | Backfill { .. }
            | Retry { .. }
            | SetCalendar { .. } => Admission::NewWork,
            Access(change) if matches!(**change, AccessChange::SetSecret { .. }) => {
                Admission::NewWork
            }

            Step { .. }
            | Publish { .. }
            | Answer { .. }
            | AnswerCall { .. }
            | EndSleep { .. }
            | Fire { .. }
            | Due { .. }
            | Drain { .. }
            | Assign { .. }
            | AssignSubmitted { .. }
            | Grant { .. }
            | Complete { .. }
            | Nack { .. }
            | NotStarted { .. }
            | Expand { .. }
            | Release { .. }
            | Resolve { .. }
            | SettleQueue { .. }
            | ChangeCalls { .. }
            | CancelById { .. }
            | Sweep { .. }
            | Move { .. }
            | Resume { .. }
            | SearchedAgain { .. }
            | SourceRead { .. }
            | Problems { .. }
            | WakeForRoom { .. } => Admission::AcceptedWork,

            Dequeue { .. }
            | Cancel { .. }
            | CancelPending { .. }
            | DeleteCall { .. }
            | CancelAll { .. }
            | Pause { .. }
            | UpdateGroupKey { .. }
            | ClearSpool { .. }
            | Retain { .. }
            | DeleteHistory { .. }
            | DeleteCalls { .. }
            | DeleteEarly { .. }
            | DeleteCalendar { .. }
            | NoticesDone { .. }
            | DismissProblem(_)
            | Shutdown { .. }
            | Start
            | Configure { .. }
            | Access(_)
            | SessionOpen { .. }
            | SessionExpire { .. }
            | SessionAbandon { .. }
            | SessionClose { .. }
            | DrainWorker { .. }
            | UndrainWorker { .. }
            | ForgetWorker { .. }
            | ResetClock { .. }
            | SetZoneData { .. }
            | SetDiskState(_)
            | Beat
            | Burst { .. }
            | Upgrade { .. }
            | Restored { .. }
            | Remembered { .. } => Admission::Relief,
        }
    }
}
