//! Handlers that create, change and list tasks.

pub(crate) mod apply;
pub(crate) mod changes;
pub(crate) mod definitions;
pub(crate) mod submit;
pub(crate) mod task_filter;
pub(crate) mod task_lists;
pub(crate) mod warnings;
