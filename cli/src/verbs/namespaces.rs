//! Verbs on the rules of namespaces.

use super::update::is_conflict;
use super::{CommandContext, call_for_each, validate_names};
use crate::args::access::{NamespaceVerb, SetNamespace};
use crate::error::CliError;
use crate::flags::parse_integer;
use crate::view::access as view;
use sched_client::{ClientError, v1};
use sched_core::access::NamespaceRules;
use sched_core::egress::EgressRule;
use sched_core::ids::DEFAULT_NAMESPACE;
use sched_proto::convert::access::{explicit_allow_list, rules_from_wire, rules_to_wire};

/// How often the rules are read again because they changed in between.
const CONFLICT_RETRIES_MAX: usize = 5;

pub(super) async fn run_namespace_command(cluster: &CommandContext, verb: &NamespaceVerb) -> Result<(), CliError> {
    match verb {
        NamespaceVerb::Set(args) => set(cluster, args).await,
        NamespaceVerb::List => list(cluster).await,
        NamespaceVerb::Delete { names } => {
            let client = &cluster.client;
            let named = names.iter().map(|name| (name.as_str(), name.as_str()));
            let one = |name: &str| {
                let name = name.to_owned();
                async move { client.call(v1::DeleteNamespaceRequest { request: None, name }).await }
            };
            call_for_each(named, one).await.1
        }
    }
}

async fn list(cluster: &CommandContext) -> Result<(), CliError> {
    let namespaces = cluster.client.call(v1::ListNamespacesRequest {}).await?.namespaces;
    cluster.print(&namespaces, |namespaces| view::format_namespace_table(namespaces))
}

async fn set(cluster: &CommandContext, args: &SetNamespace) -> Result<(), CliError> {
    let change = RulesChange::from_args(args)?;
    for attempt in 1.. {
        let known = cluster.client.call(v1::ListNamespacesRequest {}).await?.namespaces;
        let named = |name: &str| known.iter().find(|namespace| namespace.name == name);
        let own = named(&args.name);
        let generation = own.map_or(0, |own| own.generation);
        // Until now, a namespace without rules has followed `default`. It begins with these.
        let rules_of = |namespace: &v1::Namespace| namespace.rules.clone().unwrap_or_default();
        let rules = change.apply(match (own, named(DEFAULT_NAMESPACE)) {
            (Some(own), _) => rules_of(own),
            (None, Some(default)) => {
                let rules = rules_from_wire(rules_of(default)).map_err(ClientError::Invalid)?;
                rules_to_wire(&rules.into_inherited())
            }
            (None, None) => rules_to_wire(&NamespaceRules::default()),
        });
        let set = cluster.client.set_namespace(&args.name, rules.clone(), Some(generation));
        match set.await {
            Err(error) if attempt < CONFLICT_RETRIES_MAX && is_conflict(&error) => {}
            generation => {
                let generation = generation?;
                warn_of_shared_users(&args.name, &rules, &known);
                let now = v1::Namespace { name: args.name.clone(), rules: Some(rules), generation };
                return cluster.print(&now, |now| view::format_namespace_table(std::slice::from_ref(now)));
            }
        }
    }
    Ok(())
}

/// Warns of other namespaces that allow one of the same users.
fn warn_of_shared_users(name: &str, rules: &v1::NamespaceRules, known: &[v1::Namespace]) {
    let users = |rules: &v1::NamespaceRules| Some(rules_from_wire(rules.clone()).ok()?.users);
    for other in known.iter().filter(|other| other.name != name) {
        let both = users(rules).zip(other.rules.as_ref().and_then(users));
        if let Some(shared) = both.and_then(|(own, others)| own.overlap(&others)) {
            crate::output::print_message(&format!(
                "schedcli: warning: namespace {:?} also allows the users {shared}; commands of one user can read each other's files and secrets",
                other.name
            ));
        }
    }
}

/// New values for some rules; `None` leaves a rule as it is.
struct RulesChange {
    actions: Option<Option<v1::AllowList>>,
    users: Option<Option<v1::AllowList>>,
    http: Option<Option<String>>,
    mail_domains: Option<Option<v1::AllowList>>,
    tasks_max: Option<Option<u64>>,
    running_max: Option<Option<u64>>,
    notify: Option<Vec<String>>,
    images: Option<Option<v1::AllowList>>,
}

impl RulesChange {
    /// Reads the flags, checking all of them before anything is sent.
    fn from_args(args: &SetNamespace) -> Result<Self, CliError> {
        validate_names("name", std::slice::from_ref(&args.name))?;
        validate_names("--notify", &args.notify)?;
        Ok(Self {
            actions: parse_allow_list("--actions", &args.actions)?,
            users: parse_allow_list("--users", &args.users)?.map(explicit_allow_list),
            http: match args.http.as_deref() {
                None => None,
                Some("default") => Some(None),
                Some(text) => {
                    let read = text.parse::<EgressRule>();
                    let reach = read.map_err(|problem| CliError::Usage(format!("--http: {problem}")))?;
                    Some(Some(reach.to_string()))
                }
            },
            mail_domains: parse_allow_list("--mail-domains", &args.mail_domains)?,
            tasks_max: parse_limit("--tasks-max", args.tasks_max.as_deref())?,
            running_max: parse_limit("--running-max", args.running_max.as_deref())?,
            notify: match &args.notify[..] {
                [] => None,
                [word] if word == sched_core::channel::NO_CHANNEL => Some(Vec::new()),
                names => Some(names.to_vec()),
            },
            images: parse_allow_list("--images", &args.images)?,
        })
    }

    fn apply(&self, old: v1::NamespaceRules) -> v1::NamespaceRules {
        v1::NamespaceRules {
            actions: self.actions.clone().unwrap_or(old.actions),
            users: self.users.clone().unwrap_or(old.users),
            http: self.http.clone().unwrap_or(old.http),
            mail_domains: self.mail_domains.clone().unwrap_or(old.mail_domains),
            tasks_max: self.tasks_max.unwrap_or(old.tasks_max),
            running_max: self.running_max.unwrap_or(old.running_max),
            notify: self.notify.clone().unwrap_or(old.notify),
            images: self.images.clone().unwrap_or(old.images),
        }
    }
}

/// Reads a number, or the word `none`.
fn parse_limit(flag: &str, given: Option<&str>) -> Result<Option<Option<u64>>, CliError> {
    let limit = given.map(|text| (text != "none").then(|| parse_integer(text)).transpose());
    limit.transpose().map_err(|problem| CliError::Usage(format!("{flag}: {problem}")))
}

/// Reads a list of names, or one of the words `any` and `none`.
fn parse_allow_list(flag: &str, given: &[String]) -> Result<Option<Option<v1::AllowList>>, CliError> {
    validate_names(flag, given)?;
    let is_word = |name: &String| name == "any" || name == "none";
    Ok(match given {
        [] => None,
        [word] if word == "any" => Some(None),
        [word] if word == "none" => Some(Some(v1::AllowList::default())),
        given if given.iter().any(is_word) => {
            let problem = format!("{flag}: any and none stand alone, and not in a list with others");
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
        let names = |names: &[&str]| v1::AllowList { names: names.iter().map(ToString::to_string).collect() };
        assert!(matches!(list(&[]), Ok(None)));
        assert!(matches!(list(&["any"]), Ok(Some(None))));
        assert_eq!(list(&["none"]).ok(), Some(Some(Some(names(&[])))));
        assert_eq!(list(&["www", "bin"]).ok(), Some(Some(Some(names(&["www", "bin"])))));
        assert!(list(&["www", "any"]).is_err());
        assert!(list(&["a\tb"]).is_err());
    }
}
