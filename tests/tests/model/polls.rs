//! A worker that polls. It has no journal, and forgets an attempt when that is recorded, so this
//! model has a network: each request and each answer can arrive at any later time, any number of
//! times, or never.

use std::collections::BTreeSet;

use stateright::{Checker, Model, Property};

use crate::properties::{NO_OVERLAP, ONE_START};

const ONE_START_PER_TOKEN: &str = "no attempt starts twice";
const ATTEMPTS: usize = 2;
/// Ticks without contact after which the worker kills an attempt, and uses no answer.
const KILL_TICKS: u8 = 2;
/// Ticks of silence after which the leader takes an attempt back.
const LEASE_TICKS: u8 = 3;

/// The rule that is left out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mutant {
    None,
    OlderAnswers,
    NoConfirmation,
    NoGrant,
    NoSendTime,
    /// An entry confirms a poll even if it was appended before the poll arrived.
    EarlierEntry,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum Run {
    #[default]
    Pending,
    Assigned(usize),
    Running(usize),
    Lost(usize),
    /// Another worker has started it.
    Elsewhere,
    Finished,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum Held {
    Running,
    Finished,
    Stopped,
}

type Request = [Option<Held>; ATTEMPTS];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct Answer {
    start: Option<usize>,
    recorded: [bool; ATTEMPTS],
}

/// An entry or heartbeat of the first leader. The replies of its followers may arrive after it has
/// been deposed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Entry {
    Appended,
    OnQuorum,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct State {
    /// The entry that may confirm the newest poll.
    entry: Option<Entry>,
    run: Run,
    /// The run in the tables of a deposed leader.
    deposed: Option<Run>,
    assigned: usize,
    recorded: [bool; ATTEMPTS],
    /// Ticks since the leader has confirmed a poll.
    silence: u8,
    held: Request,
    starts: [u8; ATTEMPTS],
    /// Ticks since the last answered request was sent.
    contact: u8,
    /// The request whose answer the worker awaits.
    newest: Option<Request>,
    /// Ticks since it was sent.
    age: u8,
    is_confirmed: bool,
    /// Reports in all requests so far.
    reports: BTreeSet<(usize, Held)>,
    /// Answers that the worker would use.
    answers: BTreeSet<Answer>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Tick,
    Elect,
    Assign,
    AssignElsewhere,
    Grant,
    Expire,
    Send,
    ConfirmNewest,
    ConfirmOlder,
    Append,
    Replicate,
    AnswerByEntry,
    Record(usize, Held),
    Answer,
    AnswerAsDeposed,
    Use(Answer),
    Finish(usize),
}

struct Polling {
    at_most_once: bool,
    mutant: Mutant,
}

impl Polling {
    fn answer(&self, state: &State, run: Run) -> Option<Answer> {
        let request = state.newest?;
        let start = match run {
            Run::Running(token) => Some(token),
            Run::Assigned(token) if self.mutant == Mutant::NoGrant => Some(token),
            _ => None,
        };
        Some(Answer {
            start: start.filter(|token| request[*token].is_none()),
            recorded: std::array::from_fn(|token| {
                state.recorded[token] && request[token] > Some(Held::Running)
            }),
        })
    }

    fn tick(&self, state: &mut State) {
        for ticks in [&mut state.silence, &mut state.contact, &mut state.age] {
            *ticks = LEASE_TICKS.min(*ticks + 1);
        }
        if !self.at_most_once && state.contact >= KILL_TICKS {
            let running = state.held.iter_mut().flatten().filter(|held| **held == Held::Running);
            running.for_each(|held| *held = Held::Stopped);
        }
    }

    fn send(&self, state: &mut State) {
        state.newest = Some(state.held);
        state.age = 0;
        state.is_confirmed = false;
        state.entry = state.entry.filter(|_| self.mutant == Mutant::EarlierEntry);
        let listed = (0..ATTEMPTS).filter_map(|token| Some((token, state.held[token]?)));
        state.reports.extend(listed.filter(|(_, held)| *held != Held::Running));
        if self.mutant != Mutant::OlderAnswers {
            state.answers.clear();
        }
    }

    fn use_answer(&self, state: &mut State, answer: Answer) {
        state.newest = None;
        state.contact = if self.mutant == Mutant::NoSendTime { 0 } else { state.age };
        if let Some(token) = answer.start.filter(|token| state.held[*token].is_none()) {
            state.held[token] = Some(Held::Running);
            state.starts[token] = 2.min(state.starts[token] + 1);
        }
        (0..ATTEMPTS)
            .filter(|token| answer.recorded[*token])
            .for_each(|token| state.held[token] = None);
    }
}

impl Model for Polling {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        steps.extend([
            Step::Tick,
            Step::Elect,
            Step::Assign,
            Step::AssignElsewhere,
            Step::Grant,
            Step::Expire,
        ]);
        steps.extend([
            Step::Send,
            Step::ConfirmNewest,
            Step::ConfirmOlder,
            Step::Answer,
            Step::AnswerAsDeposed,
        ]);
        steps.extend([Step::Append, Step::Replicate, Step::AnswerByEntry]);
        steps.extend(state.reports.iter().map(|(token, held)| Step::Record(*token, *held)));
        steps.extend(state.answers.iter().copied().map(Step::Use));
        steps.extend((0..ATTEMPTS).map(Step::Finish));
    }

    fn next_state(&self, old: &State, step: Step) -> Option<State> {
        let mut new = old.clone();
        let is_in_time =
            old.age < KILL_TICKS || self.at_most_once || self.mutant == Mutant::NoSendTime;
        match (step, old.run) {
            (Step::Tick, _) => self.tick(&mut new),
            (Step::Elect, run) if old.deposed.is_none() => {
                (new.deposed, new.silence, new.is_confirmed) = (Some(run), 0, false)
            }
            (Step::Assign, Run::Pending) if old.assigned < ATTEMPTS => {
                new.run = if self.at_most_once {
                    Run::Assigned(old.assigned)
                } else {
                    Run::Running(old.assigned)
                };
                new.assigned += 1;
            }
            (Step::AssignElsewhere, Run::Pending) => new.run = Run::Elsewhere,
            (Step::Grant, Run::Assigned(token)) => new.run = Run::Running(token),
            (Step::Expire, Run::Running(token)) if self.at_most_once => new.run = Run::Lost(token),
            // At most once needs no assumption about time.
            (Step::Expire, Run::Assigned(_)) => new.run = Run::Pending,
            (Step::Expire, Run::Running(_)) if old.silence >= LEASE_TICKS => new.run = Run::Pending,
            (Step::Send, _) => self.send(&mut new),
            (Step::ConfirmNewest, _) => (new.silence, new.is_confirmed) = (0, true),
            (Step::ConfirmOlder, _) => new.silence = 0,
            (Step::Append, _) if old.entry.is_none() => new.entry = Some(Entry::Appended),
            (Step::Replicate, _) if old.entry.is_some() && old.deposed.is_none() => {
                new.entry = Some(Entry::OnQuorum)
            }
            (Step::AnswerByEntry, run) if old.entry == Some(Entry::OnQuorum) => {
                new.answers.extend(self.answer(old, old.deposed.unwrap_or(run)));
                if old.deposed.is_none() {
                    new.silence = 0;
                }
            }
            (Step::Record(token, held), run) => {
                new.recorded[token] = true;
                if [Run::Assigned(token), Run::Running(token), Run::Lost(token)].contains(&run) {
                    new.run = if held == Held::Finished { Run::Finished } else { Run::Pending };
                }
            }
            (Step::Answer, run) if old.is_confirmed => new.answers.extend(self.answer(old, run)),
            (Step::AnswerAsDeposed, _) if self.mutant == Mutant::NoConfirmation => {
                new.answers.extend(self.answer(old, old.deposed?))
            }
            (Step::Use(answer), _) if old.newest.is_some() && is_in_time => {
                self.use_answer(&mut new, answer)
            }
            (Step::Finish(token), _) if old.held[token] == Some(Held::Running) => {
                new.held[token] = Some(Held::Finished)
            }
            _ => return None,
        }
        Some(new)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(ONE_START_PER_TOKEN, |_, state| {
                state.starts.iter().all(|starts| *starts <= 1)
            }),
            Property::<Self>::always(ONE_START, |model, state| {
                !model.at_most_once
                    || state.starts.iter().sum::<u8>() + u8::from(state.run == Run::Elsewhere) <= 1
            }),
            Property::<Self>::always(NO_OVERLAP, |_, state| {
                let here = state.held.iter().filter(|held| **held == Some(Held::Running)).count();
                here + usize::from(state.run == Run::Elsewhere) <= 1
            }),
            Property::<Self>::sometimes(
                "the second attempt finishes under a new leader, and is forgotten",
                |_, state| {
                    state.run == Run::Finished
                        && state.starts[1] == 1
                        && state.deposed.is_some()
                        && state.held == Request::default()
                },
            ),
        ]
    }
}

#[test]
fn polling_worker_starts_no_attempt_twice_and_none_overlap() {
    for at_most_once in [true, false] {
        let checker = Polling { at_most_once, mutant: Mutant::None }.checker().spawn_bfs().join();
        println!(
            "model: polls, at most once: {at_most_once}: {} states",
            checker.unique_state_count()
        );
        checker.assert_properties();
    }
}

#[test]
fn removing_any_rule_of_polls_violates_a_property() {
    for (at_most_once, mutant, promise) in [
        (true, Mutant::OlderAnswers, ONE_START_PER_TOKEN),
        (true, Mutant::NoConfirmation, ONE_START_PER_TOKEN),
        (true, Mutant::EarlierEntry, ONE_START_PER_TOKEN),
        (false, Mutant::EarlierEntry, NO_OVERLAP),
        (true, Mutant::NoGrant, ONE_START),
        (false, Mutant::NoConfirmation, NO_OVERLAP),
        (false, Mutant::NoSendTime, NO_OVERLAP),
    ] {
        let checker = Polling { at_most_once, mutant }
            .checker()
            .finish_when(stateright::HasDiscoveries::AnyOf([promise].into()));
        let path = checker.spawn_bfs().join().assert_any_discovery(promise);
        println!("model: polls, {mutant:?}: {:?}", path.into_actions());
    }
}
