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
    let (is_good, message) = match execute(request, key, form).await {
        Ok(outcome) => outcome,
        Err(error) => (false, error.failure.message),
    };
    request.redirect_with_message("channels", is_good, &message)
}

/// Carries out the form's action. Returns whether it succeeded, and a message for the user.
async fn execute(
    request: &PageRequest,
    key: &CsrfToken,
    form: &Fields,
) -> Result<(bool, String), HttpError> {
    // A button names a verb and a channel. A form without such a button sets the channel in the
    // field `name`.
    let (verb, channel) = form.get("do").split_once(' ').unwrap_or(("set", form.get("name")));
    let name = channel.to_owned();
    let request_key = key.request_key_for(&format!("{verb} {channel}"));

    match verb {
        "set" => {
            let set_channel = v1::SetChannelRequest {
                request: request_key,
                name,
                address: form.get("address").to_owned(),
                format: form.get("format").to_owned(),
            };
            request.send(set_channel).await?;

            let is_default = form.has("default");
            if is_default {
                set_default(request, key, channel, is_default).await?;
            }
            Ok((true, format!("{channel} is saved.")))
        }
        "use" | "unuse" => {
            let is_default = verb == "use";
            set_default(request, key, channel, is_default).await?;
            Ok((true, format!("{channel} is saved.")))
        }
        "delete" => {
            request.send(v1::DeleteChannelRequest { request: request_key, name }).await?;
            Ok((true, format!("{channel} is deleted.")))
        }
        "test" => {
            let test = request.send(v1::TestChannelRequest { name }).await?;
            let verdict = if test.accepted { "has accepted" } else { "has not accepted" };
            let message = format!("{channel} {verdict} the test message: {}", test.answer);
            Ok((test.accepted, message))
        }
        _ => Err(HttpError::malformed("do", "Unknown action.")),
    }
}

/// Adds a channel to the cluster's default alert channels, or removes it from them.
async fn set_default(
    request: &PageRequest,
    key: &CsrfToken,
    name: &str,
    is_default: bool,
) -> Result<(), HttpError> {
    let channels = request.read_local(v1::ListChannelsRequest {}).await?.channels;
    let mut default_names: Vec<&str> = channels
        .iter()
        .filter(|channel| channel.is_default && channel.name != name)
        .map(|channel| channel.name.as_str())
        .collect();
    if is_default {
        default_names.push(name);
    }

    let mut set_config = v1::SetConfigRequest {
        request: key.request_key_for(&format!("default {name}")),
        set: Vec::new(),
        unset: Vec::new(),
    };
    if default_names.is_empty() {
        set_config.unset.push(NOTIFY.to_owned());
    } else {
        set_config.set.push(v1::Param::new(NOTIFY, default_names.join(",")));
    }

    request.send(set_config).await?;
    Ok(())
}
