use super::*;
use crate::command::AccessChange;
use crate::limits;

#[test]
fn rules_of_a_namespace_limit_its_tasks() {
    let rules = NamespaceRules {
        users: AllowList::from_names(["www", "root"]),
        programs: AllowList::from_names(["/usr/bin/backup"]),
        http: Some("public".parse().unwrap()),
        mail_domains: AllowList::from_names(["example.org"]),
        images: AllowList::from_names(["ghcr.io/acme/"]),
        ..NamespaceRules::default()
    };
    let only_http = NamespaceRules {
        actions: AllowList::from_names(["http"]),
        ..NamespaceRules::default()
    };
    let command = |program, user| ActionSummary::Command { program, user };
    // (rules, activity, part of the refusal)
    for (rules, activity, refusal) in [
        (&rules, command("/usr/bin/backup", None), None),
        (&rules, command("/usr/bin/backup", Some("www")), None),
        (
            &rules,
            command("/usr/bin/backup", Some("db")),
            Some("user \"db\", only root, www"),
        ),
        (
            &rules,
            command("/usr/bin/backup", Some("root")),
            Some("never run as root"),
        ),
        (&rules, command("/usr/bin/backup", Some("0")), Some("never run as root")),
        (
            &rules,
            command("/bin/sh", None),
            Some("program \"/bin/sh\", only /usr/bin/backup"),
        ),
        (&rules, ActionSummary::Http { host: "example.org" }, None),
        (
            &rules,
            ActionSummary::Http { host: "10.0.0.1" },
            Some("rule is http public"),
        ),
        (
            &rules,
            ActionSummary::Mail {
                to: &["a@example.org", "b@EXAMPLE.org"],
            },
            None,
        ),
        (
            &rules,
            ActionSummary::Mail {
                to: &["a@example.org", "b@example.com"],
            },
            Some("\"example.com\", only to example.org"),
        ),
        (&rules, ActionSummary::Worker, None),
        (
            &rules,
            ActionSummary::Container {
                image: "ghcr.io/acme/backup:1.4",
            },
            None,
        ),
        (
            &rules,
            ActionSummary::Kubernetes {
                images: &["ghcr.io/acme/backup", "alpine"],
            },
            Some("image \"alpine\", only ghcr.io/acme/"),
        ),
        (&only_http, ActionSummary::Worker, Some("action \"worker\", only http")),
        (
            &only_http,
            command("/bin/sh", None),
            Some("action \"command\", only http"),
        ),
        // Without commands, private addresses are out of reach by default.
        (
            &only_http,
            ActionSummary::Http { host: "127.0.0.1" },
            Some("rule is http public"),
        ),
        (
            &NamespaceRules::default(),
            ActionSummary::Http { host: "127.0.0.1" },
            None,
        ),
        (
            &NamespaceRules::default(),
            ActionSummary::Http {
                host: "169.254.169.254",
            },
            Some("link-local"),
        ),
        (&NamespaceRules::default(), command("/bin/sh", None), None),
        (
            &NamespaceRules::default(),
            command("/bin/sh", Some("www")),
            Some("user \"www\", only none"),
        ),
    ] {
        match (rules.check(activity), refusal) {
            (Ok(()), None) => {}
            (Err(Reject::Denied { problem }), Some(part)) if problem.contains(part) => {}
            (found, _) => panic!("{activity:?}: {found:?}, expected {refusal:?}"),
        }
    }
}

#[test]
fn refusals_are_counted_for_a_limited_number_of_callers() {
    let mut refusals = RefusalCounter::default();
    assert!(refusals.take().is_none());
    for id in 0..10_000 {
        refusals.record(Some(Principal::Token(id)), None, Call::Submit);
        refusals.record(Some(Principal::Token(1)), None, Call::Submit);
    }
    let Some(AccessChange::CallsRefused(counts)) = refusals.take() else {
        panic!("no report")
    };
    assert_eq!(counts.len(), limits::REFUSALS_MAX + 1);
    assert_eq!(counts.iter().map(|refusal| refusal.times).sum::<u64>(), 20_000);
    let of = |principal| {
        counts
            .iter()
            .find(|refusal| refusal.principal == principal)
            .map(|found| found.times)
    };
    assert_eq!(of(Some(Principal::Token(1))), Some(10_001));
    assert_eq!(of(None), Some(10_000 - limits::REFUSALS_MAX as u64));
    assert!(refusals.take().is_none(), "a new minute");
}

#[test]
fn higher_roles_include_lower_roles() {
    let included = |role: Role| Role::ALL.map(|other| u8::from(role.includes(other)));
    assert_eq!(included(Role::Viewer), [1, 0, 0, 0, 0, 0]);
    assert_eq!(included(Role::Submitter), [1, 1, 0, 0, 0, 0]);
    assert_eq!(included(Role::Operator), [1, 1, 1, 0, 0, 0]);
    assert_eq!(included(Role::Admin), [1; 6]);
    assert_eq!(included(Role::Worker), [0, 0, 0, 0, 1, 0]);
    assert_eq!(included(Role::Node), [0, 0, 0, 0, 0, 1]);
}
