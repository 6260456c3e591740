//! Roles and rights.

use super::AllowList;
use crate::error::Rejection;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The role of a token. Each of viewer, runner, submitter, operator and admin includes the ones before it.
/// The numbers are part of the disk format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Role {
    /// Reads tasks and runs, without the values of environments, headers, inputs and payloads, and without secret addresses.
    Viewer,
    /// Also creates and changes tasks.
    Submitter,
    /// Also manages secrets, history, workers and the scheduler.
    Operator,
    /// Everything. Always with access to all namespaces.
    Admin,
    /// Connects as a worker, and nothing else.
    Worker,
    /// Joins the cluster as a node, and nothing else.
    Node,
    /// A viewer that also starts, retries and cancels runs, and reads their parameters.
    Runner,
    /// An application: a submitter that also connects as a worker of named queues.
    App,
}

impl Role {
    /// All roles.
    pub const ALL: [Role; 8] =
        [Role::Viewer, Role::Runner, Role::Submitter, Role::Operator, Role::Admin, Role::Worker, Role::Node, Role::App];

    /// Returns the role's name in API, command line and docs.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Whether the role is meant for workers. Their tokens can limit names, queues and labels, and by default do not expire.
    pub fn is_for_workers(self) -> bool {
        matches!(self, Role::Worker | Role::App)
    }

    /// Whether the role has all rights of another.
    pub fn includes(self, other: Role) -> bool {
        match self {
            Role::Admin => true,
            Role::App => other == self || other == Role::Worker || Role::Submitter.includes(other),
            Role::Operator => other == self || Role::Submitter.includes(other),
            Role::Submitter => other == self || Role::Runner.includes(other),
            Role::Runner => other == self || other == Role::Viewer,
            Role::Viewer | Role::Worker | Role::Node => other == self,
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Role::ALL.into_iter().find(|role| role.as_str() == text);
        found.ok_or_else(|| {
            let known = Role::ALL.map(Role::as_str).join(", ");
            format!("{text:?} is not a role; expected one of {known}")
        })
    }
}

/// A role, and where it applies.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Grant {
    /// Role.
    pub role: Role,
    /// Namespaces.
    pub namespaces: AllowList,
    /// Names of tasks in these namespaces, for a runner.
    pub tasks: AllowList,
}

impl Grant {
    fn includes(&self, other: &Grant) -> bool {
        self.role.includes(other.role)
            && self.namespaces.is_superset_of(&other.namespaces)
            && self.tasks.is_superset_of(&other.tasks)
    }
}

impl From<Grant> for Rights {
    fn from(Grant { role, namespaces, tasks }: Grant) -> Self {
        Self { namespaces, tasks, ..Self::from_role(role) }
    }
}

/// What the holder of a token may do.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Rights {
    /// Role.
    pub role: Role,
    /// Namespaces.
    pub namespaces: AllowList,
    /// Names of tasks in these namespaces, for a runner.
    pub tasks: AllowList,
    /// Prefixes of worker names, for a worker.
    pub workers: AllowList,
    /// Queues, for a worker.
    pub queues: AllowList,
    /// Labels, for a worker: `gpu` allows the label with every value, `zone=eu` only with this one.
    pub labels: AllowList,
    /// Further grants of a person to whom several rules apply. None of them is for all namespaces: such a grant is stored in the fields
    /// above.
    pub more: Vec<Grant>,
}

impl Rights {
    /// Returns the rights of a role without further limits.
    pub fn from_role(role: Role) -> Self {
        Self {
            role,
            namespaces: AllowList::ANY,
            tasks: AllowList::ANY,
            workers: AllowList::ANY,
            queues: AllowList::ANY,
            labels: AllowList::ANY,
            more: Vec::new(),
        }
    }

    /// Returns the rights of these grants together, unless there are none. Each role stays within its own namespaces and tasks.
    pub fn from_grants(grants: impl IntoIterator<Item = Grant>) -> Option<Self> {
        let mut kept: Vec<Grant> = Vec::new();
        for grant in grants {
            if !kept.iter().any(|other| other.includes(&grant)) {
                kept.retain(|other| !grant.includes(other));
                kept.push(grant);
            }
        }
        kept.sort_by_key(|grant| !grant.namespaces.is_any());
        let mut kept = kept.into_iter();
        let first = Self::from(kept.next()?);
        Some(Self { more: kept.collect(), ..first })
    }

    /// Returns role, namespaces and tasks of each grant.
    pub fn grants(&self) -> impl Iterator<Item = (Role, &AllowList, &AllowList)> {
        let more = self.more.iter().map(|grant| (grant.role, &grant.namespaces, &grant.tasks));
        [(self.role, &self.namespaces, &self.tasks)].into_iter().chain(more)
    }

    /// Whether a grant is for a namespace, or for some of its tasks.
    pub(crate) fn reaches(&self, namespace: &str) -> bool {
        self.grants().any(|(_, namespaces, _)| namespaces.allows(namespace))
    }

    /// Returns the namespaces of all grants.
    pub fn all_namespaces(&self) -> AllowList {
        let lists: Option<Vec<_>> = self.grants().map(|(_, namespaces, _)| namespaces.names()).collect();
        lists.map_or(AllowList::ANY, |lists| AllowList::from_names(lists.into_iter().flatten()))
    }

    /// Whether a grant includes a role for the task with a name; without a name, for the whole namespace.
    pub fn has_role(&self, needed: Role, namespace: &str, name: Option<&str>) -> bool {
        self.grants().any(|(role, namespaces, tasks)| {
            role.includes(needed)
                && namespaces.allows(namespace)
                && name.map_or(tasks.is_any(), |name| tasks.allows(name))
        })
    }

    /// Whether the holder may read the values and addresses of a namespace that are hidden from a viewer.
    pub fn can_read_sensitive_values(&self, namespace: &str) -> bool {
        self.has_role(Role::Submitter, namespace, None)
    }

    /// Checks the rights of a new token.
    pub(super) fn check(&self) -> Result<(), Rejection> {
        let role = self.role;
        // An admin can create tokens, and so could not be kept to some namespaces.
        if matches!(role, Role::Admin | Role::Node) && !self.namespaces.is_any() {
            return Err(Rejection::invalid(
                "namespaces",
                format!("the role {role} has access to all namespaces; choose another role, or no namespaces"),
            ));
        }
        for (field, list) in [("workers", &self.workers), ("queues", &self.queues), ("labels", &self.labels)] {
            if !role.is_for_workers() && !list.is_any() {
                return Err(Rejection::invalid(
                    field,
                    format!("only tokens with the role worker or app have {field}, and this one has the role {role}"),
                ));
            }
            list.check(field)?;
        }
        if !self.tasks.is_any() && role != Role::Runner {
            let problem = format!("only the role runner can be limited to tasks, and this is the role {role}");
            return Err(Rejection::invalid("tasks", problem));
        }
        // This rule ensures that access to all namespaces always means access to all tasks.
        if !self.tasks.is_any() && self.namespaces.is_any() {
            return Err(Rejection::invalid("tasks", "are names within namespaces; give these, too"));
        }
        self.tasks.check("tasks")?;
        self.namespaces.check("namespaces")
    }
}
