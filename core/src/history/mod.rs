//! History that the cluster stores in addition to the run records.
//!
//! Four kinds of records answer different questions, and are kept for different times. The
//! [`ledger`] says why an occurrence got no run. [`outcomes`] say how each occurrence ended, long
//! after its run is deleted. [`minute`] has the totals for charts, and [`revisions`] has the
//! earlier definitions of a task.
//!
//! The [`lineage`] identifies the history as a whole, so that a rewritten one is recognized.

pub mod ledger;
pub mod lineage;
pub mod minute;
pub mod outcomes;
pub mod revisions;
