//! Roles and rights.
//!
//! A *role* decides which API methods a caller may use. A *grant* is a role together with the
//! namespaces and tasks in which it applies. It is unrelated to the command `Grant`, which lets a
//! worker start an attempt.
//!
//! The *rights* of a token are its grants, and the limits for workers that use it. Most tokens have
//! one grant, which is stored in the fields of `Rights` itself. A person who signs on can get
//! several, and `Rights::grants` returns them all.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::AllowList;
use crate::error::{Rejection, reject_if};

/// The role of a token. Five roles form a hierarchy, in which a higher role includes all lower
/// roles: viewer, runner, submitter, operator, admin. The order of the variants is part of the disk
/// format.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, strum::IntoStaticStr, strum::Display,
)]
#[strum(serialize_all = "lowercase")]
pub enum Role {
    /// Can read tasks and runs. Environment values, header values, inputs, payloads and secret URLs
    /// are hidden from this role.
    Viewer,
    /// Has the rights of `Runner`, and can also create and change tasks.
    Submitter,
    /// Has the rights of `Submitter`, and can also manage secrets, history, workers and the
    /// scheduler.
    Operator,
    /// Can do everything, and always has access to all namespaces.
    Admin,
    /// May connect as a worker, but may do nothing else.
    Worker,
    /// Allows joining the cluster as a node, and nothing else.
    Node,
    /// Has the rights of a viewer, and may also start, retry and cancel runs, and read their
    /// parameters.
    Runner,
    /// The role for applications. It has the rights of `Submitter`, and can also connect as a
    /// worker that serves named queues.
    App,
}

impl Role {
    /// All roles.
    pub const ALL: [Role; 8] = [
        Role::Viewer,
        Role::Runner,
        Role::Submitter,
        Role::Operator,
        Role::Admin,
        Role::Worker,
        Role::Node,
        Role::App,
    ];

    /// Returns the role's name in API, command line and docs.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Whether the role is meant for workers. A token with such a role can be limited to certain
    /// worker names, queues and labels, and by default it does not expire.
    pub fn is_for_workers(self) -> bool {
        matches!(self, Role::Worker | Role::App)
    }

    /// Whether this role has all the rights that `other` has.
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

impl FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let role = Role::ALL.into_iter().find(|role| role.as_str() == text);
        role.ok_or_else(|| {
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
    /// Namespaces in which the role applies.
    pub namespaces: AllowList,
    /// Names of the tasks to which the role applies. Only the role `runner` can be limited to
    /// certain tasks.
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
    /// Namespaces in which the role applies.
    pub namespaces: AllowList,
    /// Names of the tasks to which the role applies. Only the role `runner` can be limited to
    /// certain tasks.
    pub tasks: AllowList,
    /// A worker that uses this token must have a name that starts with one of these prefixes.
    pub workers: AllowList,
    /// Queues that a worker with this token may serve.
    pub queues: AllowList,
    /// Labels that a worker with this token may have. The entry `gpu` allows that label with any
    /// value, and `zone=eu` allows only the value `eu`.
    pub labels: AllowList,
    /// Additional grants, for a person who matches several sign-on rules. A grant for all
    /// namespaces is never in this list, because it is stored in `role` and `namespaces` instead.
    pub more: Vec<Grant>,
}

impl Rights {
    /// Returns the full rights of `role`, with no restrictions on namespaces, tasks, workers,
    /// queues or labels.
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

    /// Combines several grants into one set of rights. Each role still applies only to the
    /// namespaces and tasks of its own grant. Returns `None` if `grants` is empty.
    pub fn from_grants(grants: impl IntoIterator<Item = Grant>) -> Option<Self> {
        // Drop each grant that another grant includes.
        let mut kept: Vec<Grant> = Vec::new();
        for grant in grants {
            if !kept.iter().any(|other| other.includes(&grant)) {
                kept.retain(|other| !grant.includes(other));
                kept.push(grant);
            }
        }

        // A grant for all namespaces sorts first, because it must not end up in `more`.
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

    /// Returns role, namespaces and tasks of each grant whose role includes `needed`.
    pub(super) fn grants_with_role(
        &self,
        needed: Role,
    ) -> impl Iterator<Item = (Role, &AllowList, &AllowList)> {
        self.grants().filter(move |(role, ..)| role.includes(needed))
    }

    /// Whether any grant covers the namespace, or at least some of its tasks.
    pub(crate) fn reaches(&self, namespace: &str) -> bool {
        self.grants().any(|(_, namespaces, _)| namespaces.allows(namespace))
    }

    /// Returns the namespaces of all grants.
    pub fn all_namespaces(&self) -> AllowList {
        let lists: Option<Vec<_>> =
            self.grants().map(|(_, namespaces, _)| namespaces.names()).collect();
        match lists {
            Some(lists) => AllowList::from_names(lists.into_iter().flatten()),
            // At least one grant is for all namespaces.
            None => AllowList::ANY,
        }
    }

    /// Whether any grant gives the role `needed` for the task `name`. If `name` is `None`, the
    /// grant must cover the whole namespace.
    pub fn has_role(&self, needed: Role, namespace: &str, name: Option<&str>) -> bool {
        self.grants().any(|(role, namespaces, tasks)| {
            role.includes(needed)
                && namespaces.allows(namespace)
                && name.map_or(tasks.is_any(), |name| tasks.allows(name))
        })
    }

    /// Whether the token's holder may read the sensitive values in a namespace, such as payloads
    /// and secret URLs. These values are hidden from viewers.
    pub fn can_read_sensitive_values(&self, namespace: &str) -> bool {
        self.has_role(Role::Submitter, namespace, None)
    }

    /// Checks the rights of a new token.
    pub(super) fn check(&self) -> Result<(), Rejection> {
        let role = self.role;

        // The roles `Admin` and `Node` must have access to all namespaces. An admin could bypass a
        // restriction anyway, by creating a new token.
        reject_if(
            matches!(role, Role::Admin | Role::Node) && !self.namespaces.is_any(),
            "namespaces",
            format_args!(
                "the role {role} has access to all namespaces; choose another role, or no \
                 namespaces"
            ),
        )?;

        let worker_lists =
            [("workers", &self.workers), ("queues", &self.queues), ("labels", &self.labels)];
        for (field, list) in worker_lists {
            reject_if(
                !role.is_for_workers() && !list.is_any(),
                field,
                format_args!(
                    "only tokens with the role worker or app have {field}, and this one has the \
                     role {role}"
                ),
            )?;
            list.check(field)?;
        }

        let is_limited_to_tasks = !self.tasks.is_any();
        reject_if(
            is_limited_to_tasks && role != Role::Runner,
            "tasks",
            format_args!(
                "only the role runner can be limited to tasks, and this is the role {role}"
            ),
        )?;

        // Rights that are limited to certain tasks must also be limited to certain namespaces. That
        // way, access to all namespaces always implies access to all tasks.
        reject_if(
            is_limited_to_tasks && self.namespaces.is_any(),
            "tasks",
            "are names within namespaces; give these, too",
        )?;

        self.tasks.check("tasks")?;
        self.namespaces.check("namespaces")
    }
}
