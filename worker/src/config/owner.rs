//! The rules with which a worker's owner restricts the tasks that run on that worker.
//!
//! The *owner* is whoever writes the worker's settings. The rules protect the owner's machine from
//! the authors of tasks, so the worker enforces them itself:
//!
//! - [`OwnerRules::resolve`] reads them from the settings. For the worker inside a node,
//!   [`OwnerRules::restrict_to_node`] tightens them.
//! - [`OwnerRules::with_cluster_defaults`] fills in the rules for containers and Kubernetes that
//!   the owner has left unset.
//! - [`OwnerRules::queues`] tells the leader which kinds of runs to send. Containers and Kubernetes
//!   Jobs have their own queues, so they wait for a worker that allows them.
//! - [`OwnerRules::check`] refuses a forbidden action that arrives nevertheless.

use std::collections::BTreeSet;
use std::path::PathBuf;

use sched_core::access::AllowList;
use sched_core::workers::session::ANY_QUEUE;
use sched_proto::action::{
    Action, CONTAINER_QUEUE, CommandAction, ContainerAction, HOST_NETWORK, KUBERNETES_QUEUE, Volume,
};
use serde::{Serialize, Serializer};

use super::CommonSettings;
use super::checks::{ConfigError, invalid_setting};

/// Actions that a worker executes itself.
const ACTIONS: [&str; 6] = ["command", "container", "http", "kubernetes", "mail", "sample"];

/// Extra rights that a container can have: the machine's network, and full privileges.
const PRIVILEGES: [&str; 2] = ["host-network", "privileged"];

/// Value of the setting `containers` that selects whichever engine this machine has.
const AUTO_ENGINE_KEYWORD: &str = "auto";

/// Suffix of paths that containers may only read.
const READ_ONLY_SUFFIX: &str = ":ro";

/// Value of a list setting that allows all names.
const ALLOW_ANY_KEYWORD: &str = "any";

/// Keyword that makes a list setting allow nothing.
const ALLOW_NONE_KEYWORD: &str = "none";

/// Which container engine a worker uses.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum EngineChoice {
    /// The worker runs no containers.
    #[default]
    None,
    /// The first engine on this machine that accepts a connection.
    Auto,
    /// The engine that listens on this socket.
    Socket(PathBuf),
}

impl EngineChoice {
    fn parse(text: &str) -> Result<Self, ConfigError> {
        if text == ALLOW_NONE_KEYWORD {
            return Ok(Self::None);
        }
        if text == AUTO_ENGINE_KEYWORD {
            return Ok(Self::Auto);
        }

        let path = text.strip_prefix("unix://").unwrap_or(text);
        if !path.starts_with('/') {
            let message =
                "expected auto, none, or the path of a socket, for example /var/run/docker.sock";
            return Err(invalid_setting("containers", &text, message));
        }
        Ok(Self::Socket(path.into()))
    }
}

impl Serialize for EngineChoice {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::None => to.serialize_str(ALLOW_NONE_KEYWORD),
            Self::Auto => to.serialize_str(AUTO_ENGINE_KEYWORD),
            Self::Socket(path) => to.serialize_str(&path.to_string_lossy()),
        }
    }
}

/// The restrictions that a worker's owner sets for tasks. An action must also pass the rules of its
/// task's namespace.
#[derive(Clone, PartialEq, Eq, Serialize, Debug, Default)]
pub struct OwnerRules {
    /// Kinds of actions that this worker may execute.
    #[serde(serialize_with = "serialize_allow_list")]
    pub allow_actions: AllowList,
    /// Users that commands may ask to run as.
    #[serde(serialize_with = "serialize_allow_list")]
    pub allow_users: AllowList,
    /// Whether local tasks need contact with the cluster, as all others do.
    pub online_only: bool,
    /// The engine that runs containers. This field and the following fields are `None` if the owner
    /// did not set them. Their defaults depend on the cluster, and
    /// `OwnerRules::with_cluster_defaults` fills them in.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub containers: Option<EngineChoice>,
    /// Folders and files of this machine that containers may mount. Listing a folder does not allow
    /// mounting a path inside it.
    #[serde(
        serialize_with = "serialize_optional_allow_list",
        skip_serializing_if = "Option::is_none"
    )]
    pub container_paths: Option<AllowList>,
    /// Extra privileges that a task may request for its container.
    #[serde(
        serialize_with = "serialize_optional_allow_list",
        skip_serializing_if = "Option::is_none"
    )]
    pub container_privileges: Option<AllowList>,
    /// Kubernetes namespaces in which Jobs may run.
    #[serde(
        serialize_with = "serialize_optional_allow_list",
        skip_serializing_if = "Option::is_none"
    )]
    pub kubernetes: Option<AllowList>,
}

impl OwnerRules {
    /// Checks the settings.
    ///
    /// # Errors
    /// Fails if an action, a privilege, a path or the engine is invalid.
    pub fn resolve(settings: CommonSettings) -> Result<Self, ConfigError> {
        let allow_actions = settings.allow_actions.map_or(AllowList::ANY, parse_allow_list);
        check_known_names("allow_actions", "an action", &allow_actions, &ACTIONS)?;

        let container_privileges = settings.container_privileges.map(parse_allow_list);
        if let Some(privileges) = &container_privileges {
            check_known_names("container_privileges", "a privilege", privileges, &PRIVILEGES)?;
        }

        let container_paths = settings.container_paths.map(parse_allow_list);
        if let Some(paths) = container_paths.as_ref().and_then(AllowList::names)
            && let Some(path) = paths.iter().find(|path| !path.starts_with('/'))
        {
            let message = "is not an absolute path; expected for example /srv/backup:ro";
            return Err(invalid_setting("container_paths", path, message));
        }

        let containers = settings.containers.filter(|text| !text.is_empty());
        Ok(Self {
            containers: containers.as_deref().map(EngineChoice::parse).transpose()?,
            container_paths,
            container_privileges,
            kubernetes: settings.kubernetes.map(parse_allow_list),
            online_only: settings.online_only.unwrap_or(false),
            allow_users: settings.allow_users.map_or(AllowList::ANY, parse_allow_list),
            allow_actions,
        })
    }

    /// Tightens the rules for the worker inside a node. Only stand-alone workers may run commands
    /// as root.
    ///
    /// `may_share_user` says whether commands may run under the node's own user id. If it is false,
    /// and the node cannot switch users because it is not root, `allow_actions = any` becomes
    /// `none`.
    ///
    /// # Errors
    /// Fails if `allow_users` lists root, or if `allow_actions` lists `command` although the node
    /// must not run commands.
    pub fn restrict_to_node(
        &mut self,
        is_root: bool,
        may_share_user: bool,
    ) -> Result<(), ConfigError> {
        let lists_by_name = |list: &AllowList, name| !list.is_any() && list.allows(name);
        if lists_by_name(&self.allow_users, "root") {
            let message =
                "a node runs no commands as root; start `schedworker --allow-users root` beside it";
            return Err(invalid_setting("allow_users", &self.allow_users, message));
        }

        if is_root || may_share_user {
            return Ok(());
        }

        if lists_by_name(&self.allow_actions, "command") {
            let message = "commands would have the node's user id, and could read its keys; \
                           start `schedworker` beside the node";
            return Err(invalid_setting("allow_actions", &self.allow_actions, message));
        }
        if self.allow_actions.is_any() {
            self.allow_actions = allow_nothing();
        }
        Ok(())
    }

    /// Fills in defaults for the container and Kubernetes settings. `is_own_cluster` means that the
    /// user who runs this process also owns the cluster. In that case the defaults allow
    /// everything, because a task's command could use the same container engines and credentials
    /// anyway. Otherwise, the defaults allow nothing.
    pub(crate) fn with_cluster_defaults(mut self, is_own_cluster: bool) -> Self {
        let (default_engine, default_list) = if is_own_cluster {
            (EngineChoice::Auto, AllowList::ANY)
        } else {
            (EngineChoice::None, allow_nothing())
        };

        self.containers.get_or_insert(default_engine);
        for list in
            [&mut self.container_paths, &mut self.container_privileges, &mut self.kubernetes]
        {
            list.get_or_insert_with(|| default_list.clone());
        }
        self
    }

    /// Returns the queues from which this worker can take runs.
    pub(crate) fn queues(&self) -> BTreeSet<String> {
        let has_engine =
            self.containers.as_ref().is_some_and(|engine| *engine != EngineChoice::None);
        let has_namespaces = self
            .kubernetes
            .as_ref()
            .is_some_and(|list| list.names().is_none_or(|names| !names.is_empty()));
        let other_kinds = ["command", "http", "mail", "sample"];

        let mut queues = BTreeSet::new();
        if has_engine && self.allow_actions.allows("container") {
            queues.insert(CONTAINER_QUEUE.to_owned());
        }
        if has_namespaces && self.allow_actions.allows("kubernetes") {
            queues.insert(KUBERNETES_QUEUE.to_owned());
        }
        if other_kinds.into_iter().any(|kind| self.allow_actions.allows(kind)) {
            queues.insert(ANY_QUEUE.to_owned());
        }
        queues
    }

    /// If exactly one Kubernetes namespace is allowed, returns it. That namespace is the default
    /// for Jobs that do not specify a namespace.
    pub(crate) fn sole_kubernetes_namespace(&self) -> Option<&str> {
        let names = self.kubernetes.as_ref()?.names()?;
        if names.len() == 1 { names.first().map(String::as_str) } else { None }
    }

    /// Whether Jobs may run in the given Kubernetes namespace.
    pub(crate) fn allows_jobs_in(&self, namespace: &str) -> bool {
        self.kubernetes.as_ref().is_some_and(|names| names.allows(namespace))
    }

    /// Checks an action before it starts. The error says what the owner does not allow, and names
    /// the flag that would allow it.
    pub(crate) fn check(&self, action: &Action) -> Result<(), String> {
        // Exempt `Action::Worker` from the check. A node's worker uses this action for the
        // cluster's internal work, and the rules for tasks do not apply to that work.
        let kind = action.name();
        if !matches!(action, Action::Worker(_)) && !self.allow_actions.allows(kind) {
            return Err(refusal_message("action", kind, &self.allow_actions, "--allow-actions"));
        }

        match action {
            Action::Command(CommandAction { user: Some(user), .. })
                if !self.allow_users.allows(user) =>
            {
                Err(refusal_message("user", user, &self.allow_users, "--allow-users"))
            }
            Action::Container(container) => self.check_container(container),
            _ => Ok(()),
        }
    }

    /// Checks the paths that a container mounts, and the privileges that it requests.
    fn check_container(&self, container: &ContainerAction) -> Result<(), String> {
        let nothing = allow_nothing();

        let paths = self.container_paths.as_ref().unwrap_or(&nothing);
        if let Some(volume) = container.volumes.iter().find(|volume| !may_mount(volume, paths)) {
            return Err(format!(
                "the owner of this worker does not allow containers the path {:?}, only {paths} \
                 (--container-paths)",
                volume.source
            ));
        }

        let privileges = self.container_privileges.as_ref().unwrap_or(&nothing);
        let uses_host_network = container.network.as_deref() == Some(HOST_NETWORK);
        let requests = PRIVILEGES.into_iter().zip([uses_host_network, container.privileged]);
        for (name, is_requested) in requests {
            if is_requested && !privileges.allows(name) {
                return Err(format!(
                    "the owner of this worker does not allow containers the privilege {name:?}, \
                     only {privileges} (--container-privileges)"
                ));
            }
        }
        Ok(())
    }
}

/// Whether a container may mount a volume. Only the paths of this machine are restricted.
fn may_mount(volume: &Volume, allowed_paths: &AllowList) -> bool {
    if !volume.is_path() || allowed_paths.allows(&volume.source) {
        return true;
    }
    volume.read_only && allowed_paths.allows(&format!("{}{READ_ONLY_SUFFIX}", volume.source))
}

/// Returns the message for an action or user that the owner does not allow. `noun` says which of
/// the two `name` is.
fn refusal_message(noun: &str, name: &str, allowed: &AllowList, flag: &str) -> String {
    let alternatives = match allowed.names() {
        Some(names) if names.is_empty() => " or any other".to_owned(),
        _ => format!(", only {allowed}"),
    };
    format!("the owner of this worker does not allow the {noun} {name:?}{alternatives} ({flag})")
}

/// Rejects `list` if it contains a name that is not in `known`.
fn check_known_names(
    setting: &'static str,
    noun: &str,
    list: &AllowList,
    known: &[&str],
) -> Result<(), ConfigError> {
    let Some(names) = list.names() else { return Ok(()) };
    let Some(unknown) = names.iter().find(|name| !known.contains(&name.as_str())) else {
        return Ok(());
    };

    let choices = known.join(", ");
    let message =
        format!("is not {noun}; expected {choices}, {ALLOW_ANY_KEYWORD} or {ALLOW_NONE_KEYWORD}");
    Err(invalid_setting(setting, unknown, message))
}

fn allow_nothing() -> AllowList {
    AllowList::from_names::<String>([])
}

/// Parses a list of names, or the keyword `any` or `none`. An empty list allows nothing.
fn parse_allow_list(names: Vec<String>) -> AllowList {
    let names: Vec<String> =
        names.iter().map(|name| name.trim().to_owned()).filter(|name| !name.is_empty()).collect();
    match names.as_slice() {
        [only] if only == ALLOW_ANY_KEYWORD => AllowList::ANY,
        [only] if only == ALLOW_NONE_KEYWORD => allow_nothing(),
        _ => AllowList::from_names(names),
    }
}

/// Serializes an allow list in the format that [`parse_allow_list`] reads.
fn serialize_allow_list<S: Serializer>(list: &AllowList, to: S) -> Result<S::Ok, S::Error> {
    match list.names() {
        None => to.collect_seq([ALLOW_ANY_KEYWORD]),
        Some(names) if names.is_empty() => to.collect_seq([ALLOW_NONE_KEYWORD]),
        Some(names) => to.collect_seq(names),
    }
}

/// Serializes an optional allow list in the format that [`parse_allow_list`] reads.
fn serialize_optional_allow_list<S: Serializer>(
    list: &Option<AllowList>,
    to: S,
) -> Result<S::Ok, S::Error> {
    match list {
        Some(list) => serialize_allow_list(list, to),
        None => to.serialize_none(),
    }
}

#[cfg(test)]
mod tests {
    use sched_proto::action::{HttpAction, SampleAction};

    use super::*;

    fn list(text: &str) -> Option<Vec<String>> {
        (!text.is_empty()).then(|| text.split(',').map(str::to_owned).collect())
    }

    fn rules(actions: &str, users: &str) -> OwnerRules {
        OwnerRules::resolve(CommonSettings {
            allow_actions: list(actions),
            allow_users: list(users),
            ..CommonSettings::default()
        })
        .unwrap()
    }

    fn settings_with(edit: fn(&mut CommonSettings)) -> CommonSettings {
        let mut settings = CommonSettings::default();
        edit(&mut settings);
        settings
    }

    fn command(user: Option<&str>) -> Action {
        Action::Command(CommandAction { user: user.map(str::to_owned), ..CommandAction::default() })
    }

    #[test]
    fn owner_rules_restrict_actions_and_users() {
        let http = HttpAction::default();
        let sample = SampleAction::default();
        for (rules, action, refusal) in [
            (rules("", ""), command(Some("www")), None),
            (rules("any", "none"), command(None), None),
            (
                rules("any", "none"),
                command(Some("www")),
                Some("user \"www\" or any other (--allow-users)"),
            ),
            (rules("command, http", "www,db"), command(Some("db")), None),
            (
                rules("http", "any"),
                command(None),
                Some("action \"command\", only http (--allow-actions)"),
            ),
            (rules("http", "any"), Action::Http(http), None),
            (rules("none", "any"), Action::Sample(sample), Some("or any other")),
        ] {
            match (rules.check(&action), refusal) {
                (Ok(()), None) => {}
                (Err(reason), Some(expected)) if reason.contains(expected) => {}
                (found, _) => panic!("{action:?}: {found:?}, expected {refusal:?}"),
            }
        }
    }

    #[test]
    fn node_runs_no_commands_under_its_own_user_and_none_as_root() {
        for (actions, users, is_root, may_share_user, expected) in [
            ("", "", false, false, Some("none")),
            ("http", "", false, false, Some("http")),
            ("http,command", "", false, false, None),
            ("", "", false, true, Some("any")),
            ("command", "www", true, false, Some("command")),
            ("", "www,root", true, true, None),
        ] {
            let mut rules = rules(actions, users);
            let found = rules.restrict_to_node(is_root, may_share_user).ok();
            assert_eq!(
                found.map(|()| rules.allow_actions.to_string()).as_deref(),
                expected,
                "{actions} {users}"
            );
        }
    }

    #[test]
    fn empty_list_allows_nothing() {
        for names in [vec![], vec![String::new()]] {
            assert!(!parse_allow_list(names).allows("www"));
        }
    }

    #[test]
    fn container_paths_and_privileges_follow_owner_rules() {
        let container = |edit: fn(&mut ContainerAction)| {
            let mut action = ContainerAction::default();
            edit(&mut action);
            Action::Container(action)
        };
        let volume = |source: &str, read_only| Volume {
            source: source.to_owned(),
            target: "/x".to_owned(),
            read_only,
        };
        let plain = container(|_| {});
        let on_host = container(|action| action.network = Some("host".to_owned()));
        let privileged = container(|action| action.privileged = true);
        let with = |volume| {
            let volumes = vec![volume];
            Action::Container(ContainerAction { volumes, ..ContainerAction::default() })
        };

        let settings = CommonSettings {
            container_paths: list("/srv/backup,/etc/ssl:ro"),
            container_privileges: list("host-network"),
            ..CommonSettings::default()
        };
        let rules = OwnerRules::resolve(settings).unwrap().with_cluster_defaults(false);
        let closed = OwnerRules::default().with_cluster_defaults(false);
        let own = OwnerRules::default().with_cluster_defaults(true);

        for (action, by_rules, by_default) in [
            (plain, true, true),
            (on_host, true, false),
            (privileged, false, false),
            (with(volume("cache", false)), true, true),
            (with(volume("/srv/backup", false)), true, false),
            // A path below an allowed one can be a link to anywhere.
            (with(volume("/srv/backup/x", false)), false, false),
            (with(volume("/etc/ssl", true)), true, false),
            (with(volume("/etc/ssl", false)), false, false),
        ] {
            assert_eq!(rules.check(&action).is_ok(), by_rules, "{action:?}");
            assert_eq!(closed.check(&action).is_ok(), by_default, "{action:?}");
            assert!(own.check(&action).is_ok(), "{action:?}");
        }

        assert!(!closed.allows_jobs_in("shop") && own.allows_jobs_in("shop"));
        assert_eq!(own.sole_kubernetes_namespace(), None);
        assert_eq!(
            (closed.containers, own.containers),
            (Some(EngineChoice::None), Some(EngineChoice::Auto))
        );
    }

    #[test]
    fn worker_queues_follow_allowed_actions_and_engines() {
        let queues = |actions: &str, containers: &str, kubernetes: &str| {
            let settings = CommonSettings {
                allow_actions: list(actions),
                containers: Some(containers.to_owned()),
                kubernetes: list(kubernetes),
                ..CommonSettings::default()
            };
            let queues =
                OwnerRules::resolve(settings).unwrap().with_cluster_defaults(false).queues();
            queues.into_iter().collect::<Vec<_>>().join(" ")
        };

        assert_eq!(queues("any", "none", "none"), "@any");
        assert_eq!(queues("any", "auto", "none"), "@any @container");
        assert_eq!(queues("any", "auto", "shop"), "@any @container @kubernetes");
        assert_eq!(queues("kubernetes", "auto", "shop"), "@kubernetes");
        assert_eq!(queues("command", "auto", "shop"), "@any");
        assert_eq!(queues("none", "auto", "shop"), "");
    }

    #[test]
    fn invalid_rules_are_refused() {
        for (settings, expected) in [
            (
                settings_with(|settings| settings.allow_actions = list("http,queue")),
                "expected command, container, http, kubernetes, mail, sample, any or none",
            ),
            (
                settings_with(|settings| settings.containers = Some("docker".to_owned())),
                "/var/run/docker.sock",
            ),
            (
                settings_with(|settings| settings.container_paths = list("srv")),
                "not an absolute path",
            ),
            (
                settings_with(|settings| settings.container_privileges = list("root")),
                "expected host-network, privileged, any or none",
            ),
        ] {
            let error = OwnerRules::resolve(settings).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
