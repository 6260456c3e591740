//! Identity providers for sign-on. A client secret is encrypted before it is proposed, and no
//! method returns it.

use prost::Message;
use sched_core::access::Person;
use sched_core::api_method::ApiMethod;
use sched_core::command::AccessChange;
use sched_core::task::validate;
use sched_core::{Rejection, hash};
use sched_proto::convert::access::{provider_from_wire, provider_to_wire, secret_hash_from_wire};
use sched_proto::convert::from_wire;
use sched_proto::v1;

use super::secrets::seal;
use super::tokens::propose_new_token;
use crate::api::{ApiContext, CallerApi};
use crate::auth::oidc;
use crate::keys::secrets::SecretId;
use crate::shared::StopOnFault;
use crate::status::ApiError;
use crate::{state, status};

/// Maximum encoded size of an identity provider including its rules. The limit keeps access tokens
/// small, because each token stores a copy of the permissions that the rules grant. Tokens must be
/// small because every API request reads one.
const PROVIDER_BYTES_MAX: usize = 64 * 1024;

/// Creates or replaces an identity provider, and returns it as it is stored.
pub(super) async fn set(
    api: &CallerApi,
    mut request: v1::SetProviderRequest,
) -> Result<v1::Provider, ApiError> {
    // Mix the client secret with the cluster key before it goes into the request's hash. That hash
    // is stored, and could otherwise be used to check guesses of the secret.
    let secret = std::mem::take(&mut request.client_secret);
    let mut context = api.take_request_key(&mut request)?;
    let (no_namespace, no_name) = ("", "");
    let mixed = api.keys.newest_cluster_key().derive_secret_encryption_key(
        secret.as_bytes(),
        no_namespace,
        no_name,
        context.content,
    );
    context.content = hash::stable_hash(&mixed[..]);

    check_size(&request)?;
    validate::validate_text("client_secret", &secret)?;
    let (name, mut provider) = provider_from_wire(request.provider.unwrap_or_default())?;
    provider.check(&name)?;

    api.read_barrier().await?;
    let is_repeated =
        context.reply_for_repeated_request(&api.replica.view(), ApiMethod::SetProvider)?.is_some();
    if !is_repeated {
        // Contact the provider only if the issuer is new, so that rules can be changed while the
        // provider is down.
        let old = state::providers(&api.replica.view()).or_stop().remove(&name).unwrap_or_default();
        if old.issuer != provider.issuer {
            oidc::discover(&provider.issuer)
                .await
                .map_err(|message| Rejection::invalid("issuer", message))?;
        }

        // The generation counts the changes of a provider. `apply` accepts the command only if its
        // generation is one above the stored one, so a concurrent change is not overwritten.
        provider.generation = request.generation.unwrap_or(old.generation).saturating_add(1);
        // Without a new client secret, `apply` keeps the old one if the client is the same.
        let encrypted = if secret.is_empty() {
            None
        } else {
            let id = SecretId::of_provider(&name, provider.generation);
            Some(seal(api, &api.replica.view(), id, secret.as_bytes())?)
        };

        let change = AccessChange::SetProvider { name: name.clone(), provider, secret: encrypted };
        context.propose(api, change.into()).await?;
    }

    let stored = read_all(api).into_iter().find(|provider| provider.name == name);
    stored.ok_or_else(|| status::not_found(format!("provider {name:?}")).into())
}

fn check_size(request: &impl Message) -> Result<(), Rejection> {
    let bytes = request.encoded_len();
    if bytes > PROVIDER_BYTES_MAX {
        let message = format!("has {bytes} bytes, at most {PROVIDER_BYTES_MAX}");
        return Err(Rejection::invalid("provider", message));
    }
    Ok(())
}

pub(super) async fn delete(
    api: &CallerApi,
    mut request: v1::DeleteProviderRequest,
) -> Result<v1::DeleteProviderReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    validate::validate_name("name", &request.name)?;
    context.propose(api, AccessChange::DeleteProvider { name: request.name }.into()).await?;
    Ok(v1::DeleteProviderReply {})
}

pub(super) async fn list(
    api: &CallerApi,
    _: v1::ListProvidersRequest,
) -> Result<v1::ListProvidersReply, ApiError> {
    api.read(ApiMethod::ListProviders).await?;
    Ok(v1::ListProvidersReply { providers: read_all(api) })
}

fn read_all(api: &ApiContext) -> Vec<v1::Provider> {
    let view = api.replica.view();
    let providers = state::providers(&view).or_stop();
    providers
        .into_iter()
        .map(|(name, provider)| v1::Provider {
            has_client_secret: state::client_secret(&view, &name).or_stop().is_some(),
            redirect_url: sched_web::sign_on_url(&api.config.web_url, &api.config.advertise, &name),
            ..provider_to_wire(name, provider)
        })
        .collect()
}

/// Creates a token for a person who has signed on at an identity provider.
pub(super) async fn sign_on(
    api: &CallerApi,
    mut request: v1::SignOnRequest,
) -> Result<v1::CreateTokenReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    check_size(&request)?;

    let change = AccessChange::SignOn {
        person: Person {
            provider: request.provider,
            subject: request.subject,
            claims: from_wire::trigger_params(request.claims).into_iter().collect(),
        },
        name: request.name,
        generation: request.generation,
        hash: secret_hash_from_wire(&request.secret_sha256)?,
        is_one_time: request.one_time,
    };
    let id = propose_new_token(api, &context, change).await?;
    Ok(v1::CreateTokenReply { id })
}
