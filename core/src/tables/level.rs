//! The feature level, a version number for the formats that all members of a cluster can read.
//!
//! A release can read everything up to its own [`SUPPORTED_FEATURE_LEVEL_MAX`]. The state records
//! the level that the cluster uses, `SchedulerMetadata::level`. Nothing above that level is
//! proposed or written, so a member that runs the previous release can still join, follow and lead.
//! The leader raises the level when all members support the next level, and either an operator
//! requests it or a day has passed.
//!
//! To change a format, raise [`SUPPORTED_FEATURE_LEVEL_MAX`], write the old format while the
//! cluster's level is lower, and describe the level in `docs/reference/compatibility.md`.

/// Highest level that this release supports.
pub const SUPPORTED_FEATURE_LEVEL_MAX: u32 = 1;
