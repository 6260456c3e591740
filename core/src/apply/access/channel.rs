//! Sets and deletes [channels](crate::alerts::channel), the named receivers of notifications, and
//! checks references to them.

use super::secret;
use crate::access::{AllowList, EncryptedValue, Namespace};
use crate::alerts::channel::{ADDRESS_NAMESPACE, Channel, Format, require_name};
use crate::alerts::problem::{ProblemId, ProblemKind};
use crate::alerts::report::Incident;
use crate::apply::alerts::problems::close_problem;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::command::Reply;
use crate::config::Config;
use crate::error::{Rejection, reject_if};
use crate::limits::{CHANNELS_MAX, NAMESPACES_MAX};
use crate::tables::{Key, keys};
use crate::task::{NotifyRule, NotifyTarget, Policy};
use crate::text::closest_match;

/// Creates or replaces a channel, and stores its address as a secret. If the channel has a problem
/// for undelivered notifications, closes that problem.
pub(super) fn set(
    ctx: &mut ApplyContext<'_>,
    name: &str,
    format: Format,
    destination: &str,
    version: u64,
    address: &EncryptedValue,
) -> Result<Reply, HandlerError> {
    require_name(name)?;
    let channels = Channel::read_all(&ctx.staged)?;
    reject_if(
        channels.len() >= CHANNELS_MAX && channels.iter().all(|channel| channel.name != name),
        "name",
        format_args!("there are {CHANNELS_MAX} channels, which is the maximum"),
    )?;

    // Alerts that still went to this channel would count as signs of health.
    let gets_alerts = |channel: &Channel| channel.name == name && channel.format != Format::Ping;
    reject_if(
        format == Format::Ping && channels.iter().any(gets_alerts),
        "format",
        format_args!("channel {name:?} takes alerts; give the ping a name of its own"),
    )?;

    let channel = Channel {
        name: name.to_owned(),
        format,
        destination: destination.to_owned(),
        changed_at: ctx.now(),
    };
    ctx.put(&Key::Channel(name), &channel);

    close_problem(ctx, &undelivered_problem(name), Incident::ChannelSet)?;

    secret::store(ctx, ADDRESS_NAMESPACE, name, version, address, &AllowList::ANY)
}

/// Deletes a channel, unless the cluster or a namespace uses it as a default. Tasks that name the
/// deleted channel fall back to the default channels.
pub(super) fn delete(ctx: &mut ApplyContext<'_>, name: &str) -> Result<Reply, HandlerError> {
    require_name(name)?;
    let subject = format!("channel {name:?}");
    if Channel::read(&ctx.staged, name)?.is_none() {
        return Err(Rejection::not_found(subject).into());
    }

    let config = Config::read(&ctx.staged)?;
    if config.default_channels().iter().any(|channel| channel == name) {
        let advice = "change the setting notify first";
        return Err(Rejection::wrong_state(subject, "a default of the cluster", advice).into());
    }

    let namespaces =
        keys::Namespace::prefix().records::<Namespace>(&ctx.staged, NAMESPACES_MAX as usize)?;
    for (key, namespace) in namespaces {
        if namespace.rules.notify.iter().any(|channel| channel == name) {
            let namespace_name = keys::Namespace::decode(&key).unwrap_or_default();
            let state = format!("a default of namespace {namespace_name:?}");
            let advice = "change its rule notify first";
            return Err(Rejection::wrong_state(subject, state, advice).into());
        }
    }

    ctx.delete(&Key::Channel(name));
    close_problem(ctx, &undelivered_problem(name), Incident::ChannelDeleted)?;
    secret::remove_if_present(ctx, ADDRESS_NAMESPACE, name)?;
    Ok(Reply::Done)
}

/// Returns the id of the problem that is open while notifications do not reach a channel. Channels
/// belong to the whole cluster, so the problem's namespace is empty.
fn undelivered_problem(channel: &str) -> ProblemId {
    ProblemId::new(ProblemKind::Undelivered, "", channel)
}

/// Returns the channel called `name`. If it does not exist or takes no notifications, this rejects
/// the command and reports `field` as invalid.
pub(crate) fn require_channel(
    ctx: &ApplyContext<'_>,
    field: &str,
    name: &str,
) -> Result<Channel, HandlerError> {
    if let Some(channel) = Channel::read(&ctx.staged, name)? {
        reject_if(
            channel.format == Format::Ping,
            field,
            format_args!("channel {name:?} has the format ping, which takes no notifications"),
        )?;
        return Ok(channel);
    }

    let channels = Channel::read_all(&ctx.staged)?;
    let names: Vec<&str> = channels.iter().map(|channel| channel.name.as_str()).collect();
    let advice = match closest_match(name, &names) {
        Some(suggestion) => format!("did you mean {suggestion:?}?"),
        None => "create it with `schedcli channel set`".to_owned(),
    };
    let message = format!("channel {name:?} does not exist; {advice}");
    Err(Rejection::invalid(field, message).into())
}

/// Rejects a task if it names a channel that does not exist, or if it sends end-of-run
/// notifications to a channel that accepts only problems.
pub(crate) fn require_task_channels(
    ctx: &ApplyContext<'_>,
    policy: &Policy,
) -> Result<(), HandlerError> {
    for rule in &policy.notify {
        let Some(name) = rule.target().and_then(NotifyTarget::channel) else {
            continue;
        };

        let format = require_channel(ctx, "policy.notify", name)?.format;
        reject_if(
            format.tracks_incidents() && matches!(rule, NotifyRule::End(_)),
            "policy.notify",
            format_args!(
                "channel {name:?} has the format {}, which takes only problems",
                format.as_str()
            ),
        )?;
    }
    Ok(())
}
