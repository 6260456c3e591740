//! Sets and deletes identity providers, and creates the tokens of people who have signed on.
//!
//! A *provider* is an outside service that vouches for people. It gives a person an ID token with
//! *claims*, such as an email address or groups. The provider's *rules* grant rights to those whose
//! claims match. To *sign on* is to exchange an ID token for an access token with these rights. The
//! *client* is the identity under which this cluster is registered with the provider.
//!
//! An access token keeps the rights that it got at sign-on. So when a provider is changed or
//! deleted, the tokens that relied on the old settings are revoked.

use super::secret::{check_size, remove_if_present};
use crate::access::{
    AccessToken, AllowList, EncryptedValue, NewToken, Person, Principal, Provider, Rights, Secret,
    TokenExchangeTerms, denied_error,
};
use crate::apply::access::{access_token, add_token, remove_token};
use crate::apply::ctx::{ApplyContext, HandlerError, require_unchanged};
use crate::command::{LeaderHint, Reply};
use crate::error::{Rejection, StorageFault, reject_if};
use crate::limits;
use crate::tables::{Key, Table, View, decode_trailing_number, keys};
use crate::task::validate;

/// Creates or replaces a provider, and revokes the tokens that its new settings no longer justify.
pub(super) fn set(
    ctx: &mut ApplyContext<'_>,
    name: &str,
    new: &Provider,
    secret: Option<&EncryptedValue>,
) -> Result<Reply, HandlerError> {
    new.check(name)?;
    if let Some(value) = secret {
        check_size(value)?;
    }

    // `new` must have the generation after the stored one, or else somebody has changed the
    // provider in the meantime. A provider that does not exist yet has generation 0.
    let old: Provider = ctx.get(&Key::Provider(name))?.unwrap_or_default();
    let expected_generation = new.generation.wrapping_sub(1);
    require_unchanged("provider", name, Some(expected_generation), old.generation)?;
    if old.generation == 0 {
        let providers_max = limits::PROVIDERS_MAX;
        let provider_count = keys::Provider::prefix().scan(&ctx.staged, providers_max)?.len();
        reject_if(
            provider_count >= providers_max,
            "name",
            format_args!("there are {providers_max} providers, which is the maximum"),
        )?;
    }

    // The old client secret stays only if the client is the same and no new secret is given.
    if secret.is_some() || !old.is_same_client(new) {
        remove_if_present(ctx, Provider::SECRET_NAMESPACE, name)?;
    }
    if let Some(value) = secret {
        let secret = Secret {
            version: new.generation,
            value: value.clone(),
            hosts: AllowList::ANY,
            changed_at: ctx.now(),
            by: ctx.by.clone(),
        };
        let namespace = Provider::SECRET_NAMESPACE;
        ctx.put_charged(namespace, &Key::Secret(namespace, name), &secret)?;
        ctx.meta.secrets += 1;
    }

    ctx.put(&Key::Provider(name), new);
    revoke_outdated_tokens(ctx, name, old, new)?;
    Ok(Reply::Done)
}

/// Revokes tokens after a provider has changed. All of its tokens are revoked if it has another
/// client, or no longer trusts email addresses. Otherwise, only people who match a removed rule
/// lose their tokens.
fn revoke_outdated_tokens(
    ctx: &mut ApplyContext<'_>,
    name: &str,
    old: Provider,
    new: &Provider,
) -> Result<(), StorageFault> {
    if !old.is_same_client(new) || (old.trust_email && !new.trust_email) {
        return revoke_tokens(ctx, name, |_| true);
    }

    // Keep only the removed rules in the old settings, to match people against just those.
    let mut removed = old;
    removed.rules.retain(|rule| !new.rules.contains(rule));
    if removed.rules.is_empty() {
        return Ok(());
    }
    revoke_tokens(ctx, name, |person| removed.matching_rules(&person.claims).next().is_some())
}

pub(super) fn delete(ctx: &mut ApplyContext<'_>, name: &str) -> Result<Reply, HandlerError> {
    require_provider(ctx, name)?;
    ctx.delete(&Key::Provider(name));
    remove_if_present(ctx, Provider::SECRET_NAMESPACE, name)?;
    revoke_tokens(ctx, name, |_| true)?;
    Ok(Reply::Done)
}

/// Creates an access token for a person who has signed on. The proposing node has already verified
/// the ID token. `generation` is the version of the provider's settings that the node used for the
/// verification.
pub(super) fn sign_on(
    ctx: &mut ApplyContext<'_>,
    person: &Person,
    name: &str,
    generation: u64,
    hash: [u8; 32],
    is_one_time: bool,
) -> Result<Reply, HandlerError> {
    let provider = require_provider(ctx, &person.provider)?;
    if matches!(ctx.caller.principal, Principal::Token(_)) {
        return Err(denied_error("only nodes sign people on, which have the cluster key").into());
    }
    require_unchanged("provider", &person.provider, Some(generation), provider.generation)?;
    validate::validate_name("subject", &person.subject)?;

    let grants = provider.matching_rules(&person.claims).map(|rule| rule.grant.clone());
    let Some(rights) = Rights::from_grants(grants) else {
        return Err(denied_error("no rule matches the claims").into());
    };

    // A one-time token and the token that it is exchanged for share the lifetime of one session.
    let session_ms = limits::SESSION_LIFETIME_MS;
    let wait_ms = limits::SIGN_ON_STEP_MS_MAX;
    let terms = TokenExchangeTerms { uses_left: 1, lifetime_ms: Some(session_ms - wait_ms) };
    let new_token = NewToken {
        name: format!("{}:{name}", person.provider),
        hash,
        rights,
        exchange: is_one_time.then_some(terms),
        lifetime_ms: Some(if is_one_time { wait_ms } else { session_ms }),
        requests_per_second_max: None,
    };
    new_token.check()?;

    let issued = new_token.issue(ctx.now(), &person.provider);
    let token = AccessToken { person: Some(person.clone()), ..issued };
    make_room_for_token(ctx, person)?;
    Ok(add_token(ctx, &token)?)
}

/// Revokes the oldest tokens of a person, so that there is room for one more.
fn make_room_for_token(ctx: &mut ApplyContext<'_>, person: &Person) -> Result<(), StorageFault> {
    let ids = token_ids(ctx, &person.provider, Some(&person.subject))?;
    for id in ids.into_iter().rev().skip(limits::PERSON_TOKENS_MAX - 1) {
        if let Some(token) = access_token(ctx, id)? {
            remove_token(ctx, id, &token);
            ctx.emit_effect(LeaderHint::AccessChanged);
        }
    }
    Ok(())
}

/// Revokes the tokens issued through `provider` to people who match `is_affected`. This reads all
/// of the provider's tokens, which is acceptable because their number is limited and admins rarely
/// change a provider.
fn revoke_tokens(
    ctx: &mut ApplyContext<'_>,
    provider: &str,
    is_affected: impl Fn(&Person) -> bool,
) -> Result<(), StorageFault> {
    for id in token_ids(ctx, provider, None)? {
        if let Some(token) = access_token(ctx, id)?
            && token.person.as_ref().is_some_and(&is_affected)
        {
            remove_token(ctx, id, &token);
        }
    }
    Ok(())
}

/// Returns the ids of the tokens that were issued through a provider, to one person or to all.
fn token_ids(
    ctx: &ApplyContext<'_>,
    provider: &str,
    subject: Option<&str>,
) -> Result<Vec<u64>, StorageFault> {
    let (from, to) = keys::PersonToken::with(provider).matching(subject);
    let keys = ctx.staged.scan(Table::Access, &from, &to, limits::ACCESS_TOKENS_MAX as usize)?;
    Ok(keys.iter().filter_map(|(key, _)| decode_trailing_number(key)).collect())
}

/// Returns a provider, or rejects the command if the provider does not exist.
fn require_provider(ctx: &ApplyContext<'_>, name: &str) -> Result<Provider, HandlerError> {
    validate::validate_name("name", name)?;
    let record = ctx.get(&Key::Provider(name))?;
    record.ok_or_else(|| Rejection::not_found(format!("provider {name:?}")).into())
}
