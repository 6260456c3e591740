//! The pages of the dashboard, and the handlers of their forms. A page module may use the shared
//! components, but must not use another page module.

pub(super) mod actions;
pub(super) mod channels;
pub(super) mod cluster;
pub(super) mod edit;
pub(super) mod find;
pub(super) mod jobs;
pub(super) mod live;
pub(super) mod now;
pub(super) mod run;
pub(super) mod runs;
pub(super) mod sign_on;
pub(super) mod task;
pub(super) mod tasks;
pub(super) mod timeline;
pub(super) mod trigger;
pub(super) mod workers;
