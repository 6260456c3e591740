//! `config`: the settings of the cluster.

use super::CommandContext;
use crate::args::{Config, ConfigVerb};
use crate::error::CliError;
use crate::view;
use sched_client::v1;
use sched_core::config;
use sched_document::view::SettingView;

pub(super) async fn run_config_command(cluster: &CommandContext, args: &Config) -> Result<(), CliError> {
    let client = &cluster.client;
    let settings = match &args.what {
        ConfigVerb::List => client.call(v1::GetConfigRequest {}).await?.settings,
        ConfigVerb::Get { key } => return get(cluster, key).await,
        ConfigVerb::Set { settings } => client.set_config(settings, &[]).await?,
        ConfigVerb::Unset { keys } => client.set_config(&[], keys).await?,
    };
    let settings: Vec<_> = settings.into_iter().map(SettingView::from).collect();
    cluster.print(&settings, |settings| view::format_settings_table(settings))
}

async fn get(cluster: &CommandContext, key: &str) -> Result<(), CliError> {
    config::check_setting_key(key).map_err(CliError::usage)?;
    let settings = cluster.client.call(v1::GetConfigRequest {}).await?.settings;
    let found = settings.into_iter().find(|setting| setting.key == key);
    let setting = found.map(SettingView::from).ok_or_else(|| {
        CliError::Usage(format!(
            "{key:?} is not a setting that this cluster knows; its release may be too old"
        ))
    })?;
    cluster.print(&setting, |setting| format!("{}\n", setting.value))
}
