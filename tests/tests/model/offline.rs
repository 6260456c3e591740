//! A model of one occurrence of a local task, which its worker may start with or without the
//! cluster.
//!
//! Messages stay in the network for ever, so each can arrive late, twice or never. The worker may
//! find the occurrence due at any moment without a session, which covers clocks that are stepped in
//! both directions.

use std::collections::BTreeSet;

use stateright::{Checker, Model, Property};

const ASSIGNMENTS_MAX: u8 = 2;
const ONE_START: &str = "the occurrence starts at most once";
const ONE_RECORD: &str = "the history has the start at most once";

/// A rule that the model leaves out.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Without {
    Nothing,
    OccurrenceRecord,
    HoldingBack,
    Grant,
    WaitForTicker,
    MemoryOfReports,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum Occurrence {
    #[default]
    Ahead,
    Missed,
    Waiting,
    Assigned(u8),
    Granted,
    Adopted,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum Message {
    Run(u8),
    GrantRequest(u8),
    Granted(u8),
    Report,
    Recorded,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct State {
    cluster: Occurrence,
    assignments: u8,
    adoptions: u8,
    network: BTreeSet<Message>,
    has_session: bool,
    /// The assigned attempts that are in the journal, and those that wait for their grant.
    seen: BTreeSet<u8>,
    asking: BTreeSet<u8>,
    /// Whether the occurrence is marked as started, in memory and in the journal.
    is_marked: bool,
    is_marked_on_disk: bool,
    has_open_report: bool,
    starts: u8,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Step {
    Fire,
    Miss,
    Assign,
    TakeBack,
    Connect,
    LoseSession,
    Restart,
    StartOffline,
    Deliver(Message),
}

impl Without {
    fn deliver(self, state: &mut State, message: Message) -> Option<Message> {
        match message {
            Message::Run(token)
                if state.has_session
                    && (!state.has_open_report || self == Self::HoldingBack)
                    && state.seen.insert(token) =>
            {
                state.is_marked_on_disk |= self != Self::OccurrenceRecord;
                state.asking.insert(token);
                return Some(if self == Self::Grant && token == 1 {
                    Message::Granted(token)
                } else {
                    Message::GrantRequest(token)
                });
            }
            Message::GrantRequest(token) if state.cluster == Occurrence::Assigned(token) => {
                state.cluster = Occurrence::Granted;
                return Some(Message::Granted(token));
            }
            Message::Granted(token) if state.asking.remove(&token) => {
                state.is_marked = true;
                state.starts += 1;
            }
            Message::Report if state.cluster != Occurrence::Ahead => {
                state.adoptions +=
                    u8::from(state.cluster != Occurrence::Adopted || self == Self::MemoryOfReports);
                state.cluster = Occurrence::Adopted;
                return Some(Message::Recorded);
            }
            Message::Report if self == Self::WaitForTicker => return Some(Message::Recorded),
            Message::Recorded => {
                (state.has_open_report, state.is_marked, state.is_marked_on_disk) =
                    (false, true, true)
            }
            _ => {}
        }
        None
    }
}

impl Model for Without {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        use Step::{
            Assign, Connect, Deliver, Fire, LoseSession, Miss, Restart, StartOffline, TakeBack,
        };
        if state.starts.max(state.adoptions) < 2 {
            steps.extend([
                Fire,
                Miss,
                Assign,
                TakeBack,
                Connect,
                LoseSession,
                Restart,
                StartOffline,
            ]);
            steps.extend(state.network.iter().copied().map(Deliver));
        }
    }

    fn next_state(&self, old: &State, step: Step) -> Option<State> {
        let mut state = old.clone();
        match (step, old.cluster) {
            (Step::Fire, Occurrence::Ahead) | (Step::TakeBack, Occurrence::Assigned(_)) => {
                state.cluster = Occurrence::Waiting
            }
            (Step::Miss, Occurrence::Ahead) => state.cluster = Occurrence::Missed,
            (Step::Assign, Occurrence::Waiting) if old.assignments < ASSIGNMENTS_MAX => {
                state.assignments += 1;
                state.cluster = Occurrence::Assigned(state.assignments);
                state.network.insert(Message::Run(state.assignments));
            }
            (Step::Connect, _) => state.has_session = true,
            (Step::LoseSession | Step::Restart, _) => {
                state.has_session = false;
                state.asking.clear();
                state.is_marked =
                    if step == Step::Restart { old.is_marked_on_disk } else { old.is_marked };
            }
            (Step::StartOffline, _)
                if !old.has_session && !old.is_marked && !old.has_open_report =>
            {
                state.has_open_report = true;
                state.starts += 1;
                state.network.insert(Message::Report);
            }
            (Step::Deliver(message), _) => {
                let reply = self.deliver(&mut state, message);
                state.network.extend(reply);
            }
            _ => return None,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_START, |_, state: &State| state.starts <= 1),
            Property::always(ONE_RECORD, |_, state: &State| state.adoptions <= 1),
            Property::sometimes(
                "an offline start replaces a grant that was lost",
                |_, state: &State| {
                    state.cluster == Occurrence::Adopted
                        && state.network.contains(&Message::Granted(1))
                },
            ),
        ]
    }
}

#[test]
fn occurrence_of_a_local_task_starts_and_is_recorded_at_most_once() {
    Without::Nothing.checker().spawn_bfs().join().assert_properties();
}

#[test]
fn removing_any_offline_rule_violates_a_property() {
    for (rule, promise) in [
        (Without::OccurrenceRecord, ONE_START),
        (Without::HoldingBack, ONE_START),
        (Without::Grant, ONE_START),
        (Without::WaitForTicker, ONE_START),
        (Without::MemoryOfReports, ONE_RECORD),
    ] {
        assert!(rule.checker().spawn_bfs().join().discovery(promise).is_some(), "{rule:?}");
    }
}
