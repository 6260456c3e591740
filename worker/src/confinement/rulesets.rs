//! Rules of Landlock that hide the worker's files. Building them takes up to 20 ms, so they are used for all commands until a folder above a
//! hidden file changes.

use parking_lot::Mutex;
use sched_supervisor::Ruleset;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

/// Namespaces whose rules are kept. Each costs some KiB of the kernel's memory.
const CACHED_RULESETS_MAX: usize = 64;

/// What the rules depend on.
#[derive(PartialEq, Eq, Debug)]
struct HiddenPathsState {
    /// The hidden files that exist, except for those in a hidden folder.
    hidden: Vec<PathBuf>,
    /// Device, inode, number of subfolders and last change of each folder above them. Only the last one always changes, but it can be some
    /// milliseconds behind.
    folders: Vec<(u64, u64, u64, i64, i64)>,
}

/// See the [module](self).
#[derive(Debug)]
pub(super) struct RulesetCache {
    /// Files and folders. They need not exist.
    hidden: Vec<PathBuf>,
    /// By the folder that remains visible.
    kept: Mutex<BTreeMap<PathBuf, (HiddenPathsState, Arc<Ruleset>)>>,
}

impl RulesetCache {
    pub(super) fn new(hidden: Vec<PathBuf>) -> Self {
        Self {
            hidden,
            kept: Mutex::default(),
        }
    }

    /// Returns the rules for commands that start in the folder `shown`.
    pub(super) fn get_or_build(&self, shown: &Path) -> io::Result<Arc<Ruleset>> {
        let state = HiddenPathsState::scan(&self.hidden)?;
        // Others wait: they need the same rules.
        let mut kept = self.kept.lock();
        if let Some((known, rules)) = kept.get(shown)
            && *known == state
        {
            return Ok(rules.clone());
        }
        let rules = Arc::new(Ruleset::with_hidden_paths(&state.hidden, shown)?);
        if kept.len() >= CACHED_RULESETS_MAX {
            kept.clear();
        }
        kept.insert(shown.to_owned(), (state, rules.clone()));
        Ok(rules)
    }
}

impl HiddenPathsState {
    fn scan(hidden: &[PathBuf]) -> io::Result<Self> {
        // Mounted secrets are symbolic links that change.
        let all: BTreeSet<PathBuf> = hidden.iter().filter_map(|path| path.canonicalize().ok()).collect();
        // The worker's own files change all the time, but their folder hides them already.
        let is_covered = |path: &PathBuf| path.ancestors().skip(1).any(|folder| all.contains(folder));
        let hidden: Vec<PathBuf> = all.iter().filter(|path| !is_covered(path)).cloned().collect();
        let above: BTreeSet<&Path> = hidden.iter().flat_map(|path| path.ancestors().skip(1)).collect();
        let folders = above.into_iter().map(|folder| {
            let meta = fs::metadata(folder)?;
            Ok((meta.dev(), meta.ino(), meta.nlink(), meta.ctime(), meta.ctime_nsec()))
        });
        let folders = folders.collect::<io::Result<_>>()?;
        Ok(Self { hidden, folders })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ruleset_is_rebuilt_when_hidden_file_appears() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().canonicalize().unwrap();
        let (work, token) = (top.join("data/work"), top.join("token"));
        fs::create_dir_all(&work).unwrap();
        let rulesets = RulesetCache::new(vec![top.join("data"), token.clone()]);
        let first = match rulesets.get_or_build(&work) {
            Ok(rules) => rules,
            Err(e) => {
                println!("skipped: the kernel has no Landlock: {e}");
                return;
            }
        };
        assert_eq!(
            HiddenPathsState::scan(&rulesets.hidden).unwrap().hidden,
            [top.join("data")]
        );
        fs::write(&token, "secret").unwrap();
        let second = rulesets.get_or_build(&work).unwrap();
        assert!(!Arc::ptr_eq(&first, &second));
        let nested = HiddenPathsState::scan(&[token.clone(), work, top.join("data")]).unwrap();
        assert_eq!(nested.hidden, [top.join("data"), token]);
    }
}
