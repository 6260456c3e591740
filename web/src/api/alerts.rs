//! Routes of channels and problems. `GET /status` lists the problems.

use super::access::DeletedObject;
use super::answer::{json_response, page_response};
use super::route::{HandlerResult, NamespaceParameterUse, ParsedRequest, Route, route};
use sched_document::view::{ChannelTestView, ChannelView};
use sched_proto::v1;
use schemars::JsonSchema;
use serde::Deserialize;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route!(GET "/channels" [ListChannels] list_channels => ChannelView, "Lists channels without their addresses")
            .with_paged_response("channels"),
        route!(PUT "/channels/{channel}" [SetChannel] set_channel(body: SetChannel) => ChannelView, "Sets a channel"),
        route!(DELETE "/channels/{channel}" [DeleteChannel] delete_channel => DeletedObject, "Deletes a channel"),
        route!(POST "/channels/{channel}/test" [TestChannel] test_channel => ChannelTestView,
            "Sends a test message, and returns the receiver's answer"),
        route!(DELETE "/problems/{problem}" [DismissProblem] dismiss_problem => DeletedObject,
            "Dismisses a problem; it opens again with its next cause")
        .with_namespace_parameter(NamespaceParameterUse::OfNames),
    ]
}

async fn list_channels(input: &ParsedRequest) -> HandlerResult {
    let channels = input.call_grpc(v1::ListChannelsRequest {}).await?.channels;
    page_response(input, channels.into_iter().map(ChannelView::from), "")
}

#[derive(Deserialize, JsonSchema)]
struct SetChannel {
    /// An http, https or mailto address, which no answer repeats
    address: String,
    /// webhook, slack, discord, teams, ntfy, pagerduty, alertmanager or mail; by default the address decides
    format: Option<String>,
}

async fn set_channel(input: &ParsedRequest, body: SetChannel) -> HandlerResult {
    let request = v1::SetChannelRequest {
        request: None,
        name: input.path_param("channel").to_owned(),
        address: body.address,
        format: body.format.unwrap_or_default(),
    };
    Ok(json_response(&ChannelView::from(input.call_grpc(request).await?)))
}

async fn delete_channel(input: &ParsedRequest) -> HandlerResult {
    let deleted = input.path_param("channel").to_owned();
    let name = deleted.clone();
    input.call_grpc(v1::DeleteChannelRequest { request: None, name }).await?;
    Ok(json_response(&DeletedObject { deleted }))
}

async fn test_channel(input: &ParsedRequest) -> HandlerResult {
    let name = input.path_param("channel").to_owned();
    let reply = input.call_grpc(v1::TestChannelRequest { name }).await?;
    Ok(json_response(&ChannelTestView::from(reply)))
}

async fn dismiss_problem(input: &ParsedRequest) -> HandlerResult {
    let deleted = input.path_param("problem").to_owned();
    let request =
        v1::DismissProblemRequest { request: None, namespace: input.namespace().to_owned(), id: deleted.clone() };
    input.call_grpc(request).await?;
    Ok(json_response(&DeletedObject { deleted }))
}
