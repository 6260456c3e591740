//! Verbs that manage the cluster key.

use sched_client::{ClientError, v1};

use super::contexts;
use crate::args::access::RotateClusterKeyArgs;
use crate::error::CliError;
use crate::output;
use crate::verbs::{CommandContext, confirm, require_terminal};
use crate::view::access as view;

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
    // Print the new fingerprint before any step that can fail, because nobody can connect without
    // it.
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
    // Give the user's saved logins the new fingerprint.
    let Ok(new) = newest.parse() else { return Ok(()) };
    contexts::update(&contexts::contexts_path()?, |contexts| {
        let of_cluster =
            contexts.contexts.values_mut().filter(|context| context.token.cluster == old);
        of_cluster.for_each(|context| context.token.cluster = new);
    })
}
