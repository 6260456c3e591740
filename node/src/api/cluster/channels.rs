//! API methods for notification channels. A *channel* is a named receiver of notifications, such as
//! a webhook or a mail address. Its address is stored as a secret, and no method ever returns it.

use sched_core::Rejection;
use sched_core::alerts::channel::{ADDRESS_NAMESPACE, Channel, Format, require_name};
use sched_core::alerts::problem::{Problem, ProblemId, ProblemKind};
use sched_core::api_method::ApiMethod;
use sched_core::command::AccessChange;
use sched_core::config::Config;
use sched_core::ids::DEFAULT_NAMESPACE;
use sched_core::tables::View;
use sched_proto::v1;

use crate::api::access::secrets::{self, NewSecret};
use crate::api::{ApiContext, CallerApi};
use crate::leader::alerts::notify::{Endpoint, check_relay, prepare_resolving, send_test};
use crate::shared::StopOnFault;
use crate::status::{self, ApiError};

/// Creates or replaces a channel. Its address is stored as a secret.
pub(crate) async fn set(
    api: &CallerApi,
    mut request: v1::SetChannelRequest,
) -> Result<v1::Channel, ApiError> {
    // Remove the URL before the request is hashed. The hash is stored, and anyone who reads it
    // could use it to check guesses of the URL.
    let address = std::mem::take(&mut request.address);
    let context = api.take_request_key(&mut request)?;
    api.caller.access.check_method(ApiMethod::SetChannel, None)?;

    let format = if request.format.is_empty() {
        None
    } else {
        let parsed = request.format.parse::<Format>();
        Some(parsed.map_err(|message| Rejection::invalid("format", message))?)
    };
    let endpoint = parse_endpoint(api, &address, format)
        .map_err(|message| Rejection::invalid("address", message))?;

    let new = NewSecret {
        namespace: ADDRESS_NAMESPACE.to_owned(),
        name: request.name,
        value: address.into(),
    };
    let change = |version, address| AccessChange::SetChannel {
        name: new.name.clone(),
        format: endpoint.format,
        destination: endpoint.destination(),
        version,
        address,
    };
    secrets::store(api, context, ApiMethod::SetChannel, &new, change).await?;

    let view = api.replica.view();
    let channel = find(&view, &new.name)?;
    Ok(to_wire(&view, channel))
}

/// Parses a channel's address, and validates it as far as possible without sending a message to it.
fn parse_endpoint(
    api: &ApiContext,
    address: &str,
    format: Option<Format>,
) -> Result<Endpoint, String> {
    let endpoint = Endpoint::parse(address, format)?;
    if endpoint.format == Format::Mail {
        check_relay(&api.mail_options())?;
    }
    endpoint.with_secrets(api, &api.replica.view(), DEFAULT_NAMESPACE)
}

pub(crate) async fn delete(
    api: &CallerApi,
    mut request: v1::DeleteChannelRequest,
) -> Result<v1::DeleteChannelReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    require_name(&request.name)?;

    // The incidents that a PagerDuty channel has opened would stay open after its deletion. Prepare
    // the messages that resolve them now, while the address is still known, but send them only if
    // the deletion succeeds.
    let may_delete = api.caller.access.check_method(ApiMethod::DeleteChannel, None).is_ok();
    let resolving = if may_delete { prepare_resolving(api, &request.name) } else { None };
    context.propose(api, AccessChange::DeleteChannel { name: request.name }.into()).await?;
    if let Some(resolving) = resolving {
        tokio::spawn(resolving);
    }
    Ok(v1::DeleteChannelReply {})
}

pub(crate) async fn test(
    api: &CallerApi,
    request: v1::TestChannelRequest,
) -> Result<v1::TestChannelReply, ApiError> {
    api.read_barrier().await?;
    let access = api.caller.authorize(&api.replica.view(), ApiMethod::TestChannel)?;
    let channel = find(&api.replica.view(), &request.name)?;

    let outcome = send_test(api, &channel, &access.name).await;
    Ok(v1::TestChannelReply {
        accepted: outcome.is_ok(),
        answer: outcome.unwrap_or_else(|refusal| refusal.to_string()),
    })
}

pub(crate) async fn list(
    api: &CallerApi,
    _: v1::ListChannelsRequest,
) -> Result<v1::ListChannelsReply, ApiError> {
    let (view, _) = api.read(ApiMethod::ListChannels).await?;
    let channels = Channel::read_all(&view).or_stop().into_iter();
    Ok(v1::ListChannelsReply {
        channels: channels.map(|channel| to_wire(&view, channel)).collect(),
    })
}

fn find(view: &impl View, name: &str) -> Result<Channel, ApiError> {
    require_name(name)?;
    let channel = Channel::read(view, name).or_stop();
    channel.ok_or_else(|| status::not_found(format!("channel {name:?}")).into())
}

fn to_wire(view: &impl View, channel: Channel) -> v1::Channel {
    // Channels belong to no namespace, so their problems have the empty one.
    let problem_id = ProblemId::new(ProblemKind::Undelivered, "", &channel.name);
    let problem = Problem::read(view, &problem_id).or_stop();
    v1::Channel {
        is_default: Config::read(view).or_stop().default_channels().contains(&channel.name),
        problem: problem.map(|problem| problem.report.message()).unwrap_or_default(),
        name: channel.name,
        format: channel.format.as_str().to_owned(),
        destination: channel.destination,
    }
}
