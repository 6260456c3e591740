//! An example of the command behind each call.

use std::collections::{BTreeMap, BTreeSet};

use sched_core::access::{
    AllowList, EncryptedValue, NamespaceRules, NewToken, Rights, Role, TokenExchangeTerms,
};
use sched_core::alerts::channel::Format;
use sched_core::alerts::problem::{ProblemId, ProblemKind};
use sched_core::calendar::CalendarSpec;
use sched_core::call::Call;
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
pub(super) fn command(call: Call, namespace: &str, id: u64) -> Option<Command> {
    let task = TaskRef::Id(TaskId(id));
    let run = RunId::new(TaskId(id), 1);
    let (namespace, name) = (namespace.to_owned(), "x".to_owned());
    let next = NextRun::Never;
    let access = |change| Command::Access(Box::new(change));
    Some(match call {
        Call::Submit | Call::SubmitMany => submit(&namespace),
        Call::Update => {
            let Command::Submit { spec, policy, .. } = submit(&namespace) else {
                unreachable!("a submit")
            };
            Command::Update { task, generation: 1, spec, policy, next: None, due: None }
        }
        Call::Dequeue => Command::Dequeue { task, kill: false },
        Call::Move => {
            Command::Move { task, generation: 1, schedule: Schedule::Manual, next, due: None }
        }
        Call::Pause => Command::Pause { task, until: None, note: String::new() },
        Call::Resume => Command::Resume { task, generation: 1, next, paused: None },
        Call::Trigger => Command::Trigger { task, params: Vec::new() },
        Call::Backfill => Command::Backfill {
            task,
            generation: 1,
            times: Vec::new(),
            at_once: false,
            repeat: false,
        },
        Call::DeleteHistory => {
            Command::DeleteHistory { task, runs: Vec::new(), lines_before: None }
        }
        Call::Retry => Command::Retry { run, from: None },
        Call::Answer => Command::Answer { run, name, value: "1".into() },
        Call::WriteStep => Command::Step {
            run,
            token: sched_core::AttemptToken { index: 0, position: 0 },
            name,
            action: sched_core::run::steps::StepAction::Start,
        },
        Call::Cancel => Command::Cancel { run },
        Call::CancelAll => Command::CancelAll { task, only_backfills: false },
        Call::Enqueue => {
            let calls = vec![NewCall { job: name, ..NewCall::default() }];
            Command::Enqueue { namespace, calls, new_jobs: Vec::new(), default_quota: u64::MAX }
        }
        Call::ChangeCalls => Command::ChangeCalls {
            task,
            action: SweepAction::Cancel,
            filter: CallFilter::default(),
        },
        Call::ApplyApp => {
            Command::Publish { task, add: None, remove: Vec::new(), policy: None, retires: false }
        }
        Call::Resolve => Command::Resolve { run, resolution: LostRunOutcome::Failed },
        Call::SetCalendar => Command::SetCalendar {
            namespace,
            name,
            calendar: Box::new(CalendarSpec::default()),
            generation: None,
        },
        Call::DeleteCalendar => Command::DeleteCalendar { namespace, name, generation: None },
        Call::SetSecret => access(AccessChange::SetSecret {
            namespace,
            name,
            version: 1,
            value: EncryptedValue { epoch: 0, salt: [0; 16], ciphertext: Vec::new() },
            hosts: AllowList::ANY,
        }),
        Call::DeleteSecret => access(AccessChange::DeleteSecret { namespace, name }),
        Call::SetChannel => access(AccessChange::SetChannel {
            name,
            format: Format::Slack,
            destination: String::new(),
            version: 1,
            address: EncryptedValue { epoch: 0, salt: [0; 16], ciphertext: Vec::new() },
        }),
        Call::DeleteChannel => access(AccessChange::DeleteChannel { name }),
        Call::DismissProblem => {
            Command::DismissProblem(ProblemId::new(ProblemKind::Failing, &namespace, 1))
        }
        Call::SettleQueue => Command::SettleQueue {
            namespace,
            queue: name,
            retry: true,
            until: sched_core::Timestamp::MAX,
        },
        Call::ClearSpool => Command::ClearSpool { upto: 0 },
        Call::Shutdown => Command::Shutdown { message: String::new() },
        Call::Start => Command::Start,
        Call::SetConfig => {
            Command::Configure { set: Box::new(Config::default()), unset: Vec::new() }
        }
        Call::DrainWorker => Command::DrainWorker { worker: name, note: String::new() },
        Call::UndrainWorker => Command::UndrainWorker { worker: name },
        Call::ForgetWorker => Command::ForgetWorker { worker: name },
        Call::ResetClock => Command::ResetClock { to: Timestamp::MAX },
        Call::CreateToken => access(AccessChange::CreateToken(NewToken {
            name,
            hash: [0; 32],
            rights: Rights::from_role(Role::Viewer),
            exchange: Some(TokenExchangeTerms { uses_left: 1, lifetime_ms: None }),
            lifetime_ms: None,
            calls_per_second_max: None,
        })),
        Call::RevokeToken => access(AccessChange::RevokeToken { id: 999 }),
        Call::Login => access(AccessChange::Login { hash: [0; 32], lifetime_ms: None }),
        Call::SetProvider => super::sign_on::set_provider(1, &[]),
        Call::DeleteProvider => access(AccessChange::DeleteProvider { name }),
        Call::SignOn => super::sign_on::sign_on(1, "ann", &[]),
        Call::Enter => access(AccessChange::Enter { node: NodeId(1) }),
        Call::SetNamespace => access(AccessChange::SetNamespace {
            namespace,
            rules: Box::new(NamespaceRules::default()),
            generation: None,
        }),
        Call::DeleteNamespace => access(AccessChange::DeleteNamespace { namespace }),
        Call::RotateKey => access(AccessChange::AddKey {
            fingerprint: [1; 16],
            alone: false,
            revoke_tokens: false,
        }),
        Call::Connect => Command::SessionOpen {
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
        Call::Upgrade => Command::Upgrade { level: 9, now: false },
        Call::Internal => Command::Due { runs: Vec::new() },
        // A change of members is not a command, and a logout revokes the caller's token.
        Call::ChangeMembers | Call::Logout => return None,
        // They propose the commands of other calls.
        Call::Apply | Call::ChangeRuns | Call::Poll => return None,
        Call::GetTask
        | Call::ListTasks
        | Call::GetRun
        | Call::ListSteps
        | Call::ListRuns
        | Call::Explain
        | Call::Wait
        | Call::Logs
        | Call::GetCalendar
        | Call::ListCalendars
        | Call::ListQueues
        | Call::ListRevisions
        | Call::ListOutcomes
        | Call::ListChannels
        | Call::TestChannel
        | Call::Watch
        | Call::ShowSpool
        | Call::GetConfig
        | Call::Workers
        | Call::Status
        | Call::Nodes
        | Call::Check
        | Call::Metrics
        | Call::ListTokens
        | Call::ListProviders
        | Call::ListNamespaces
        | Call::ListSecrets
        | Call::GetTrust
        | Call::Audit
        | Call::Minutes
        | Call::Timeline
        | Call::Backup
        | Call::Report => return None,
    })
}
