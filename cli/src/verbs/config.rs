//! `config`: the settings of the cluster.

use sched_client::v1;

use super::CommandContext;
use crate::args::ConfigVerb;
use crate::error::CliError;
use crate::view;

pub(super) async fn run_config_command(
    cluster: &CommandContext,
    verb: &ConfigVerb,
) -> Result<(), CliError> {
    let client = &cluster.client;
    let settings = match verb {
        ConfigVerb::List => client.call(v1::GetConfigRequest {}).await?.settings,
        ConfigVerb::Set { settings } => client.set_config(settings, &[]).await?,
        ConfigVerb::Unset { keys } => client.set_config(&[], keys).await?,
    };

    // After a change, the table shows only the settings that the command names.
    let is_named = |setting: &&v1::Setting| match verb {
        ConfigVerb::List => true,
        ConfigVerb::Set { settings } => settings.iter().any(|(key, _)| *key == setting.key),
        ConfigVerb::Unset { keys } => keys.contains(&setting.key),
    };
    cluster
        .print(&settings, |settings| view::format_settings_table(settings.iter().filter(is_named)))
}
