//! Verbs that manage the rules of namespaces.

use sched_client::{ClientError, v1};
use sched_core::access::NamespaceRules;
use sched_core::access::egress::EgressRule;
use sched_core::ids::DEFAULT_NAMESPACE;
use sched_document::parse_size;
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
            let (_, outcome) = cluster.call_for_each(requests).await;
            outcome
        }
    }
}

/// Reads the rules of a namespace, applies the flags, and writes the rules back. Starts again if
/// someone else has changed the rules in between.
async fn set(cluster: &CommandContext, args: &SetNamespace) -> Result<(), CliError> {
    // Check all flags before anything is sent.
    validate_names("name", [&args.name])?;
    validate_names("--notify", &args.notify)?;
    apply_flags(args, Default::default())?;

    for attempt in 1.. {
        let namespaces = cluster.client.call(v1::ListNamespacesRequest {}).await?.namespaces;
        let stored = namespaces.iter().find(|namespace| namespace.name == args.name);
        let old_rules = match stored {
            Some(stored) => stored.rules.clone().unwrap_or_default(),
            None => inherited_rules(&namespaces)?,
        };
        let rules = apply_flags(args, old_rules)?;

        let request = v1::SetNamespaceRequest {
            request: None,
            name: args.name.clone(),
            rules: Some(rules.clone()),
            // The write fails if the generation, which counts changes, differs from the one that
            // was read. 0 demands that the namespace has no rules yet.
            generation: Some(stored.map_or(0, |stored| stored.generation)),
        };
        let generation = match cluster.client.call(request).await {
            Err(error) if attempt < CONFLICT_RETRIES_MAX && is_conflict(&error) => continue,
            reply => reply?.generation,
        };

        warn_of_shared_users(&args.name, &rules, &namespaces);
        let changed = v1::Namespace {
            name: args.name.clone(),
            rules: Some(rules),
            generation,
            ..Default::default()
        };
        return cluster.print_one(&changed, view::format_namespace_table);
    }
    Ok(())
}

/// Returns the rules that a namespace without rules of its own inherits from `default`.
fn inherited_rules(namespaces: &[v1::Namespace]) -> Result<v1::NamespaceRules, CliError> {
    let default = namespaces.iter().find(|namespace| namespace.name == DEFAULT_NAMESPACE);
    let Some(default) = default else {
        return Ok(rules_to_wire(&NamespaceRules::default()));
    };

    let wire_rules = default.rules.clone().unwrap_or_default();
    let rules = rules_from_wire(wire_rules).map_err(ClientError::Invalid)?;
    Ok(rules_to_wire(&rules.into_inherited()))
}

/// Prints a warning for each other namespace whose commands may run as the same user as this
/// namespace's commands.
fn warn_of_shared_users(name: &str, rules: &v1::NamespaceRules, namespaces: &[v1::Namespace]) {
    let users_of = |rules: &v1::NamespaceRules| Some(rules_from_wire(rules.clone()).ok()?.users);

    for other in namespaces.iter().filter(|other| other.name != name) {
        if let Some(users) = users_of(rules)
            && let Some(other_users) = other.rules.as_ref().and_then(users_of)
            && let Some(shared) = users.overlap(&other_users)
        {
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
    let actions = parse_allow_list("--actions", &args.actions)?;
    let users = parse_allow_list("--users", &args.users)?;
    let http = match args.http.as_deref() {
        None => old.http,
        Some("default") => None,
        Some(text) => {
            let rule = text.parse::<EgressRule>().map_err(CliError::usage_of("--http"))?;
            Some(rule.to_string())
        }
    };
    let mail_domains = parse_allow_list("--mail-domains", &args.mail_domains)?;

    let tasks_max = parse_limit("--tasks-max", args.tasks_max.as_deref())?;
    let running_max = parse_limit("--running-max", args.running_max.as_deref())?;
    let backlog_bytes_max = match args.backlog_max.as_deref() {
        None => old.backlog_bytes_max,
        Some("default") => None,
        Some(text) => Some(parse_size(text).map_err(CliError::usage_of("--backlog-max"))?),
    };

    let notify = match &args.notify[..] {
        [] => old.notify,
        [word] if word == sched_core::alerts::channel::NO_CHANNEL => Vec::new(),
        names => names.to_vec(),
    };
    let images = parse_allow_list("--images", &args.images)?;

    Ok(v1::NamespaceRules {
        actions: actions.unwrap_or(old.actions),
        users: users.map_or(old.users, explicit_allow_list),
        http,
        mail_domains: mail_domains.unwrap_or(old.mail_domains),
        tasks_max: tasks_max.unwrap_or(old.tasks_max),
        running_max: running_max.unwrap_or(old.running_max),
        backlog_bytes_max,
        notify,
        images: images.unwrap_or(old.images),
    })
}

/// Reads a number, or the word `none`. Returns `None` if the flag was not given, and `Some(None)`
/// for no limit.
fn parse_limit(flag: &str, text: Option<&str>) -> Result<Option<Option<u64>>, CliError> {
    match text {
        None => Ok(None),
        Some("none") => Ok(Some(None)),
        Some(text) => {
            let limit: u64 = parse_integer(text).map_err(CliError::usage_of(flag))?;
            Ok(Some(Some(limit)))
        }
    }
}

/// Reads a list of names, or one of the words `any` and `none`. Returns `None` if the flag was not
/// given, and `Some(None)` for `any`.
fn parse_allow_list(
    flag: &str,
    names: &[String],
) -> Result<Option<Option<v1::AllowList>>, CliError> {
    validate_names(flag, names)?;

    let is_keyword = |name: &String| name == "any" || name == "none";
    Ok(match names {
        [] => None,
        [word] if word == "any" => Some(None),
        [word] if word == "none" => Some(Some(v1::AllowList::default())),
        names if names.iter().any(is_keyword) => {
            let message =
                format!("{flag}: any and none stand alone, and not in a list with others");
            return Err(CliError::Usage(message));
        }
        names => Some(Some(v1::AllowList { names: names.to_vec() })),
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
