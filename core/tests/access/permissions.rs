//! The table of permissions, and what `apply` makes of it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use sched_core::access::{Access, AllowList, Principal, Role};
use sched_core::api_method::ApiMethod;
use sched_core::command::AccessChange;
use sched_core::ids::TaskRef;
use sched_core::{Command, Rejection, Reply, TaskId};

use super::commands::{command, submit};
use super::{CLUSTER_KEY, State};

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// Returns the calls of each service in the `.proto` files.
fn services() -> BTreeMap<String, BTreeSet<String>> {
    let folder = repository().join("proto/proto");
    let mut services: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for file in std::fs::read_dir(&folder).expect("the folder of the .proto files") {
        let mut service = String::new();
        for line in read(&file.expect("an entry").path()).lines().map(str::trim) {
            if let Some(rest) = line.strip_prefix("service ") {
                service = rest.trim_end_matches('{').trim().to_owned();
            }
            if let Some((name, _)) = line.strip_prefix("rpc ").and_then(|rest| rest.split_once('('))
            {
                services.entry(service.clone()).or_default().insert(name.trim().to_owned());
            }
        }
    }
    services
}

/// Members call these on the peer port, where only their certificates count.
const PEER_SERVICE: &str = "Peer";
/// The calls without a service: a path over HTTP, and what only the leader does.
const METHODS_WITHOUT_SERVICE: [ApiMethod; 2] = [ApiMethod::Metrics, ApiMethod::Internal];

#[test]
fn each_call_of_the_proto_files_has_a_permission() {
    let mut services = services();
    services.remove(PEER_SERVICE).expect("the service of peers");
    assert!(
        services.len() >= 2 && services.values().map(BTreeSet::len).sum::<usize>() > 35,
        "{services:?}"
    );
    let mut served = BTreeSet::new();
    for name in services.into_values().flatten() {
        let method = ApiMethod::from_name(&name)
            .unwrap_or_else(|| panic!("{name} is missing in core/src/api_method.rs"));
        assert!(method.permission().is_some(), "{name} has no permission");
        served.insert(method);
    }
    let others = ApiMethod::ALL.iter().copied().filter(|method| !served.contains(method));
    assert_eq!(
        others.collect::<BTreeSet<_>>(),
        BTreeSet::from(METHODS_WITHOUT_SERVICE),
        "calls without a service"
    );
    assert_eq!(ApiMethod::from_name("Internal"), None);
}

/// The documentation has the same table: a role, its calls, and those that also need access to all
/// namespaces.
#[test]
fn the_documentation_names_the_calls_of_each_role() {
    let text = read(&repository().join("docs/reference/security.md"));
    let rows = text.lines().filter_map(|line| {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        let role: Role = cells.get(1)?.trim_matches('`').parse().ok()?;
        Some((role, [*cells.get(2)?, *cells.get(3)?]))
    });
    let mut documented = BTreeSet::new();
    for (role, calls) in rows {
        for (column, names) in calls.into_iter().enumerate() {
            for name in names.split([' ', ',']).filter(|name| !name.is_empty()) {
                let method =
                    ApiMethod::from_name(name).unwrap_or_else(|| panic!("{name:?} is not a call"));
                assert!(
                    documented.insert((method, role.as_str(), column == 1)),
                    "{name} is named twice"
                );
            }
        }
    }
    let table = ApiMethod::ALL.iter().filter_map(|method| {
        let needed = method.permission()?;
        Some((*method, needed.role.as_str(), needed.everywhere))
    });
    assert_eq!(documented, table.collect());
}

#[test]
fn calls_without_a_valid_token_are_unauthenticated() {
    let mut state = State::default();
    let revoked = state.create_token(Role::Admin, AllowList::ANY, None);
    let expired = state.create_token(Role::Admin, AllowList::ANY, Some(1000));
    let Principal::Token(id) = revoked else { unreachable!("a token") };
    let revoke = Command::Access(Box::new(AccessChange::RevokeToken { id }));
    assert_eq!(state.apply_one(CLUSTER_KEY, revoke), Ok(Reply::Done));
    state.now = 1000;
    assert!(state.apply_one(CLUSTER_KEY, submit("shop")).is_ok());
    for principal in
        [revoked, expired, Principal::Token(0), Principal::Token(77), Principal::Key { epoch: 1 }]
    {
        let read = Access::read(&state.tables, principal).expect("readable");
        assert!(matches!(read, Err(Rejection::Unauthenticated { .. })), "{principal:?}: {read:?}");
        for method in ApiMethod::ALL {
            let Some(command) = command(*method, "shop", 1) else {
                continue;
            };
            let reply = state.clone().apply_one(principal, command);
            assert!(
                matches!(reply, Err(Rejection::Unauthenticated { .. })),
                "{principal:?} {method:?}: {reply:?}"
            );
        }
    }
}

/// Each role, with access to all namespaces, to the one of a task, or to another one, asks for each
/// change.
#[test]
fn each_role_can_make_its_calls_in_its_namespaces_and_no_others() {
    let mut state = State::default();
    assert!(state.apply_one(CLUSTER_KEY, submit("shop")).is_ok());
    let trigger = Command::Trigger { task: TaskRef::Id(TaskId(1)), params: Vec::new() };
    assert!(state.apply_one(CLUSTER_KEY, trigger).is_ok());
    let mut counts = BTreeMap::new();
    for role in
        [Role::Viewer, Role::Runner, Role::Submitter, Role::Operator, Role::Admin, Role::Worker]
    {
        for namespaces in
            [AllowList::ANY, AllowList::from_names(["shop"]), AllowList::from_names(["office"])]
        {
            if role == Role::Admin && !namespaces.is_any() {
                continue;
            }
            let caller = state.create_token(role, namespaces.clone(), None);
            let access = Access::read(&state.tables, caller).expect("readable").expect("valid");
            for method in ApiMethod::ALL.iter().copied() {
                let needed = method.permission();
                let has_role = needed.is_some_and(|needed| role.includes(needed.role));
                let is_allowed = has_role
                    && (namespaces.is_any() || needed.is_some_and(|needed| !needed.everywhere));
                let context = format!("{method:?} by {role} in {namespaces}");
                assert_eq!(access.check_method(method, None).is_ok(), is_allowed, "{context}");
                let in_shop = access.check_method(method, Some("shop")).is_ok();
                assert_eq!(in_shop, is_allowed && namespaces.allows("shop"), "{context}");
                let Some(asked) = command(method, "shop", 1) else {
                    continue;
                };
                let reply = state.clone().apply_one(caller, asked);
                let outcome = if !is_allowed {
                    assert!(matches!(reply, Err(Rejection::Denied { .. })), "{context}: {reply:?}");
                    "denied"
                } else if namespaces.allows("shop") {
                    let is_refused = matches!(
                        reply,
                        Err(Rejection::Denied { .. } | Rejection::Unauthenticated { .. })
                    );
                    assert!(!is_refused, "{context}: {reply:?}");
                    "allowed"
                } else {
                    // About an id, the answer is the one for an id that does not exist.
                    let missing = command(method, "shop", 88)
                        .map(|asked| state.clone().apply_one(caller, asked));
                    let worded =
                        reply.as_ref().map_err(|reject| reject.to_string().replacen('1', "88", 1));
                    let missing = missing.expect("the same call");
                    assert_eq!(worded, missing.as_ref().map_err(ToString::to_string), "{context}");
                    let is_hidden = matches!(
                        reply,
                        Err(Rejection::NotFound { .. }
                            | Rejection::UnknownName { .. }
                            | Rejection::Denied { .. })
                    );
                    assert!(
                        is_hidden || matches!(method, ApiMethod::Login | ApiMethod::Connect),
                        "{context}: {reply:?}"
                    );
                    "hidden"
                };
                *counts.entry(outcome).or_insert(0) += 1;
            }
        }
    }
    assert!(counts.len() == 3 && counts.values().all(|count| *count > 20), "{counts:?}");
}
