//! History that the cluster stores in addition to the run records.
//!
//! The four kinds of records answer different questions, and are kept for different times. The
//! [`ledger`] says why an occurrence got no run. [`outcomes`] say how each occurrence ended, long
//! after its run is deleted. [`minute`] has the totals for charts, and [`revisions`] has the
//! earlier definitions of a task.

pub mod ledger;
pub mod minute;
pub mod outcomes;
pub mod revisions;
