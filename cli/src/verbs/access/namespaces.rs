//! Verbs that manage the rules of namespaces.

use sched_client::{ClientError, v1};
use sched_core::access::NamespaceRules;
use sched_core::access::egress::EgressRule;
use sched_core::ids::DEFAULT_NAMESPACE;
use sched_proto::convert::access::{explicit_allow_list, rules_from_wire, rules_to_wire};

use crate::args::access::{NamespaceVerb, SetNamespace};
use crate::error::CliError;
use crate::flags::parse_integer;
use crate::verbs::update::is_conflict;
use crate::verbs::{CommandContext, validate_names};
use crate::view::access as view;

/// Maximum number of attempts when someone else changes the rules at the same time.
const CONFLICT_RETRIES_MAX: usize = 5;

pub(in crate::verbs) async fn run_namespace_command(
    cluster: &CommandContext,
    verb: &NamespaceVerb,
) -> Result<(), CliError> {
    match verb {
        NamespaceVerb::Set(args) => set(cluster, args).await,
        NamespaceVerb::List => {
            let namespaces = cluster.client.call(v1::ListNamespacesRequest {}).await?.namespaces;
            cluster.print(&namespaces[..], view::format_namespace_table)
        }
        NamespaceVerb::Delete { names } => {
            let requests = names.iter().map(|name| {
                (name, v1::DeleteNamespaceRequest { request: None, name: name.clone() })
            });
            cluster.call_for_each(requests).await.1
        }
    }
}

async fn set(cluster: &CommandContext, args: &SetNamespace) -> Result<(), CliError> {
    // Check all flags before anything is sent.
    validate_names("name", [&args.name])?;
    validate_names("--notify", &args.notify)?;
    apply_flags(args, Default::default())?;
    for attempt in 1.. {
        let known = cluster.client.call(v1::ListNamespacesRequest {}).await?.namespaces;
        let named = |name: &str| known.iter().find(|namespace| namespace.name == name);
        let own = named(&args.name);
        let generation = own.map_or(0, |own| own.generation);
        // If the namespace has no rules yet, apply the flags to the rules that it inherits from
        // `default`.
        let rules_of = |namespace: &v1::Namespace| namespace.rules.clone().unwrap_or_default();
        let old = match (own, named(DEFAULT_NAMESPACE)) {
            (Some(own), _) => rules_of(own),
            (None, Some(default)) => {
                let rules = rules_from_wire(rules_of(default)).map_err(ClientError::Invalid)?;
                rules_to_wire(&rules.into_inherited())
            }
            (None, None) => rules_to_wire(&NamespaceRules::default()),
        };
        let rules = apply_flags(args, old)?;
        let request = v1::SetNamespaceRequest {
            request: None,
            name: args.name.clone(),
            rules: Some(rules.clone()),
            generation: Some(generation),
        };
        match cluster.client.call(request).await {
            Err(error) if attempt < CONFLICT_RETRIES_MAX && is_conflict(&error) => {}
            reply => {
                let generation = reply?.generation;
                warn_of_shared_users(&args.name, &rules, &known);
                let now = v1::Namespace { name: args.name.clone(), rules: Some(rules), generation };
                return cluster.print_one(&now, view::format_namespace_table);
            }
        }
    }
    Ok(())
}

/// Prints a warning for each other namespace whose commands may run as the same user as this
/// namespace's commands.
fn warn_of_shared_users(name: &str, rules: &v1::NamespaceRules, known: &[v1::Namespace]) {
    let users = |rules: &v1::NamespaceRules| Some(rules_from_wire(rules.clone()).ok()?.users);
    for other in known.iter().filter(|other| other.name != name) {
        let both = users(rules).zip(other.rules.as_ref().and_then(users));
        if let Some(shared) = both.and_then(|(own, others)| own.overlap(&others)) {
            crate::output::print_warning(&format!(
                "namespace {:?} also allows the users {shared}; commands of one user can read \
                 each other's files and secrets",
                other.name
            ));
        }
    }
}

/// Applies the given flags to the `old` rules, and returns the result. A rule keeps its old value
/// if its flag was not given.
fn apply_flags(
    args: &SetNamespace,
    old: v1::NamespaceRules,
) -> Result<v1::NamespaceRules, CliError> {
    Ok(v1::NamespaceRules {
        actions: parse_allow_list("--actions", &args.actions)?.unwrap_or(old.actions),
        users: parse_allow_list("--users", &args.users)?.map_or(old.users, explicit_allow_list),
        http: match args.http.as_deref() {
            None => old.http,
            Some("default") => None,
            Some(text) => {
                Some(text.parse::<EgressRule>().map_err(CliError::usage_of("--http"))?.to_string())
            }
        },
        mail_domains: parse_allow_list("--mail-domains", &args.mail_domains)?
            .unwrap_or(old.mail_domains),
        tasks_max: parse_limit("--tasks-max", args.tasks_max.as_deref())?.unwrap_or(old.tasks_max),
        running_max: parse_limit("--running-max", args.running_max.as_deref())?
            .unwrap_or(old.running_max),
        backlog_bytes_max: match args.backlog_max.as_deref() {
            None => old.backlog_bytes_max,
            Some("default") => None,
            Some(text) => Some(
                sched_document::parse_size(text).map_err(CliError::usage_of("--backlog-max"))?,
            ),
        },
        notify: match &args.notify[..] {
            [] => old.notify,
            [word] if word == sched_core::alerts::channel::NO_CHANNEL => Vec::new(),
            names => names.to_vec(),
        },
        images: parse_allow_list("--images", &args.images)?.unwrap_or(old.images),
    })
}

/// Reads a number, or the word `none`.
fn parse_limit(flag: &str, given: Option<&str>) -> Result<Option<Option<u64>>, CliError> {
    let limit = given.map(|text| (text != "none").then(|| parse_integer(text)).transpose());
    limit.transpose().map_err(CliError::usage_of(flag))
}

/// Reads a list of names, or one of the words `any` and `none`.
fn parse_allow_list(
    flag: &str,
    given: &[String],
) -> Result<Option<Option<v1::AllowList>>, CliError> {
    validate_names(flag, given)?;
    let is_word = |name: &String| name == "any" || name == "none";
    Ok(match given {
        [] => None,
        [word] if word == "any" => Some(None),
        [word] if word == "none" => Some(Some(v1::AllowList::default())),
        given if given.iter().any(is_word) => {
            let problem =
                format!("{flag}: any and none stand alone, and not in a list with others");
            return Err(CliError::Usage(problem));
        }
        given => Some(Some(v1::AllowList { names: given.to_vec() })),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allow_list_accepts_any_and_none_only_alone() {
        let list = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(ToString::to_string).collect();
            parse_allow_list("--users", &names)
        };
        let names = |names: &[&str]| v1::AllowList {
            names: names.iter().map(ToString::to_string).collect(),
        };
        assert!(matches!(list(&[]), Ok(None)));
        assert!(matches!(list(&["any"]), Ok(Some(None))));
        assert_eq!(list(&["none"]).ok(), Some(Some(Some(names(&[])))));
        assert_eq!(list(&["www", "bin"]).ok(), Some(Some(Some(names(&["www", "bin"])))));
        assert!(list(&["www", "any"]).is_err());
        assert!(list(&["a\tb"]).is_err());
    }
}
