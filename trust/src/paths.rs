//! Where keys and contexts are stored.
//!
//! The functions take the environment as an argument: in a program, `|name| std::env::var_os(name)`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The environment of the process.
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<OsString>;

/// Returns the file with the cluster key in a node's data folder.
pub fn cluster_key_path(data: &Path) -> PathBuf {
    data.join("keys/cluster.key")
}

/// Returns the file with the node's own key in its data folder.
pub fn node_key_path(data: &Path) -> PathBuf {
    data.join("keys/node.key")
}

/// Returns the file with the user's own cluster key, which all nodes and clients of this user on this machine share:
/// `$XDG_STATE_HOME/sched/cluster.key`. Returns `None` without a home folder.
pub fn user_cluster_key_path(environment: Environment<'_>) -> Option<PathBuf> {
    Some(xdg_base_dir(environment, "XDG_STATE_HOME", ".local/state")?.join("sched/cluster.key"))
}

/// Returns the file with the user's contexts: `$XDG_CONFIG_HOME/sched/contexts.toml`. Returns `None` without a home folder.
pub fn contexts_file_path(environment: Environment<'_>) -> Option<PathBuf> {
    Some(xdg_base_dir(environment, "XDG_CONFIG_HOME", ".config")?.join("sched/contexts.toml"))
}

/// Returns a base folder of the XDG specification, which says that relative paths are ignored.
fn xdg_base_dir(environment: Environment<'_>, variable: &str, default: &str) -> Option<PathBuf> {
    let folder = |variable| environment(variable).map(PathBuf::from).filter(|folder| folder.is_absolute());
    folder(variable).or_else(|| Some(folder("HOME")?.join(default)))
}
