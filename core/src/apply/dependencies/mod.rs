//! The rules for tasks that [depend](crate::dependencies) on other tasks.

pub(crate) mod after;
pub(crate) mod follow;
pub(crate) mod needs;
