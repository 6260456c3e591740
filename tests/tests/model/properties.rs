//! Properties that hold in every state, and states that must be reachable, so that the former do
//! not hold trivially.

use stateright::Property;

use crate::protocol::{Delivery, Protocol};
use crate::state::{Machine, Process, Record, Run, Session, State, Token};

pub(crate) const ONE_START: &str = "an at-most-once occurrence is started at most once";
pub(crate) const NO_OVERLAP: &str = "no two attempts of an at-least-once run are alive at once";
pub(crate) const NO_NEEDLESS_KILL: &str =
    "no process is killed while its machine lives and its lease lasts";
pub(crate) const COMPLETION_COUNTS_ONCE: &str = "the completion of a token counts at most once";
pub(crate) const NO_FALSE_SUCCESS: &str =
    "a run that is finished has an attempt that ended well and counted";

pub(crate) fn protocol_properties(protocol: &Protocol) -> Vec<Property<Protocol>> {
    let mut properties = vec![
        always(COMPLETION_COUNTS_ONCE, |_, state| {
            state.attempts.iter().all(|attempt| attempt.counted <= 1)
        }),
        always(NO_NEEDLESS_KILL, |_, state| !state.needless_kill),
        always(NO_FALSE_SUCCESS, |_, state| {
            state.run != Run::Finished || has_counted_success(state)
        }),
        sometimes("the run finishes", |_, state| state.run == Run::Finished),
        sometimes(
            "an attempt that was refused is followed by another, which finishes",
            |_, state| {
                state.run == Run::Finished
                    && journals(state).any(|record| record == Record::Refused)
            },
        ),
        sometimes("both workers have started it or refused it", |_, state| {
            state
                .machines
                .iter()
                .all(|machine| machine.journal.iter().any(|record| *record != Record::None))
        }),
        sometimes("a restarted worker follows a process", |_, state| {
            let follows = |machine: &Machine| {
                !machine.down && machine.session == 0 && machine.processes.contains(&Process::Alive)
            };
            state.crashes > 0 && state.machines.iter().any(follows)
        }),
        sometimes("a session is opened again and the run finishes under it", |_, state| {
            state.run == Run::Finished
                && state.sessions.iter().any(|session| session.live && session.opened > 1)
        }),
        sometimes("it finishes after crashes and a change of leader", |protocol, state| {
            let elected =
                protocol.delivery == Delivery::AtMostOnce || state.elections == protocol.elections;
            state.run == Run::Finished && state.crashes == protocol.crashes && elected
        }),
    ];
    match protocol.delivery {
        Delivery::AtMostOnce => properties.extend([
            always(ONE_START, |_, state| state.starts <= 1),
            sometimes("it is lost", |_, state| matches!(state.run, Run::Lost(_))),
            sometimes("a lost run is reported late", |_, state| {
                uncounted_completions(state).any(|token| state.run == Run::Lost(token))
            }),
            sometimes("it is started by the last attempt there is", |protocol, state| {
                state.starts == 1
                    && state.attempts[protocol.tokens - 1].granted
                    && state.run == Run::Finished
            }),
        ]),
        Delivery::AtLeastOnce => properties.extend([
            always(NO_OVERLAP, |_, state| state.live_process_count() <= 1),
            sometimes("a completion is stale", |_, state| {
                uncounted_completions(state).any(|token| {
                    state.run.current_attempt() != Some(token) && state.run != Run::Lost(token)
                })
            }),
            sometimes("a process is alive whose session the leader may soon expire", |_, state| {
                let silent = |(machine, session): (&Machine, &Session)| {
                    session.silence > 0 && machine.processes.contains(&Process::Alive)
                };
                state.machines.iter().zip(&state.sessions).any(silent)
            }),
            sometimes("it is started again, and finishes", |_, state| {
                state.starts > 1 && state.run == Run::Finished
            }),
        ]),
    }
    if protocol.longer > 0 {
        properties.push(sometimes("a process outlives the lease of its session", |_, state| {
            state.live_process_count() == 1
                && state.sessions.iter().any(|session| session.stored > 0)
        }));
    }
    properties
}

type Predicate = fn(&Protocol, &State) -> bool;

fn always(name: &'static str, holds: Predicate) -> Property<Protocol> {
    Property::always(name, holds)
}

fn sometimes(name: &'static str, holds: Predicate) -> Property<Protocol> {
    Property::sometimes(name, holds)
}

fn journals(state: &State) -> impl Iterator<Item = Record> {
    state.machines.iter().flat_map(|machine| machine.journal)
}

/// Returns attempts whose end is on disk but did not count.
fn uncounted_completions(state: &State) -> impl Iterator<Item = Token> {
    state.attempts.iter().enumerate().filter_map(|(token, attempt)| {
        let (worker, _) = attempt.to?;
        let machine = &state.machines[worker];
        let recorded =
            !machine.down && matches!(machine.journal[token], Record::Succeeded | Record::Failed);
        (recorded && attempt.counted == 0).then_some(token)
    })
}

fn has_counted_success(state: &State) -> bool {
    state.attempts.iter().enumerate().any(|(token, attempt)| {
        attempt.counted == 1
            && attempt.to.is_some_and(|(worker, _)| {
                state.machines[worker].journal[token] == Record::Succeeded
            })
    })
}
