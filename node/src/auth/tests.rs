use sched_core::access::{AllowList, NewToken, Rights, Role};
use sched_core::command::{AccessChange, Command, CommandWithOrigin, Reply};
use sched_core::tables::MemTables;
use sched_core::{NodeId, Timestamp};
use sched_trust::{ClusterKey, Fingerprint, Secret};

use super::*;

/// The state of a cluster, with the time in milliseconds.
#[derive(Default)]
struct State {
    tables: MemTables,
    index: u64,
    now: i64,
}

impl State {
    fn apply_change(&mut self, change: AccessChange) -> Reply {
        self.index += 1;
        let items = vec![CommandWithOrigin::from_leader(Command::Access(Box::new(change)))];
        let outcomes = self.tables.apply(self.index, Timestamp::from_millis(self.now), items);
        outcomes.unwrap().remove(0).reply.unwrap()
    }

    /// Creates a token and returns it as its holder sends it.
    fn create_token(&mut self, rights: Rights, lifetime_ms: Option<u64>) -> Token {
        let secret = Secret::generate().unwrap();
        let new = NewToken {
            name: "ann".to_owned(),
            hash: secret.hash().0,
            rights,
            exchange: None,
            lifetime_ms,
            requests_per_second_max: None,
        };
        match self.apply_change(AccessChange::CreateToken(new)) {
            Reply::AccessToken { id } => Token::new(Fingerprint([0; 16]), id, secret),
            other => panic!("{other:?}"),
        }
    }

    /// Returns the error message for a token that is not valid.
    fn refusal_message(&self, token: &Token) -> String {
        match identify_token_holder(&self.tables, token) {
            Err(Rejection::Unauthenticated { problem }) => problem,
            Err(other) => panic!("{other:?}"),
            Ok(_) => panic!("{token:?} is valid"),
        }
    }
}

#[test]
fn only_the_holder_of_a_valid_token_is_authenticated() {
    let mut state = State::default();
    let valid = state.create_token(Rights::from_role(Role::Viewer), None);
    let expiring = state.create_token(Rights::from_role(Role::Viewer), Some(1000));
    let revoked = state.create_token(Rights::from_role(Role::Viewer), None);
    state.apply_change(AccessChange::RevokeToken { id: revoked.id });

    let known = identify_token_holder(&state.tables, &valid).unwrap();
    assert_eq!(known.access.principal, Principal::Token(valid.id));
    assert!(identify_token_holder(&state.tables, &expiring).is_ok());

    assert!(state.refusal_message(&revoked).contains("was revoked"));
    let unknown = Token::new(valid.cluster, 99, Secret::generate().unwrap());
    assert!(state.refusal_message(&unknown).contains("token 99"));

    state.now = 1000;
    state.apply_change(AccessChange::TokensUsed { ids: Vec::new() });
    assert!(state.refusal_message(&expiring).contains("has expired"));

    // Somebody who guesses a secret learns nothing about the token.
    for id in [valid.id, expiring.id] {
        let guessed = Token::new(valid.cluster, id, Secret::generate().unwrap());
        assert_eq!(
            state.refusal_message(&guessed),
            "the token's secret is wrong; copy the token again"
        );
    }
}

#[test]
fn each_valid_cluster_key_has_an_admin_token() {
    let [old, new, other] = [(); 3].map(|()| ClusterKey::generate().unwrap());
    let [of_old, of_new, of_other] = [&old, &new, &other].map(ClusterKey::admin_token);
    let [old_is, new_is] = [&old, &new].map(|key| key.fingerprint().0);
    let mut state = State::default();
    let keys = Keys::in_memory(old, NodeId(1)).unwrap();
    let principal = |state: &State, token| admin_principal(&state.tables, &keys, token);
    let add_key =
        |fingerprint, alone| AccessChange::AddKey { fingerprint, alone, revoke_tokens: false };
    let epoch = |epoch| Ok(Principal::Key { epoch });

    assert_eq!(principal(&state, &of_old), epoch(0), "before it is recorded");

    state.apply_change(add_key(old_is, false));
    keys.add(1, new).unwrap();
    assert!(matches!(principal(&state, &of_new), Err(Rejection::Overloaded { .. })));

    state.apply_change(add_key(new_is, false));
    assert_eq!(principal(&state, &of_old), epoch(0));
    assert_eq!(principal(&state, &of_new), epoch(1));

    state.apply_change(add_key(new_is, true));
    assert_eq!(principal(&state, &of_new), epoch(1));
    for token in [&of_old, &of_other] {
        let refusal = principal(&state, token);
        assert!(matches!(refusal, Err(Rejection::Unauthenticated { .. })), "{refusal:?}");
    }
}

#[test]
fn malformed_authorization_headers_are_refused() {
    for bearer in ["", "Bearer", "Bearer x", "Basic eDp5", "sched_", "Bearer sched_x_1_y"] {
        assert!(
            matches!(parse_bearer(bearer), Err(Rejection::Unauthenticated { .. })),
            "{bearer:?}"
        );
    }
    let token = Token::new(Fingerprint([1; 16]), 7, Secret::generate().unwrap());
    let text = token.to_text();
    for bearer in [text.as_str(), &format!("Bearer {}", *text)] {
        assert_eq!(parse_bearer(bearer).unwrap().id, 7);
    }
}

#[test]
fn request_path_maps_to_its_method() {
    for (path, expected) in [
        ("/sched.v1.Scheduler/Submit", Some(ApiMethod::Submit)),
        ("/sched.v1.Access/ListTokens", Some(ApiMethod::ListTokens)),
        ("/sched.worker.v1.WorkerGateway/Connect", Some(ApiMethod::Connect)),
        ("/metrics", Some(ApiMethod::Metrics)),
        ("/sched.v1.Scheduler/Internal", None),
        ("/sched.v1.Scheduler/", None),
        ("/ui", None),
    ] {
        assert_eq!(method_for_path(path), expected, "{path}");
    }
}

/// Each read by each role decides on the tables that it reads, so a revocation counts at once.
#[test]
fn reads_are_authorized_against_current_tables_after_revocation() {
    let mut state = State::default();
    for role in [Role::Viewer, Role::Runner, Role::Submitter, Role::Operator, Role::Worker] {
        let rights =
            Rights { namespaces: AllowList::from_names(["shop"]), ..Rights::from_role(role) };
        let token = state.create_token(rights, None);
        let access = identify_token_holder(&state.tables, &token).unwrap().access;
        let caller = Caller::from_access(access);
        for method in ApiMethod::ALL {
            let expected = caller.access.check_method(*method, None).is_ok();
            assert_eq!(
                caller.authorize(&state.tables, *method).is_ok(),
                expected,
                "{method:?} by {role}"
            );
        }

        state.apply_change(AccessChange::RevokeToken { id: token.id });
        for method in ApiMethod::ALL {
            let refusal = caller.authorize(&state.tables, *method).unwrap_err();
            assert_eq!(refusal.code(), Code::Unauthenticated, "{method:?} by {role}");
        }
    }
}

#[tokio::test]
async fn revoked_stream_ends_with_an_unauthenticated_error() {
    let (stop, stopped) = tokio::sync::oneshot::channel();
    let items = stream::iter([1, 2]).map(Ok).chain(stream::pending());
    let end = async move {
        // The sender is not dropped.
        let _ = stopped.await;
        Status::unauthenticated("revoked")
    };
    let mut answers = Box::pin(end_stream_on(items, end));
    assert_eq!(answers.next().await.unwrap().unwrap(), 1);
    assert_eq!(answers.next().await.unwrap().unwrap(), 2);
    stop.send(()).unwrap();
    assert_eq!(answers.next().await.unwrap().unwrap_err().code(), Code::Unauthenticated);
    assert!(answers.next().await.is_none());
}

#[tokio::test]
async fn unrevoked_stream_ends_after_its_last_item() {
    let items = stream::iter([Ok(1)]);
    let answers: Vec<_> = end_stream_on(items, std::future::pending()).collect().await;
    assert_eq!(answers.len(), 1);
}

#[test]
fn refused_calls_and_used_tokens_are_reported_once() {
    let mut notes = UsageLog::default();
    let now = Timestamp::from_millis(86_400_000);
    let mut state = State::default();
    let token = state.create_token(Rights::from_role(Role::Viewer), None);
    let record = crate::state::access_token(&state.tables, token.id).unwrap().unwrap();
    notes.record_token_use(token.id, &record, now);
    notes.record_token_use(token.id, &record, now);
    let used_today = AccessToken { last_used: Some(now), ..record };
    notes.record_token_use(8, &used_today, now);
    for _ in 0..3 {
        notes.record_refusal(None, None, ApiMethod::Submit);
    }
    let (refusals, tokens) = notes.take();
    assert_eq!(tokens, [token.id]);
    assert_eq!((refusals.len(), refusals[0].times), (1, 3));
    assert_eq!(notes.take(), (Vec::new(), Vec::new()));
}
