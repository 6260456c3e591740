//! One example of each command.

use super::*;
use sched_core::history::lineage::{Epoch, Lineage, Witness};

pub(super) fn commands() -> Vec<Command> {
    let task = TaskRef::Name { namespace: "default".into(), name: "backup".into() };
    let next = NextRun::GaveUp { retry_at: t(5000), searched_until: t(4000) };
    let rrule = Schedule::Rrule {
        rules: vec!["FREQ=DAILY".into()],
        dtstart: t(0),
        rdates: vec![t(1)],
        exdates: vec![t(2)],
        zone: "UTC".into(),
        dst: DstPolicy::Shift,
    };
    let verdict = Verdict::Snooze { delay_ms: 5, reason: "busy".into() };
    let result = RunResult {
        verdict,
        exit_code: Some(75),
        started_at: t(1),
        ended_at: t(2),
        output_tail: vec![1],
        result: vec![2],
        usage: Some(ResourceUsage { cpu_ms: 7, memory_peak_bytes: 4096 }),
        error: sched_core::run::reason::RaisedError::new("E", "p"),
    };
    let missed = MissedRange {
        first: t(1),
        last: t(2),
        count: 2,
        is_count_exact: true,
        reason: NoRunReason::BeyondGrace,
    };
    let fire = FireItem {
        task: TaskId(1),
        generation: 2,
        cursor: t(3),
        runs: vec![t(3)],
        missed: Some(missed),
        next,
        closed: Some(CalendarSkippedRange {
            first: t(3),
            last: t(4),
            count: 2,
            calendar: "holidays".into(),
        }),
        calendars: 7,
    };
    vec![
        Command::Submit {
            spec: Box::new(spec()),
            policy: Box::new(policy()),
            first: NextRun::At(t(5)),
        },
        Command::Dequeue { task: TaskRef::Id(TaskId(1)), kill: true },
        Command::Move { task: task.clone(), generation: 1, schedule: rrule, next, due: None },
        Command::Move {
            task: task.clone(),
            generation: 1,
            schedule: Schedule::Before { event: t(10), before_ms: 5 },
            next,
            due: None,
        },
        Command::Trigger { task: task.clone(), params: vec![("K".into(), "v".into())] },
        Command::Retry { run: RUN, from: Some("s".into()) },
        Command::Cancel { run: RUN },
        Command::Pause { task: task.clone(), until: Some(t(7)), note: "n".into() },
        Command::Backfill {
            task: TaskRef::Id(TaskId(7)),
            generation: 2,
            times: vec![t(1), t(2)],
            at_once: true,
            repeat: true,
        },
        Command::SearchedAgain { task: TaskId(7), generation: 2, next },
        Command::SetCalendar {
            namespace: "default".into(),
            name: "holidays".into(),
            calendar: Box::new(calendar()),
            generation: Some(0),
        },
        Command::DeleteCalendar {
            namespace: "default".into(),
            name: "holidays".into(),
            generation: None,
        },
        Command::Resume {
            task,
            generation: 2,
            next: NextRun::Never,
            paused: Some(MissedRange {
                first: t(1),
                last: t(2),
                count: 3,
                is_count_exact: true,
                reason: NoRunReason::BeyondGrace,
            }),
        },
        Command::ClearSpool { upto: 9 },
        Command::Shutdown { message: "m".into() },
        Command::Start,
        Command::Drain { items: vec![SpoolReleaseItem { seq: 1, generation: 2, next }] },
        Command::Fire { leader_since: t(1), items: vec![fire] },
        Command::Due { runs: vec![RUN] },
        Command::Assign { items: vec![AssignItem::new(RUN, SESSION)] },
        Command::Grant { run: RUN, token: TOKEN, session: SESSION, position: Some(POSITION) },
        Command::Complete {
            run: RUN,
            token: TOKEN,
            session: SESSION,
            position: Some(POSITION),
            result: Box::new(result),
        },
        Command::Nack { run: RUN, token: TOKEN, session: SESSION, reason: "full".into() },
        Command::NotStarted {
            run: RUN,
            token: TOKEN,
            session: SESSION,
            position: None,
            reason: "no contact".into(),
        },
        Command::Resolve { run: RUN, resolution: LostRunOutcome::Finished },
        Command::ResetClock { to: t(5) },
        Command::SetZoneData { version: "2026f".into() },
        Command::SessionOpen {
            worker: "w".into(),
            journal: 5,
            node: Some(NodeId(7)),
            slots: 8,
            labels: BTreeMap::from([("gpu".into(), "yes".into())]),
            held: vec![(RUN, TOKEN)],
            queues: BTreeSet::from(["images".into()]),
            position: Some(POSITION),
            openings: vec![7, 8],
            dedicated: false,
            temporary: false,
        },
        Command::SessionExpire { session: SESSION, opened_at_position: TOKEN, silent_ms: 11_000 },
        Command::SessionAbandon { session: SESSION },
        Command::SessionClose { session: SESSION, opened_at_position: TOKEN, kept: [RUN].into() },
        Command::DrainWorker { worker: "w".into(), note: "disk".into() },
        Command::UndrainWorker { worker: "w".into() },
        Command::ForgetWorker { worker: "w".into() },
        Command::Expand { run: RUN, generation: 2, workers: ["w".into()].into() },
        Command::Release {
            run: RUN,
            generation: 2,
            time_before_jitter: Some(t(950)),
            needed: vec![NeededOccurrence {
                task: TaskId(3),
                generation: 4,
                at: Some(t(900)),
                is_partial: true,
            }],
        },
        Command::Retain { expired: vec![TaskId(1)], oldest: vec![TaskId(2)], requests_until: t(9) },
        Command::Update {
            task: TaskRef::Id(TaskId(7)),
            generation: 3,
            spec: Box::new(spec()),
            policy: Box::new(policy()),
            next: Some(NextRun::At(t(5))),
            due: Some(sched_core::command::DueOccurrences {
                range: MissedRange {
                    first: t(1),
                    last: t(3),
                    count: 2,
                    is_count_exact: true,
                    reason: NoRunReason::BeyondGrace,
                },
                handled: 4,
            }),
        },
        Command::Configure {
            set: Box::new(config()),
            unset: vec!["keep_ended_tasks".into(), "grace".into()],
        },
        Command::DeleteHistory {
            task: TaskRef::Id(TaskId(7)),
            runs: vec![1, 2],
            lines_before: Some(t(4)),
        },
        Command::Beat,
        Command::NoticesDone { numbers: vec![1, 2] },
        Command::DismissProblem(problem().id),
        Command::SettleQueue { namespace: "n".into(), queue: "q".into(), retry: true, until: t(1) },
        Command::Problems {
            open: vec![(problem().id, problem().report)],
            close: vec![problem().id],
            review: vec![problem().id],
        },
        Command::Upgrade { level: 2, now: true },
        Command::Restored { message: "m".into(), at: t(5) },
        Command::Remembered {
            witness: Witness::Worker("w".into()),
            lineage: Lineage(vec![Epoch {
                number: 1,
                id: 2,
                first_at: Some(t(3)),
                last_index: 3,
                last_at: t(4),
            }]),
        },
        Command::SourceRead {
            namespace: "default".into(),
            name: "holidays".into(),
            generation: 8,
            problem: Some("p".into()),
        },
        Command::Burst { has_more: true },
        Command::AssignSubmitted {
            session: SessionId(AttemptToken { index: 3, position: 1 }),
            grant: true,
        },
    ]
    .into_iter()
    .chain(changes().into_iter().map(|change| Command::Access(Box::new(change))))
    .chain([Command::CancelAll { task: TaskRef::Id(TaskId(1)), only_backfills: true }])
    .chain(jobs::commands())
    .chain(jobs::step_commands())
    .collect()
}

fn changes() -> Vec<AccessChange> {
    let namespace = String::from("shop");
    let name = String::from("db");
    vec![
        AccessChange::CreateToken(NewToken {
            name: "ann".into(),
            hash: [1; 32],
            rights: rights(),
            exchange: Some(EXCHANGE),
            lifetime_ms: Some(2),
            requests_per_second_max: Some(3),
        }),
        AccessChange::RevokeToken { id: 7 },
        AccessChange::Login { hash: [2; 32], lifetime_ms: Some(43_200_000) },
        AccessChange::Enter { node: NodeId(7) },
        AccessChange::SetNamespace {
            namespace: namespace.clone(),
            rules: Box::new(rules()),
            generation: Some(0),
        },
        AccessChange::DeleteNamespace { namespace: namespace.clone() },
        AccessChange::SetSecret {
            namespace: namespace.clone(),
            name: name.clone(),
            version: 1,
            value: sealed_value(),
            hosts: AllowList::ANY,
        },
        AccessChange::SetChannel {
            name: "ops".into(),
            format: sched_core::alerts::channel::Format::Slack,
            destination: "https://x".into(),
            version: 1,
            address: sealed_value(),
        },
        AccessChange::DeleteChannel { name: "ops".into() },
        AccessChange::DeleteSecret { namespace: namespace.clone(), name: name.clone() },
        AccessChange::AddKey { fingerprint: [3; 16], alone: true, revoke_tokens: true },
        AccessChange::KeyStored { node: NodeId(7), epoch: 1 },
        AccessChange::SetProvider {
            name: "id".into(),
            provider: provider(),
            secret: Some(sealed_value()),
        },
        AccessChange::DeleteProvider { name: "id".into() },
        AccessChange::SignOn {
            person: person(),
            name: "ann".into(),
            generation: 2,
            hash: [1; 32],
            is_one_time: true,
        },
        AccessChange::SealAgain { namespace, name, version: 1, value: sealed_value() },
        AccessChange::TokensUsed { ids: vec![7] },
        AccessChange::RequestsRefused(vec![Refusal {
            principal: None,
            address: Some([10, 0, 0, 1].into()),
            method: ApiMethod::GetTask,
            times: 5,
        }]),
        AccessChange::BackupMade {
            principal: sched_core::access::Principal::Token(7),
            name: "ann".into(),
            address: Some([10, 0, 0, 1].into()),
            content: sched_core::access::BackupContent::WithKey,
        },
    ]
}
