//! Paths of the files that store keys and saved logins (contexts).
//!
//! The functions take the environment as an argument. Programs pass
//! `|name| std::env::var_os(name)`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// A function that looks up an environment variable by name.
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<OsString>;

/// Returns the file with the cluster key in a node's data folder.
pub fn cluster_key_path(data: &Path) -> PathBuf {
    data.join("keys/cluster.key")
}

/// Returns the path of the node's own key file in the data folder `data`.
pub fn node_key_path(data: &Path) -> PathBuf {
    data.join("keys/node.key")
}

/// Returns the path of the user's own cluster key, `$XDG_STATE_HOME/sched/cluster.key`. All nodes
/// and clients that the user runs on this machine share that key. Returns `None` if the user has no
/// home folder.
pub fn user_cluster_key_path(environment: Environment<'_>) -> Option<PathBuf> {
    let state_dir = xdg_base_dir(environment, "XDG_STATE_HOME", ".local/state")?;
    Some(state_dir.join("sched/cluster.key"))
}

/// Returns the path of the file with the user's saved logins (contexts):
/// `$XDG_CONFIG_HOME/sched/contexts.toml`. Returns `None` if the user has no home folder.
pub fn contexts_file_path(environment: Environment<'_>) -> Option<PathBuf> {
    let config_dir = xdg_base_dir(environment, "XDG_CONFIG_HOME", ".config")?;
    Some(config_dir.join("sched/contexts.toml"))
}

/// Returns the XDG base folder that `variable` names, or else `default` within the home folder.
/// Ignores relative paths, as the XDG specification requires.
fn xdg_base_dir(environment: Environment<'_>, variable: &str, default: &str) -> Option<PathBuf> {
    if let Some(folder) = absolute_path_in(environment, variable) {
        return Some(folder);
    }

    let home = absolute_path_in(environment, "HOME")?;
    Some(home.join(default))
}

/// Returns the path in an environment variable, if the variable is set and the path is absolute.
fn absolute_path_in(environment: Environment<'_>, variable: &str) -> Option<PathBuf> {
    environment(variable).map(PathBuf::from).filter(|path| path.is_absolute())
}
