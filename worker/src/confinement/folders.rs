//! The folders in which commands start: one for each namespace.

use sched_core::ids::DEFAULT_NAMESPACE;
use sched_core::text::hex;
use sched_supervisor::pre_exec::Credentials;
use sha2::{Digest, Sha256};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::{Path, PathBuf};

/// Longest name of a namespace that is used for its folder.
const PLAIN_NAME_BYTES_MAX: usize = 100;

/// The folders of a worker.
#[derive(Clone, Debug)]
pub(crate) struct WorkFolders {
    /// Folder of the default namespace.
    default: PathBuf,
    /// Contains the folders of all others. They are not below the first one, whose owner could move them.
    others: PathBuf,
}

impl WorkFolders {
    /// Returns the folders of a worker, and creates that of the default namespace.
    pub(crate) fn create(dir: &Path) -> io::Result<Self> {
        let default = dir.join("work");
        create_private_dir(&default)?;
        // Views and rules of Landlock need paths without symbolic links.
        let default = default.canonicalize()?;
        let others = default.with_file_name("namespaces");
        Ok(Self { default, others })
    }

    /// Returns folders of which only that of the default namespace is used.
    #[cfg(test)]
    pub(crate) fn with_default_dir(default: &Path) -> Self {
        Self {
            default: default.to_owned(),
            others: default.join("namespaces"),
        }
    }

    /// Returns the folder of the default namespace.
    pub(crate) fn default_dir(&self) -> &Path {
        &self.default
    }

    /// Returns the folder of a namespace, which need not exist.
    pub(crate) fn path(&self, namespace: &str) -> PathBuf {
        if namespace == DEFAULT_NAMESPACE {
            self.default.clone()
        } else {
            self.others.join(folder_name(namespace))
        }
    }

    /// Returns the folder of a namespace with its device and inode, and creates it if it is missing. It belongs to `owner`, or else to the
    /// worker's user.
    pub(crate) fn get_or_create(
        &self,
        namespace: &str,
        owner: Option<&Credentials>,
    ) -> io::Result<(PathBuf, (u64, u64))> {
        let path = self.path(namespace);
        let meta = match fs::metadata(&path) {
            Ok(meta) if meta.is_dir() => meta,
            _ => create_private_dir(&path).and_then(|()| fs::metadata(&path))?,
        };
        if let Some(owner) = owner
            && meta.uid() != owner.uid
        {
            chown(&path, Some(owner.uid), Some(owner.gid))?;
        }
        Ok((path, (meta.dev(), meta.ino())))
    }
}

fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Returns the name of a namespace's folder. Names of namespaces can contain slashes and other characters without a place in a path.
fn folder_name(namespace: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if namespace.len() <= PLAIN_NAME_BYTES_MAX && !namespace.starts_with('.') && namespace.bytes().all(is_plain) {
        return namespace.to_owned();
    }
    let hash = Sha256::digest(namespace.as_bytes());
    format!("~{}", hex(&hash[..16]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_namespace_has_its_own_folder() {
        let dir = tempfile::tempdir().unwrap();
        let folders = WorkFolders::create(dir.path()).unwrap();
        let worker = dir.path().canonicalize().unwrap();
        assert_eq!(folders.get_or_create("default", None).unwrap().0, worker.join("work"));
        assert_eq!(
            folders.get_or_create("shop-1", None).unwrap().0,
            worker.join("namespaces/shop-1")
        );
        let long = "x".repeat(200);
        let mut found = std::collections::BTreeSet::new();
        for strange in ["..", "../work", "a/b", "~1", "ä", ".hidden", &long] {
            let folder = folders.get_or_create(strange, None).unwrap().0;
            assert!(
                folder.is_dir() && folder.parent() == Some(worker.join("namespaces").as_path()),
                "{strange}"
            );
            assert!(found.insert(folder), "{strange}");
        }
    }
}
