//! Sets and deletes identity providers, and creates the tokens of people who have signed on.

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

pub(super) fn set(
    ctx: &mut ApplyContext<'_>,
    name: &str,
    new: &Provider,
    secret: Option<&EncryptedValue>,
) -> Result<Reply, HandlerError> {
    new.check(name)?;
    secret.map_or(Ok(()), check_size)?;
    let old: Provider = ctx.get(&Key::Provider(name))?.unwrap_or_default();
    require_unchanged("provider", name, Some(new.generation.wrapping_sub(1)), old.generation)?;
    let most = limits::PROVIDERS_MAX;
    reject_if(
        old.generation == 0 && keys::Provider::prefix().scan(&ctx.staged, most)?.len() >= most,
        "name",
        format_args!("there are {most} providers, which is the maximum"),
    )?;
    let is_same_client = old.is_same_client(new);
    if secret.is_some() || !is_same_client {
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
        ctx.put(&Key::Secret(Provider::SECRET_NAMESPACE, name), &secret);
        ctx.meta.secrets += 1;
    }
    ctx.put(&Key::Provider(name), new);
    if !is_same_client || (old.trust_email && !new.trust_email) {
        revoke_tokens(ctx, name, |_| true)?;
        return Ok(Reply::Done);
    }
    let mut removed = old;
    removed.rules.retain(|rule| !new.rules.contains(rule));
    if !removed.rules.is_empty() {
        revoke_tokens(ctx, name, |person| removed.matching_rules(&person.claims).next().is_some())?;
    }
    Ok(Reply::Done)
}

pub(super) fn delete(ctx: &mut ApplyContext<'_>, name: &str) -> Result<Reply, HandlerError> {
    find(ctx, name)?;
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
    let provider = find(ctx, &person.provider)?;
    if matches!(ctx.caller.principal, Principal::Token(_)) {
        return Err(denied_error("only nodes sign people on, which have the cluster key").into());
    }
    require_unchanged("provider", &person.provider, Some(generation), provider.generation)?;
    validate::validate_name("subject", &person.subject)?;
    let grants = provider.matching_rules(&person.claims).map(|rule| rule.grant.clone());
    let session_ms = limits::SESSION_LIFETIME_MS;
    let wait_ms = limits::SIGN_ON_STEP_MS_MAX;
    let new = NewToken {
        name: format!("{}:{name}", person.provider),
        hash,
        rights: Rights::from_grants(grants)
            .ok_or_else(|| denied_error("no rule matches the claims"))?,
        exchange: is_one_time.then_some(TokenExchangeTerms {
            uses_left: 1,
            lifetime_ms: Some(session_ms - wait_ms),
        }),
        lifetime_ms: Some(if is_one_time { wait_ms } else { session_ms }),
        requests_per_second_max: None,
    };
    new.check()?;
    let token =
        AccessToken { person: Some(person.clone()), ..new.issue(ctx.now(), &person.provider) };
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

fn token_ids(
    ctx: &ApplyContext<'_>,
    provider: &str,
    subject: Option<&str>,
) -> Result<Vec<u64>, StorageFault> {
    let (from, to) = keys::PersonToken::with(provider).matching(subject);
    let keys = ctx.staged.scan(Table::Access, &from, &to, limits::ACCESS_TOKENS_MAX as usize)?;
    Ok(keys.iter().filter_map(|(key, _)| decode_trailing_number(key)).collect())
}

fn find(ctx: &ApplyContext<'_>, name: &str) -> Result<Provider, HandlerError> {
    validate::validate_name("name", name)?;
    let found = ctx.get(&Key::Provider(name))?;
    found.ok_or_else(|| Rejection::not_found(format!("provider {name:?}")).into())
}
