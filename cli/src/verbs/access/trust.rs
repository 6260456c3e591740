//! Verbs that manage the cluster key.

use sched_client::{ClientError, v1};
use sched_trust::Fingerprint;

use super::contexts;
use crate::args::access::RotateClusterKeyArgs;
use crate::error::CliError;
use crate::output;
use crate::verbs::{CommandContext, confirm, require_terminal};
use crate::view::access as view;

/// Gives the cluster a new key. With `--now`, the old key becomes invalid at once, so the user's
/// saved logins get the new fingerprint.
pub(in crate::verbs) async fn rotate_cluster_key(
    cluster: &CommandContext,
    args: &RotateClusterKeyArgs,
) -> Result<(), CliError> {
    if args.now && !args.yes {
        require_terminal(
            "rotate-key --now locks out every client that does not get the new fingerprint",
        )?;
        confirm(
            "Invalidate the old key now? Every client needs the new fingerprint then.",
            "the key is the same as before",
        )?;
    }

    let old = cluster.credentials.token().map_err(ClientError::from)?.cluster;
    let request =
        v1::RotateKeyRequest { request: None, now: args.now, revoke_tokens: args.revoke_tokens };
    let reply = cluster.client.call(request).await?;
    let newest = reply.keys.last().map(|key| key.fingerprint.clone()).unwrap_or_default();
    cluster.print(&reply, view::format_cluster_keys)?;

    if !args.now {
        output::print_message(
            "copies of the old key keep working; replace them when convenient: the file of \
             --cluster-key-file, the key of your user, a Kubernetes Secret",
        );
        return Ok(());
    }

    // Print the new fingerprint before any step that can fail, because no client can connect
    // without it.
    output::print_message(&format!(
        "every client needs the new fingerprint: SCHED_TRUST={newest}. Copies of the old key are \
         invalid: replace the file of --cluster-key-file, the key of your user, a Kubernetes \
         Secret"
    ));
    if !reply.valid_tokens.is_empty() {
        output::print_message(
            "these tokens stay valid; `schedcli token revoke ID` ends one, --revoke-tokens all \
             but your own:",
        );
    }
    for token in reply.valid_tokens {
        output::print_message(&format!("  {token}"));
    }

    match newest.parse() {
        Ok(new) => update_context_fingerprints(old, new),
        Err(_) => Ok(()),
    }
}

/// Replaces the old cluster fingerprint with the new fingerprint in the user's saved logins.
fn update_context_fingerprints(old: Fingerprint, new: Fingerprint) -> Result<(), CliError> {
    contexts::update(&contexts::contexts_path()?, |logins| {
        for context in logins.contexts.values_mut() {
            if context.token.cluster == old {
                context.token.cluster = new;
            }
        }
    })
}
