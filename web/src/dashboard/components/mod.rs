//! Building blocks for the dashboard's pages: the request and its session, calls to the node,
//! filters, table rows, charts and forms. Components never depend on pages.

pub(super) mod assets;
pub(super) mod charts;
pub(super) mod fields;
pub(super) mod format;
pub(super) mod input;
pub(super) mod items;
pub(super) mod missed;
pub(super) mod node_requests;
pub(super) mod output;
pub(super) mod param_rows;
pub(super) mod renders;
pub(super) mod request;
pub(super) mod run_form;
pub(super) mod schedule_words;
pub(super) mod search;
pub(super) mod session;
pub(super) mod sorting;
pub(super) mod steps;
pub(super) mod task_form;
pub(super) mod text;
