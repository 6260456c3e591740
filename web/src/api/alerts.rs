//! HTTP routes for notification channels and problems. The list of problems is served by
//! `GET /status`.

use super::plain::plain;
use super::route::Route;

pub(super) fn routes() -> Vec<Route> {
    vec![
        plain!(GET "/channels" ListChannelsRequest, "Lists channels without their addresses")
            .list("channels", |reply| reply.channels),
        plain!(
            PUT "/channels/{channel}" SetChannelRequest {
                name: path,
                address: required_body,
                format: body
            },
            "Sets a channel"
        )
        .document(),
        plain!(
            DELETE "/channels/{channel}" DeleteChannelRequest { name: path },
            "Deletes a channel"
        )
        .deleted(),
        plain!(
            POST "/channels/{channel}/test" TestChannelRequest { name: path },
            "Sends a test message, and returns the receiver's answer"
        )
        .document(),
        plain!(
            DELETE "/problems/{problem}" DismissProblemRequest { id: path, namespace: namespace },
            "Dismisses a problem; it opens again with its next cause"
        )
        .deleted(),
    ]
}
