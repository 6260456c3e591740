use super::*;
use crate::command::AccessChange;
use crate::limits;

#[test]
fn rules_of_a_namespace_limit_its_tasks() {
    let rules = NamespaceRules {
        users: AllowList::from_names(["www", "root"]),
        http: Some("public".parse().unwrap()),
        mail_domains: AllowList::from_names(["example.org"]),
        images: AllowList::from_names(["ghcr.io/acme/"]),
        ..NamespaceRules::default()
    };
    let only_http =
        NamespaceRules { actions: AllowList::from_names(["http"]), ..NamespaceRules::default() };

    let command = |user| ActionSummary::Command { user };
    let default = NamespaceRules::default();
    let http = |host| ActionSummary::Http { host };
    let mail = |to| ActionSummary::Mail { to };
    let container = |image| ActionSummary::Container { image };
    let kubernetes = |images| ActionSummary::Kubernetes { images };

    for (rules, activity) in [
        (&rules, command(None)),
        (&rules, command(Some("www"))),
        (&rules, http("example.org")),
        (&rules, mail(&["a@example.org", "b@EXAMPLE.org"])),
        (&rules, ActionSummary::Worker),
        (&rules, container("ghcr.io/acme/backup:1.4")),
        (&default, http("127.0.0.1")),
        (&default, command(None)),
    ] {
        assert_eq!(rules.check("shop", activity), Ok(()), "{activity:?}");
    }

    for (rules, activity, part) in [
        (&rules, command(Some("db")), "user \"db\", only root, www"),
        (&rules, http("10.0.0.1"), "rule is http public"),
        (&rules, mail(&["a%example.com@example.org"]), "only example.org"),
        (&rules, mail(&["a@example.org", "b@example.com"]), "\"example.com\", only example.org"),
        (
            &rules,
            kubernetes(&["ghcr.io/acme/backup", "alpine"]),
            "image \"alpine\", only ghcr.io/acme/",
        ),
        (&only_http, ActionSummary::Worker, "action \"worker\", only http"),
        (&only_http, command(None), "action \"command\", only http"),
        // Without commands, private addresses are out of reach by default.
        (&only_http, http("127.0.0.1"), "rule is http public"),
        (&default, http("169.254.169.254"), "link-local"),
        (&default, command(Some("www")), "user \"www\" or any other"),
    ] {
        match rules.check("shop", activity) {
            Err(Rejection::Denied { problem }) if problem.contains(part) => {}
            found => panic!("{activity:?}: {found:?}, expected {part:?}"),
        }
    }
}

fn rules_with_users(users: AllowList) -> NamespaceRules {
    NamespaceRules { users, ..NamespaceRules::default() }
}

#[test]
fn root_is_allowed_only_by_a_list_that_names_it_and_no_user_is_inherited() {
    for (users, expected) in [
        (AllowList::ANY, false),
        (AllowList::from_names(["www"]), false),
        (AllowList::from_names(["www", "root"]), true),
        (AllowList::from_names(["www", "00"]), true),
    ] {
        let own = rules_with_users(users);
        let inherited = own.clone().into_inherited();
        let allows = |rules: &NamespaceRules, user: &str| {
            rules.check("shop", ActionSummary::Command { user: Some(user) }).is_ok()
        };

        for root in ["root", "0", "000", "+0", "-0"] {
            assert_eq!(allows(&own, root), expected, "{root} by {}", own.users);
            assert!(!allows(&inherited, root), "{root} by {}", inherited.users);
        }
        assert!(allows(&own, "www") && !allows(&inherited, "www"));
    }
}

#[test]
fn refusal_of_an_action_says_who_can_allow_it() {
    let actions = AllowList::from_names(["mail"]);
    let rules = NamespaceRules { actions, ..NamespaceRules::default() };
    let expected = "the namespace does not allow the action \"worker\", only mail; an admin of the \
                    cluster can allow it with `schedcli namespace set`";
    assert_eq!(rules.check("shop", ActionSummary::Worker), Err(denied_error(expected)));
}

#[test]
fn refusal_of_a_user_names_the_command_that_allows_it() {
    let none = AllowList::from_names::<String>([]);
    let www = AllowList::from_names(["www"]);
    for (users, namespace, user, refusal, arguments) in [
        (&none, "shop", "db", "\"db\" or any other", "shop --users db"),
        (&www, "shop", "0", "\"root\", only www", "shop --users www,root"),
        (&www, "a;b", "$(id)", "\"$(id)\", only www", "NS --users USER,…"),
        (
            &AllowList::ANY,
            "shop",
            "root",
            "\"root\", which `any` does not include",
            "shop --users root,USER,…",
        ),
    ] {
        let found = rules_with_users(users.clone())
            .check(namespace, ActionSummary::Command { user: Some(user) });
        let expected = format!(
            "the namespace does not allow the user {refusal}; an admin can allow it with \
             `schedcli namespace set {arguments}`"
        );
        assert_eq!(found, Err(denied_error(expected)));
    }
}

#[test]
fn refusals_are_counted_for_a_limited_number_of_callers() {
    let mut refusals = RefusalCounter::default();
    assert!(refusals.take().is_none());
    for id in 0..10_000 {
        refusals.record(Some(Principal::Token(id)), None, ApiMethod::Submit);
        refusals.record(Some(Principal::Token(1)), None, ApiMethod::Submit);
    }

    let Some(AccessChange::RequestsRefused(counts)) = refusals.take() else { panic!("no report") };
    assert_eq!(counts.len(), limits::REFUSAL_RECORDS_PER_MINUTE_MAX + 1);
    assert_eq!(counts.iter().map(|refusal| refusal.times).sum::<u64>(), 20_000);
    let of = |principal| {
        counts.iter().find(|refusal| refusal.principal == principal).map(|found| found.times)
    };
    assert_eq!(of(Some(Principal::Token(1))), Some(10_001));
    assert_eq!(of(None), Some(10_000 - limits::REFUSAL_RECORDS_PER_MINUTE_MAX as u64));
    assert!(refusals.take().is_none(), "a new minute");
}

#[test]
fn higher_roles_include_lower_roles() {
    let included = |role: Role| Role::ALL.map(|other| u8::from(role.includes(other)));
    assert_eq!(included(Role::Viewer), [1, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(included(Role::Runner), [1, 1, 0, 0, 0, 0, 0, 0]);
    assert_eq!(included(Role::Submitter), [1, 1, 1, 0, 0, 0, 0, 0]);
    assert_eq!(included(Role::Operator), [1, 1, 1, 1, 0, 0, 0, 0]);
    assert_eq!(included(Role::Admin), [1; 8]);
    assert_eq!(included(Role::App), [1, 1, 1, 0, 0, 1, 0, 1]);
    assert_eq!(included(Role::Worker), [0, 0, 0, 0, 0, 1, 0, 0]);
    assert_eq!(included(Role::Node), [0, 0, 0, 0, 0, 0, 1, 0]);
}
