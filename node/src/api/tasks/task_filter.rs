//! Filters tasks by namespace, labels and name. The timeline, watchers, and the lists of tasks,
//! runs and queues all use this filter.

use std::collections::BTreeMap;

use sched_core::access::Access;
use sched_core::api_method::ApiMethod;
use sched_core::limits::NAME_BYTES_MAX;
use sched_core::task::Task;
use tonic::Status;

use crate::status;
use crate::status::ApiError;

/// A task passes this filter if it matches every field. The default filter selects every task.
#[derive(Default)]
pub(crate) struct Filter {
    pub(crate) namespace: Option<String>,
    pub(crate) labels: BTreeMap<String, String>,
    /// Lower-case substring to look for in the task's name. An empty string matches every task.
    pub(crate) text: String,
}

impl Filter {
    /// Builds a filter from the fields of a request.
    ///
    /// # Errors
    /// Fails if `text` is longer than a task name can be.
    pub(crate) fn new(
        namespace: Option<String>,
        labels: BTreeMap<String, String>,
        text: &str,
    ) -> Result<Self, Status> {
        if text.len() > NAME_BYTES_MAX {
            let message = format!("has {} bytes; names have at most {NAME_BYTES_MAX}", text.len());
            return Err(status::invalid_field("text", message));
        }

        Ok(Self {
            namespace: namespace.filter(|namespace| !namespace.is_empty()),
            labels,
            text: text.to_lowercase(),
        })
    }

    /// Whether the filter lets every task through.
    pub(crate) fn matches_all(&self) -> bool {
        self.namespace.is_none() && self.labels.is_empty() && self.text.is_empty()
    }

    /// Whether the filter lets a task through.
    pub(crate) fn matches(&self, task: &Task) -> bool {
        let spec = &task.spec;
        let name = spec.name.as_deref().unwrap_or_default();
        let namespace = self.namespace.as_ref();
        namespace.is_none_or(|namespace| *namespace == spec.namespace)
            && self.matches_name(name)
            && self.labels.iter().all(|(label, value)| spec.labels.get(label) == Some(value))
    }

    pub(crate) fn matches_name(&self, name: &str) -> bool {
        self.text.is_empty() || name.to_lowercase().contains(&self.text)
    }

    /// Checks that the caller has access to the namespace that the filter names.
    ///
    /// # Errors
    /// Fails if the caller has no access to that namespace.
    pub(crate) fn check_access(&self, access: &Access, method: ApiMethod) -> Result<(), ApiError> {
        if let Some(namespace) = &self.namespace {
            access.check_method(method, Some(namespace))?;
        }
        Ok(())
    }

    /// Returns the namespaces to scan, in order. A single `None` means one scan across all
    /// namespaces.
    pub(crate) fn namespaces_to_read(&self, access: &Access) -> Vec<Option<String>> {
        match (&self.namespace, access.rights.all_namespaces().names()) {
            (Some(namespace), _) => vec![Some(namespace.clone())],
            (None, None) => vec![None],
            (None, Some(names)) => names.iter().cloned().map(Some).collect(),
        }
    }
}
