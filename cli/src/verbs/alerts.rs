//! Verbs that manage alert channels and dismiss problems.

use sched_client::v1;
use sched_core::limits::NOTIFY_URL_BYTES_MAX;

use super::CommandContext;
use crate::args::alerts::ChannelVerb;
use crate::error::{CliError, REFUSED};
use crate::table::Table;
use crate::view::or_dash;
use crate::{input, output};

pub(super) async fn run_channel_command(
    cluster: &CommandContext,
    verb: ChannelVerb,
) -> Result<(), CliError> {
    let client = &cluster.client;
    match verb {
        ChannelVerb::Set { name, address, format } => {
            let address = match address {
                Some(address) => address,
                None => {
                    let bytes = input::read_secret("Address: ", NOTIFY_URL_BYTES_MAX)?;
                    String::from_utf8_lossy(&bytes).into_owned()
                }
            };

            let request = v1::SetChannelRequest {
                request: None,
                name,
                address,
                format: format.unwrap_or_default(),
            };
            let channel = client.call(request).await?;

            if !channel.is_default {
                output::print_hint(&format!(
                    "to send all problems there: schedcli config set notify={}",
                    channel.name
                ));
            }
            cluster.print_one(&channel, format_channels)
        }
        ChannelVerb::Test { name } => {
            let test = client.call(v1::TestChannelRequest { name }).await?;
            let verdict = if test.accepted { "accepted" } else { "not accepted" };
            cluster.print(&test, |test| format!("{verdict}: {}\n", test.answer))?;
            if test.accepted { Ok(()) } else { Err(CliError::AlreadyReported(REFUSED)) }
        }
        ChannelVerb::List => {
            let channels = client.call(v1::ListChannelsRequest {}).await?.channels;
            cluster.print(&channels[..], format_channels)
        }
        ChannelVerb::Delete { name } => {
            client.call(v1::DeleteChannelRequest { request: None, name }).await?;
            Ok(())
        }
    }
}

pub(super) async fn dismiss(cluster: &CommandContext, ids: &[String]) -> Result<(), CliError> {
    let namespace = cluster.global.namespace();
    let request = |id: &str| v1::DismissProblemRequest {
        request: None,
        namespace: namespace.to_owned(),
        id: id.to_owned(),
    };

    let requests = ids.iter().map(|id| (id, request(id)));
    let (_, outcome) = cluster.call_for_each(requests).await;
    outcome
}

fn format_channels(channels: &[v1::Channel]) -> String {
    Table::format(["NAME", "FORMAT", "DESTINATION", "DEFAULT", "PROBLEM"], channels, |channel| {
        let default = if channel.is_default { "yes" } else { "no" };
        let problem = or_dash(Some(&channel.problem));
        [&channel.name, &channel.format, &channel.destination, default, &problem].map(str::to_owned)
    })
}
