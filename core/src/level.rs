//! The feature level: what all members of a cluster can read.
//!
//! A release can read everything up to its own [`LEVEL`]. The state records the level that the cluster uses, [`Meta::level`]. Nothing above
//! it is proposed or written, so a member with the release before can still join, follow and lead. The leader raises the level when all
//! members support the next one, and either an operator requests it or a day has passed.
//!
//! To change a format, raise [`LEVEL`], write the old format while [`Meta::has_feature_level`] is false, and describe the level in
//! `docs/compatibility.md`.

use crate::tables::Meta;

/// Highest level that this release supports.
pub const LEVEL: u32 = 1;

impl Meta {
    /// Whether the cluster uses the features of a level. Only then can all members read them.
    pub fn has_feature_level(&self, level: u32) -> bool {
        self.level >= level
    }
}
