//! Who may do what: the table of permissions against the `.proto` files and the documentation, and
//! each call by each role.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these bans apply to the state machine, not to its tests"
)]

mod audit;
mod commands;
mod permissions;
mod sign_on;

use sched_core::access::{AllowList, NewToken, Principal, Rights, Role};
use sched_core::command::AccessChange;
use sched_core::tables::MemTables;
use sched_core::{Command, CommandWithOrigin, Outcome, Rejection, Reply, Timestamp};

/// The cluster key.
const CLUSTER_KEY: Principal = Principal::Key { epoch: 0 };

/// A state in memory, and its log index.
#[derive(Clone, Default)]
struct State {
    tables: MemTables,
    index: u64,
    now: i64,
}

impl State {
    fn apply(&mut self, items: Vec<CommandWithOrigin>) -> Vec<Outcome> {
        self.index += 1;
        let now = Timestamp::from_millis(self.now);
        let outcomes = self.tables.apply(self.index, now, items);
        outcomes.expect("tables in memory have no faults")
    }

    fn apply_one(&mut self, principal: Principal, command: Command) -> Result<Reply, Rejection> {
        let item = CommandWithOrigin { principal, ..CommandWithOrigin::from_leader(command) };
        self.apply(vec![item]).remove(0).reply
    }

    /// Creates a token and returns its principal.
    fn create_token(
        &mut self,
        role: Role,
        namespaces: AllowList,
        lifetime_ms: Option<u64>,
    ) -> Principal {
        let mut rights = Rights::from_role(role);
        rights.namespaces = namespaces;
        let token = NewToken {
            name: "ann".into(),
            hash: [1; 32],
            rights,
            exchange: None,
            lifetime_ms,
            requests_per_second_max: None,
        };
        match self
            .apply_one(CLUSTER_KEY, Command::Access(Box::new(AccessChange::CreateToken(token))))
        {
            Ok(Reply::AccessToken { id }) => Principal::Token(id),
            other => panic!("no token: {other:?}"),
        }
    }
}
