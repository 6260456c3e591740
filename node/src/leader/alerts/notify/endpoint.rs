//! The URL and message format of a notification receiver.

use bytes::Bytes;
use reqwest::Url;
use sched_core::access::{NamespaceRules, Secret};
use sched_core::alerts::channel::{ADDRESS_NAMESPACE, Channel, Format};
use sched_core::ids::DEFAULT_NAMESPACE;
use sched_core::tables::View;
use sched_core::task::{NotifyTarget, check_address, signing_secrets};
use sched_core::text::MASK;

use crate::auth::rules::check_recipient;
use crate::keys::secrets::may_send_to;
use crate::leader::workers::starts::decrypt_secret;
use crate::shared::{SharedNodeState, StopOnFault};

const ALERTMANAGER_PATH: &str = "/api/v2/alerts";

/// Minimum length at which a URL segment is masked as a possible token. Shorter segments are
/// ordinary words such as `hooks`.
const SECRET_PART_BYTES_MIN: usize = 8;

/// Maximum length of an ntfy topic.
const NTFY_TOPIC_BYTES_MAX: usize = 64;

/// A receiver's validated URL and message format. The type does not implement `Debug`, because the
/// URL is secret.
pub(crate) struct Endpoint {
    pub(crate) format: Format,
    /// Where requests go.
    pub(crate) url: Url,
    /// The part of the configured URL that is sent inside the message: the ntfy topic, the
    /// PagerDuty routing key, or the mail recipient.
    pub(super) recipient: String,
    /// Keys that sign a webhook.
    pub(super) secrets: Vec<Bytes>,
    /// Rules that say which addresses may be dialled.
    pub(super) rules: NamespaceRules,
}

impl Endpoint {
    /// Parses and validates a receiver's URL. If `format` is `None`, the format is guessed from the
    /// URL.
    pub(crate) fn parse(address: &str, format: Option<Format>) -> Result<Self, String> {
        check_address(address)?;
        let mut url = Url::parse(address).map_err(|error| format!("is not an address: {error}"))?;

        let format = format.unwrap_or_else(|| guess_format(&url));
        let mailbox = address.strip_prefix("mailto:");
        if mailbox.is_some() != (format == Format::Mail) {
            return Err("an address with mailto: and the format mail need each other".to_owned());
        }

        // Find the recipient, and turn the configured URL into the URL that requests go to.
        let path = url.path().trim_end_matches('/').to_owned();
        let mut recipient = mailbox.unwrap_or_default().to_owned();
        match format {
            Format::Ntfy => {
                let (root, topic) = split_ntfy_topic(&path).ok_or(
                    "does not end with a topic; expected for example https://ntfy.sh/my-topic",
                )?;
                topic.clone_into(&mut recipient);
                // Remove the topic from the path, because ntfy accepts JSON messages only at its
                // root URL.
                url.set_path(&format!("{root}/"));
            }
            Format::PagerDuty => {
                let key = pagerduty_key(&url).ok_or(
                    "has no integration key; expected \
                     https://events.pagerduty.com/v2/enqueue#key=KEY",
                )?;
                key.clone_into(&mut recipient);
                url.set_fragment(None);
            }
            Format::Alertmanager if !path.ends_with(ALERTMANAGER_PATH) => {
                url.set_path(&(path + ALERTMANAGER_PATH))
            }
            _ => {}
        }

        signing_secrets(url.as_str())?;
        Ok(Self { format, url, recipient, secrets: Vec::new(), rules: NamespaceRules::default() })
    }

    /// Parses a receiver URL that a task specifies directly. Rejects Alertmanager and PagerDuty
    /// URLs, because these services track incidents, and incident tracking requires a channel.
    pub(crate) fn parse_own(address: &str) -> Result<Self, String> {
        let format = Url::parse(address).ok().map(|url| guess_format(&url));
        if format.is_some_and(Format::tracks_incidents) {
            return Err(
                "Alertmanager and PagerDuty need a channel: `schedcli channel set`".to_owned()
            );
        }
        Self::parse(address, format)
    }

    /// Looks up a receiver's endpoint. Namespace rules do not apply to a channel's URL, because an
    /// operator chose that URL.
    pub(crate) fn resolve(
        shared: &SharedNodeState,
        view: &impl View,
        namespace: &str,
        to: &NotifyTarget,
    ) -> Result<Self, String> {
        match to {
            NotifyTarget::Channel(name) => {
                let channel = Channel::read(view, name).or_stop().ok_or("it does not exist")?;
                let address = decrypt_secret(shared, view, ADDRESS_NAMESPACE, name, |_| true)
                    .or_stop()
                    .map_err(|error| format!("its address {error}"))?;

                let address = String::from_utf8_lossy(&address);
                let endpoint = Self::parse(&address, Some(channel.format))?;
                endpoint.with_secrets(shared, view, DEFAULT_NAMESPACE)
            }
            NotifyTarget::Address(address) => {
                let rules = NamespaceRules::read(view, namespace).or_stop();
                check_recipient(&rules, address).map_err(|refusal| refusal.to_string())?;

                let endpoint = Self { rules, ..Self::parse_own(address)? };
                endpoint.with_secrets(shared, view, namespace)
            }
        }
    }

    /// Loads the secrets that sign webhook requests. Takes the secrets' names from the endpoint's
    /// URL, and looks them up in `namespace`.
    pub(crate) fn with_secrets(
        mut self,
        shared: &SharedNodeState,
        view: &impl View,
        namespace: &str,
    ) -> Result<Self, String> {
        for name in signing_secrets(self.url.as_str())? {
            let is_allowed = |secret: &Secret| may_send_to(&secret.hosts, self.url.as_str());
            let value = decrypt_secret(shared, view, namespace, name, is_allowed)
                .or_stop()
                .map_err(|error| format!("secret {name:?} {error}"))?;
            self.secrets.push(value);
        }
        Ok(self)
    }

    /// Returns the part of the URL that users with the viewer role may see.
    pub(crate) fn destination(&self) -> String {
        match self.format {
            Format::Mail => format!("mailto:{}", self.recipient),
            _ => self.url.origin().ascii_serialization(),
        }
    }

    /// Masks the secret parts of the URL in a response body. Web servers often echo the path in
    /// error messages, and users with the viewer role can read these messages.
    pub(super) fn mask(&self, body: &str) -> String {
        let components = [
            self.url.path(),
            self.url.query().unwrap_or_default(),
            self.url.username(),
            self.url.password().unwrap_or_default(),
            &self.recipient,
        ];
        let segments = components
            .into_iter()
            .flat_map(|component| component.split(['/', '&', '=']))
            .filter(|segment| segment.len() >= SECRET_PART_BYTES_MIN);

        // Mask whole components first, and then the segments that appear on their own.
        let secrets = components.into_iter().filter(|text| text.len() > 1).chain(segments);
        secrets.fold(body.to_owned(), |masked, secret| masked.replace(secret, MASK))
    }
}

/// Splits the path of an ntfy URL into the server's root and the topic. Returns `None` if the path
/// does not end with a valid topic.
fn split_ntfy_topic(path: &str) -> Option<(&str, &str)> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    path.rsplit_once('/')
        .filter(|(_, topic)| topic.len() <= NTFY_TOPIC_BYTES_MAX && topic.chars().all(is_plain))
}

/// Returns the integration key of a PagerDuty URL, which ends with `#key=KEY`.
fn pagerduty_key(url: &Url) -> Option<&str> {
    url.fragment()?.strip_prefix("key=").filter(|key| !key.is_empty())
}

/// Recognizes well-known services by their URL. Any other URL is a plain webhook.
fn guess_format(url: &Url) -> Format {
    // With a leading dot, one suffix matches both a domain and its subdomains.
    let host = format!(".{}", url.host_str().unwrap_or_default());
    let path = url.path();
    let is_at = |domains: &[&str]| domains.iter().any(|domain| host.ends_with(domain));

    if url.scheme() == "mailto" {
        Format::Mail
    } else if is_at(&[".hooks.slack.com"]) {
        Format::Slack
    } else if is_at(&[".discord.com", ".discordapp.com"]) && !path.ends_with("/slack") {
        Format::Discord
    } else if is_at(&[".logic.azure.com", ".api.powerplatform.com", ".webhook.office.com"]) {
        Format::Teams
    } else if is_at(&[".pagerduty.com"]) {
        Format::PagerDuty
    } else if host.starts_with(".ntfy.") {
        Format::Ntfy
    } else if path.ends_with(ALERTMANAGER_PATH) {
        Format::Alertmanager
    } else {
        Format::Webhook
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_give_format_target_and_recipient() {
        for (address, format, expected) in [
            (
                "https://hooks.slack.com/services/a",
                None,
                "slack https://hooks.slack.com/services/a ",
            ),
            ("https://notdiscord.com/a", None, "webhook https://notdiscord.com/a "),
            (
                "https://ntfy.example.org/push/ops/?auth=a",
                None,
                "ntfy https://ntfy.example.org/push/?auth=a ops",
            ),
            (
                "https://events.eu.pagerduty.com/v2/enqueue#key=K",
                None,
                "pagerduty https://events.eu.pagerduty.com/v2/enqueue K",
            ),
            (
                "http://am:9093/",
                Some(Format::Alertmanager),
                "alertmanager http://am:9093/api/v2/alerts ",
            ),
            ("mailto:a#b@example.org", None, "mail mailto:a#b@example.org a#b@example.org"),
            ("https://ntfy.sh/", None, "does not end with a topic"),
            ("https://events.pagerduty.com/v2/enqueue", None, "has no integration key"),
            ("https://example.org:port/", None, "is not an address"),
            ("https://example.org/#a", None, "\"a\" after #"),
            ("mailto:ann@example.org", Some(Format::Slack), "an address with mailto:"),
        ] {
            let shown = Endpoint::parse(address, format)
                .map(|to| format!("{} {} {}", to.format.as_str(), to.url, to.recipient));
            let shown = shown.unwrap_or_else(|error| error);
            assert!(shown.starts_with(expected), "{address}: {shown}");
        }
    }

    #[test]
    fn answer_does_not_show_the_address() {
        let endpoint =
            Endpoint::parse("https://example.org/hooks/canary-1?token=canary-2", None).unwrap();
        let masked = endpoint
            .mask("Cannot POST /hooks/canary-1, bad token canary-2 for \\/hooks\\/canary-1");
        assert_eq!(masked, "Cannot POST ***, bad token *** for \\/hooks\\/***");
    }
}
