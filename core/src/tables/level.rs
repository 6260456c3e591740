//! The feature level: what all members of a cluster can read.
//!
//! A release can read everything up to its own [`SUPPORTED_FEATURE_LEVEL_MAX`]. The state records the level that the cluster uses,
//! [`SchedulerMetadata::level`]. Nothing above it is proposed or written, so a member with the release before can still join, follow and
//! lead. The leader raises the level when all members support the next one, and either an operator requests it or a day has passed.
//!
//! To change a format, raise [`SUPPORTED_FEATURE_LEVEL_MAX`], write the old format while [`SchedulerMetadata::has_feature_level`] is false,
//! and describe the level in `docs/reference/compatibility.md`.

use crate::tables::SchedulerMetadata;

/// Highest level that this release supports.
pub const SUPPORTED_FEATURE_LEVEL_MAX: u32 = 1;

impl SchedulerMetadata {
    /// Whether the cluster uses the features of a level. Only then can all members read them.
    pub fn has_feature_level(&self, level: u32) -> bool {
        self.level >= level
    }
}
