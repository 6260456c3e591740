//! An example of the command behind each call.

use std::collections::{BTreeMap, BTreeSet};

use sched_core::access::{
    AllowList, EncryptedValue, NamespaceRules, NewToken, Rights, Role, TokenExchangeTerms,
};
use sched_core::alerts::channel::Format;
use sched_core::alerts::problem::{ProblemId, ProblemKind};
use sched_core::api_method::ApiMethod;
use sched_core::calendar::CalendarSpec;
use sched_core::command::AccessChange;
use sched_core::config::Config;
use sched_core::ids::TaskRef;
use sched_core::jobs::{CallFilter, NewCall, SweepAction};
use sched_core::run::LostRunOutcome;
use sched_core::schedule::Schedule;
use sched_core::task::{EncodedAction, NextRun, TaskSpec};
use sched_core::{Command, NodeId, RunId, TaskId, Timestamp};

pub(super) fn submit(namespace: &str) -> Command {
    let spec = TaskSpec {
        namespace: namespace.into(),
        ..TaskSpec::new(Schedule::Manual, EncodedAction::default())
    };
    Command::Submit { spec: Box::new(spec), policy: Box::default(), first: NextRun::Never }
}

/// Returns a command for a call, about a namespace or about this task and its first run; `None` for
/// calls that change nothing.
pub(super) fn command(method: ApiMethod, namespace: &str, id: u64) -> Option<Command> {
    let task = TaskRef::Id(TaskId(id));
    let run = RunId::new(TaskId(id), 1);
    let namespace = namespace.to_owned();
    let name = "x".to_owned();
    let next = NextRun::Never;
    let access = |change| Command::Access(Box::new(change));
    Some(match method {
        ApiMethod::Submit | ApiMethod::SubmitMany => submit(&namespace),
        ApiMethod::Update => {
            let Command::Submit { spec, policy, .. } = submit(&namespace) else {
                unreachable!("a submit")
            };
            Command::Update { task, generation: 1, spec, policy, next: None, due: None }
        }
        ApiMethod::Dequeue => Command::Dequeue { task, kill: false },
        ApiMethod::Move => {
            Command::Move { task, generation: 1, schedule: Schedule::Manual, next, due: None }
        }
        ApiMethod::Pause => Command::Pause { task, until: None, note: String::new() },
        ApiMethod::Resume => Command::Resume { task, generation: 1, next, paused: None },
        ApiMethod::Trigger => Command::Trigger { task, params: Vec::new() },
        ApiMethod::Backfill => Command::Backfill {
            task,
            generation: 1,
            times: Vec::new(),
            at_once: false,
            repeat: false,
        },
        ApiMethod::DeleteHistory => {
            Command::DeleteHistory { task, runs: Vec::new(), lines_before: None }
        }
        ApiMethod::Retry => Command::Retry { run, from: None },
        ApiMethod::Answer => Command::Answer { run, name, value: "1".into() },
        ApiMethod::WriteStep | ApiMethod::FinishSteps => Command::Step {
            run,
            token: sched_core::AttemptToken { index: 0, position: 0 },
            name,
            action: sched_core::run::steps::StepAction::Start,
        },
        ApiMethod::Cancel => Command::Cancel { run },
        ApiMethod::CancelAll => Command::CancelAll { task, only_backfills: false },
        ApiMethod::Enqueue => {
            let calls = vec![NewCall { job: name, ..NewCall::default() }];
            Command::Enqueue { namespace, calls, new_jobs: Vec::new() }
        }
        ApiMethod::ChangeCalls => Command::ChangeCalls {
            task,
            action: SweepAction::Cancel,
            filter: CallFilter::default(),
        },
        ApiMethod::UpdateGroupKey => {
            Command::UpdateGroupKey { task, group_key: name, change: Default::default() }
        }
        ApiMethod::DeleteCall => Command::DeleteCall { run },
        ApiMethod::CancelById => {
            Command::CancelById { namespace, external_id: name, spares_started: false }
        }
        ApiMethod::ApplyApp => {
            Command::Publish { task, add: None, remove: Vec::new(), policy: None, retires: false }
        }
        ApiMethod::Resolve => Command::Resolve { run, resolution: LostRunOutcome::Failed },
        ApiMethod::SetCalendar => Command::SetCalendar {
            namespace,
            name,
            calendar: Box::new(CalendarSpec::default()),
            generation: None,
        },
        ApiMethod::DeleteCalendar => Command::DeleteCalendar { namespace, name, generation: None },
        ApiMethod::SetSecret => access(AccessChange::SetSecret {
            namespace,
            name,
            version: 1,
            value: EncryptedValue { epoch: 0, salt: [0; 16], ciphertext: Vec::new() },
            hosts: AllowList::ANY,
        }),
        ApiMethod::DeleteSecret => access(AccessChange::DeleteSecret { namespace, name }),
        ApiMethod::SetChannel => access(AccessChange::SetChannel {
            name,
            format: Format::Slack,
            destination: String::new(),
            version: 1,
            address: EncryptedValue { epoch: 0, salt: [0; 16], ciphertext: Vec::new() },
        }),
        ApiMethod::DeleteChannel => access(AccessChange::DeleteChannel { name }),
        ApiMethod::DismissProblem => {
            Command::DismissProblem(ProblemId::new(ProblemKind::Failing, &namespace, 1))
        }
        ApiMethod::SettleQueue => Command::SettleQueue {
            namespace,
            queue: name,
            retry: true,
            until: sched_core::Timestamp::MAX,
        },
        ApiMethod::ClearSpool => Command::ClearSpool { upto: 0 },
        ApiMethod::Shutdown => Command::Shutdown { message: String::new() },
        ApiMethod::Start => Command::Start,
        ApiMethod::SetConfig => {
            Command::Configure { set: Box::new(Config::default()), unset: Vec::new() }
        }
        ApiMethod::DrainWorker => Command::DrainWorker { worker: name, note: String::new() },
        ApiMethod::UndrainWorker => Command::UndrainWorker { worker: name },
        ApiMethod::ForgetWorker => Command::ForgetWorker { worker: name },
        ApiMethod::ResetClock => Command::ResetClock { to: Timestamp::MAX },
        ApiMethod::CreateToken => access(AccessChange::CreateToken(NewToken {
            name,
            hash: [0; 32],
            rights: Rights::from_role(Role::Viewer),
            exchange: Some(TokenExchangeTerms { uses_left: 1, lifetime_ms: None }),
            lifetime_ms: None,
            requests_per_second_max: None,
        })),
        ApiMethod::RevokeToken => access(AccessChange::RevokeToken { id: 999 }),
        ApiMethod::Login => access(AccessChange::Login { hash: [0; 32], lifetime_ms: None }),
        ApiMethod::SetProvider => super::sign_on::set_provider(1, &[]),
        ApiMethod::DeleteProvider => access(AccessChange::DeleteProvider { name }),
        ApiMethod::SignOn => super::sign_on::sign_on(1, "ann", &[]),
        ApiMethod::Enter => access(AccessChange::Enter { node: NodeId(1) }),
        ApiMethod::SetNamespace => access(AccessChange::SetNamespace {
            namespace,
            rules: Box::new(NamespaceRules::default()),
            generation: None,
        }),
        ApiMethod::DeleteNamespace => access(AccessChange::DeleteNamespace { namespace }),
        ApiMethod::RotateKey => access(AccessChange::AddKey {
            fingerprint: [1; 16],
            alone: false,
            revoke_tokens: false,
        }),
        ApiMethod::Connect => Command::SessionOpen {
            worker: name,
            journal: 1,
            node: None,
            slots: 1,
            labels: BTreeMap::new(),
            held: Vec::new(),
            queues: BTreeSet::new(),
            position: None,
            openings: Vec::new(),
            dedicated: false,
            temporary: false,
        },
        ApiMethod::Upgrade => Command::Upgrade { level: 9, now: false },
        ApiMethod::Internal => Command::Due { runs: Vec::new() },
        // A change of members is not a command, and a logout revokes the caller's token.
        ApiMethod::ChangeMembers | ApiMethod::Logout => return None,
        // They propose the commands of other calls.
        ApiMethod::Apply | ApiMethod::ChangeRuns | ApiMethod::Poll => return None,
        ApiMethod::GetTask
        | ApiMethod::ListTasks
        | ApiMethod::GetRun
        | ApiMethod::ListSteps
        | ApiMethod::ListRuns
        | ApiMethod::Explain
        | ApiMethod::Wait
        | ApiMethod::Logs
        | ApiMethod::GetCalendar
        | ApiMethod::ListCalendars
        | ApiMethod::ListQueues
        | ApiMethod::ListGroupKeys
        | ApiMethod::ListRevisions
        | ApiMethod::ListOutcomes
        | ApiMethod::ListChannels
        | ApiMethod::TestChannel
        | ApiMethod::Watch
        | ApiMethod::ShowSpool
        | ApiMethod::GetConfig
        | ApiMethod::Workers
        | ApiMethod::Status
        | ApiMethod::Nodes
        | ApiMethod::Check
        | ApiMethod::Metrics
        | ApiMethod::ListTokens
        | ApiMethod::ListProviders
        | ApiMethod::ListNamespaces
        | ApiMethod::ListSecrets
        | ApiMethod::GetTrust
        | ApiMethod::Audit
        | ApiMethod::Minutes
        | ApiMethod::Timeline
        | ApiMethod::Backup
        | ApiMethod::Report => return None,
    })
}
