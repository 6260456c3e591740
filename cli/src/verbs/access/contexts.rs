//! `context`: manages the user's saved cluster logins, without contacting a cluster.

use std::path::{Path, PathBuf};

use sched_trust::{ClusterLogin, Fingerprint, SavedClusterLogins, paths};

use crate::args::GlobalOptions;
use crate::args::access::ContextVerb;
use crate::error::CliError;
use crate::output;
use crate::verbs::env_var;
use crate::view::access::{self as view, ContextView};

pub(in crate::verbs) fn run_context_command(
    global: &GlobalOptions,
    verb: &ContextVerb,
) -> Result<(), CliError> {
    let file = contexts_path()?;
    match verb {
        ContextVerb::List => {}
        ContextVerb::Use { name } => {
            find_context(&file, name)?;
            update(&file, |contexts| contexts.current = Some(name.clone()))?;
        }
        ContextVerb::Remove { name } => {
            let token = find_context(&file, name)?.token.id;
            update(&file, |contexts| {
                contexts.contexts.remove(name);
                if contexts.current.as_ref() == Some(name) {
                    contexts.current = None;
                }
            })?;
            output::print_message(&format!(
                "token {token} works until it expires or is revoked: schedcli token revoke {token}"
            ));
        }
    }

    print_contexts(global, &file)
}

/// Prints all contexts.
pub(super) fn print_contexts(global: &GlobalOptions, file: &Path) -> Result<(), CliError> {
    let SavedClusterLogins { current, contexts } = read(file)?;
    let contexts: Vec<ContextView> = contexts
        .into_iter()
        .map(|(name, context)| ContextView {
            current: current.as_ref() == Some(&name),
            name,
            endpoints: context.endpoints,
            cluster: context.token.cluster.to_string(),
            token_id: context.token.id,
        })
        .collect();
    output::print_data(global.output, &contexts[..], view::format_context_table)
}

/// Returns the file with the user's contexts.
pub(super) fn contexts_path() -> Result<PathBuf, CliError> {
    let file = paths::contexts_file_path(&env_var);
    file.ok_or_else(|| {
        CliError::usage("there is no home folder for the contexts; set HOME or XDG_CONFIG_HOME")
    })
}

fn find_context(file: &Path, name: &str) -> Result<ClusterLogin, CliError> {
    let mut contexts = read(file)?.contexts;
    contexts.remove(name).ok_or_else(|| {
        let names: Vec<String> = contexts.into_keys().collect();
        let names = names.join(", ");
        CliError::Usage(format!("there is no context {name:?}; known contexts: {names}"))
    })
}

/// Checks that a login can be stored under this name. This check runs before logging in, so that a
/// one-time token is not used up for a login that cannot be stored.
pub(super) fn check_can_store_login(
    file: &Path,
    name: &str,
    cluster: Fingerprint,
) -> Result<(), CliError> {
    // An empty change shows whether the file can be written.
    update(file, |_| {})?;

    match read(file)?.contexts.get(name) {
        Some(login) if login.token.cluster != cluster => Err(CliError::Usage(format!(
            "context {name:?} is another cluster; give this one another name with --context, or \
             remove the old one: schedcli context remove {name}"
        ))),
        _ => Ok(()),
    }
}

fn read(file: &Path) -> Result<SavedClusterLogins, CliError> {
    SavedClusterLogins::read(file).map_err(CliError::usage)
}

/// Applies `change` to the logins that are saved in `file`.
pub(super) fn update(
    file: &Path,
    change: impl FnOnce(&mut SavedClusterLogins),
) -> Result<(), CliError> {
    SavedClusterLogins::update(file, change).map_err(CliError::usage)
}
