//! The page that lists and edits channels, which are the destinations of alerts.

use askama::Template;
use axum::response::Response;
use sched_core::alerts::channel::Format;
use sched_core::api_method::ApiMethod;
use sched_core::config::NOTIFY;
use sched_proto::v1;

use crate::dashboard::components::fields::Fields;
use crate::dashboard::components::renders::PageContent;
use crate::dashboard::components::request::PageRequest;
use crate::dashboard::components::session::CsrfToken;
use crate::error::HttpError;

#[derive(Template)]
#[template(path = "channels.html")]
struct Page {
    channels: Vec<v1::Channel>,
    can_change: bool,
}

pub(crate) async fn show(request: &PageRequest) -> Result<PageContent, HttpError> {
    let channels = request.read_local(v1::ListChannelsRequest {}).await?.channels;
    let can_change = request.is_allowed(ApiMethod::SetChannel);
    PageContent::new("Channels", &Page { channels, can_change })
}

/// Handles a form that is posted from the channels page.
pub(crate) async fn submit(request: &PageRequest, form: &Fields, key: &CsrfToken) -> Response {
    let (is_good, message) =
        execute(request, key, form).await.unwrap_or_else(|error| (false, error.failure.message));
    request.redirect("channels", is_good, &message)
}

/// Carries out the form's action. Returns whether it succeeded, and a message for the user.
async fn execute(
    request: &PageRequest,
    key: &CsrfToken,
    form: &Fields,
) -> Result<(bool, String), HttpError> {
    let (verb, channel) = form.get("do").split_once(' ').unwrap_or(("set", form.get("name")));
    let name = channel.to_owned();
    let step_key = key.step_request_key(&format!("{verb} {channel}"));
    match verb {
        "set" => {
            let address = form.get("address").to_owned();
            let format = form.get("format").to_owned();
            request
                .send(v1::SetChannelRequest { request: step_key, name, address, format })
                .await?;
            if form.has("default") {
                set_default(request, key, channel, true).await?;
            }
        }
        "use" | "unuse" => set_default(request, key, channel, verb == "use").await?,
        "delete" => {
            request.send(v1::DeleteChannelRequest { request: step_key, name }).await?;
            return Ok((true, format!("{channel} is deleted.")));
        }
        "test" => {
            let test = request.send(v1::TestChannelRequest { name }).await?;
            let verdict = if test.accepted { "has accepted" } else { "has not accepted" };
            return Ok((
                test.accepted,
                format!("{channel} {verdict} the test message: {}", test.answer),
            ));
        }
        _ => return Err(HttpError::malformed("do", "Unknown action.")),
    }
    Ok((true, format!("{channel} is saved.")))
}

/// Adds a channel to the cluster's default alert channels, or removes it from them.
async fn set_default(
    request: &PageRequest,
    key: &CsrfToken,
    name: &str,
    is_default: bool,
) -> Result<(), HttpError> {
    let channels = request.read_local(v1::ListChannelsRequest {}).await?.channels;
    let others = channels.iter().filter(|channel| channel.is_default && channel.name != name);
    let names: Vec<&str> =
        others.map(|channel| channel.name.as_str()).chain(is_default.then_some(name)).collect();
    let call = v1::SetConfigRequest {
        request: key.step_request_key(&format!("default {name}")),
        set: Vec::from_iter((!names.is_empty()).then(|| v1::Param::new(NOTIFY, names.join(",")))),
        unset: Vec::from_iter(names.is_empty().then(|| NOTIFY.to_owned())),
    };
    request.send(call).await?;
    Ok(())
}
