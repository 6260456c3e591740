//! The tokens that the rules of an identity provider give, and their end.

use sched_core::access::{Access, AllowList, Grant, Person, Principal, Provider, Role, SignOnRule};
use sched_core::api_method::ApiMethod;
use sched_core::command::{AccessChange, LeaderHint};
use sched_core::{Command, CommandWithOrigin, Rejection, Reply, limits};

use super::commands::{command, submit};
use super::{CLUSTER_KEY, State};

/// A group, its role, and its only namespace.
type Rule = (&'static str, Role, Option<&'static str>);

const RULES: [Rule; 2] = [("shop", Role::Operator, Some("shop")), ("staff", Role::Viewer, None)];

pub(super) fn set_provider(generation: u64, rules: &[Rule]) -> Command {
    let rule = |&(group, role, namespace): &Rule| SignOnRule {
        claims: [("groups".into(), group.into())].into(),
        grant: Grant {
            role,
            namespaces: namespace.map_or(AllowList::ANY, |name| AllowList::from_names([name])),
            tasks: AllowList::ANY,
        },
    };
    let provider = Provider {
        issuer: "https://id".into(),
        client_id: "sched".into(),
        rules: rules.iter().map(rule).collect(),
        generation,
        ..Provider::default()
    };
    Command::Access(Box::new(AccessChange::SetProvider {
        name: "id".into(),
        provider,
        secret: None,
    }))
}

pub(super) fn sign_on(generation: u64, subject: &str, groups: &[&str]) -> Command {
    let claims = groups.iter().map(|group| ("groups".into(), (*group).into())).collect();
    let person = Person { provider: "id".into(), subject: subject.into(), claims };
    Command::Access(Box::new(AccessChange::SignOn {
        person,
        name: subject.into(),
        generation,
        hash: [1; 32],
        is_one_time: false,
    }))
}

impl State {
    fn with_provider() -> Self {
        let mut state = State::default();
        assert_eq!(state.apply_one(CLUSTER_KEY, set_provider(1, &RULES)), Ok(Reply::Done));
        state
    }

    fn sign_on(&mut self, subject: &str, groups: &[&str]) -> Principal {
        match self.apply_one(CLUSTER_KEY, sign_on(1, subject, groups)) {
            Ok(Reply::AccessToken { id }) => Principal::Token(id),
            other => panic!("no token: {other:?}"),
        }
    }

    fn is_valid(&self, principal: Principal) -> bool {
        Access::read(&self.tables, principal).expect("readable").is_ok()
    }
}

#[test]
fn a_role_does_not_spread_to_the_namespaces_of_another_rule() {
    for namespace in ["shop", "office"] {
        let mut state = State::with_provider();
        for command in [Some(submit(namespace)), command(ApiMethod::Trigger, namespace, 1)] {
            assert!(state.apply_one(CLUSTER_KEY, command.expect("a change")).is_ok());
        }
        let both = state.sign_on("ann", &["staff", "shop"]);
        let only_shop = state.sign_on("bob", &["shop"]);
        for method in ApiMethod::ALL {
            let Some(command) = command(*method, namespace, 1) else {
                continue;
            };
            let outcome = |caller| {
                state
                    .clone()
                    .apply_one(caller, command.clone())
                    .map_err(|refusal| std::mem::discriminant(&refusal))
            };
            assert_eq!(outcome(both), outcome(only_shop), "{method:?} in {namespace}");
        }
        let access = Access::read(&state.tables, both).expect("readable").expect("valid");
        assert!(access.can_access_namespace(namespace));
        assert_eq!(access.rights.can_read_sensitive_values(namespace), namespace == "shop");
    }
}

#[test]
fn a_sign_on_needs_a_node_a_rule_and_the_current_provider() {
    let mut state = State::with_provider();
    let admin = state.create_token(Role::Admin, AllowList::ANY, None);
    for (caller, group) in [(admin, "staff"), (CLUSTER_KEY, "Staff")] {
        let reply = state.apply_one(caller, sign_on(1, "ann", &[group]));
        assert!(matches!(reply, Err(Rejection::Denied { .. })), "{reply:?}");
    }
    for stale in [sign_on(0, "ann", &["staff"]), set_provider(1, &[])] {
        assert!(matches!(state.apply_one(CLUSTER_KEY, stale), Err(Rejection::Changed { .. })));
    }
}

#[test]
fn a_sign_on_that_revokes_a_token_announces_it() {
    let mut state = State::with_provider();
    for held in 0..=limits::PERSON_TOKENS_MAX {
        let item = CommandWithOrigin::from_leader(sign_on(1, "ann", &["staff"]));
        let outcome =
            state.apply(vec![CommandWithOrigin { principal: CLUSTER_KEY, ..item }]).remove(0);
        assert_eq!(
            outcome.effects.contains(&LeaderHint::AccessChanged),
            held == limits::PERSON_TOKENS_MAX
        );
    }
}

#[test]
fn tokens_end_with_their_rule_their_time_or_too_many_newer_ones() {
    let mut state = State::with_provider();
    let ann = state.sign_on("ann", &["staff", "shop"]);
    let bob = state.sign_on("bob", &["staff"]);
    let many: Vec<_> =
        (0..=limits::PERSON_TOKENS_MAX).map(|_| state.sign_on("an", &["staff"])).collect();
    assert_eq!([ann, many[0], many[1]].map(|token| state.is_valid(token)), [true, false, true]);
    assert!(state.apply_one(CLUSTER_KEY, set_provider(2, &RULES[1..])).is_ok());
    assert_eq!([ann, bob].map(|token| state.is_valid(token)), [false, true]);
    state.now = limits::SESSION_LIFETIME_MS as i64;
    assert!(state.apply_one(CLUSTER_KEY, submit("shop")).is_ok());
    assert!(!state.is_valid(bob));
}
