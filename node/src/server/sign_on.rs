//! Single sign-on in two steps: redirecting the browser to the identity provider, and handling the
//! browser's return.
//!
//! 1. `begin` redirects the browser to the provider with a *challenge*: random values that tie the
//!    provider's answer to this sign-on. One of them is `state`, which the provider sends back.
//! 2. `finish` gets `state` and an authorization *code* from the returning browser. It exchanges
//!    the code at the provider for the person's *claims*, such as an email address or groups. If a
//!    rule of the provider matches them, it asks the leader to create a cluster token. The state
//!    machine evaluates the sign-on rules when it applies that command.
//!
//! The node stores nothing between the steps. The browser holds the challenge in a *ticket*, which
//! is *sealed* (encrypted with the cluster key), so any node can handle the second step.

use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64URL_NOPAD;
use http::request::Parts;
use parking_lot::Mutex;
use sched_core::access::{Claims, EncryptedValue, Provider};
use sched_core::limits::SIGN_ON_STEP_MS_MAX;
use sched_core::text::{is_safe_to_display, is_valid_name, shortened_to};
use sched_core::{Timestamp, hash};
use sched_proto::convert::{failure_from_status, is_retryable};
use sched_proto::v1::access_client::AccessClient;
use sched_proto::v1::{ClientKey, FailureKind, Param, RequestKey, SignOnRequest, request_key};
use sched_trust::{Secret, Token};
use sched_web::{SignOn, SignOnGoal};
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{sleep, timeout};
use tonic::Status;
use zeroize::Zeroizing;

use crate::api::{ApiContext, GrpcServices};
use crate::auth::internal_request;
use crate::auth::oidc::{self, Challenge, Identity};
use crate::auth::origin::Connection;
use crate::auth::rate_limit::RateLimiter;
use crate::keys::secrets::{self, SecretId};
use crate::shared::StopOnFault;
use crate::{state, status};

/// Rate limit for sign-on steps, because each step lets an anonymous caller trigger requests to the
/// identity provider. The limit is high, because all users behind a proxy share one IP address.
const STEPS_PER_SECOND_AND_ADDRESS_MAX: u32 = 50;
const STEPS_AT_ONCE_MAX: usize = 256;
/// Retry delay for a step that exceeds one of these limits.
const OVERLOAD_RETRY_AFTER_MS: u64 = 1000;
/// How long a sign-on waits for a leader to be elected. The node waits instead of failing, because
/// the provider's authorization code cannot be used a second time.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// Lifetime of the request key. It is long enough for all retries of the request that creates the
/// token.
const REQUEST_LIFETIME_MS: i64 = 60_000;
/// Maximum length of a person's name. The limit leaves room for the provider's name, since a
/// token's name contains both.
const PERSON_NAME_BYTES_MAX: usize = 200;
/// Maximum length of the list of claims in an error message.
const SHOWN_CLAIMS_CHARS_MAX: usize = 2000;
/// The epoch in a sealed ticket. It is a placeholder that is neither sent nor read, because tickets
/// always use the newest cluster key.
const UNUSED_EPOCH: u32 = 0;

pub(super) struct SignOnService {
    api: Arc<ApiContext>,
    grpc: Arc<GrpcServices>,
    /// Limits the steps per second from each IP address.
    rates: Mutex<RateLimiter>,
    /// Limits the steps that are in progress at once.
    steps: Semaphore,
}

/// The state of a sign-on, which the browser holds between the two steps.
#[derive(Serialize, Deserialize)]
struct Ticket {
    challenge: Challenge,
    goal: SignOnGoal,
    began_at: Timestamp,
}

#[tonic::async_trait]
impl SignOn for SignOnService {
    fn providers(&self) -> Vec<String> {
        state::providers(&self.api.replica.view()).or_stop().into_keys().collect()
    }

    async fn begin(
        &self,
        request: &Parts,
        name: &str,
        redirect_url: String,
        goal: SignOnGoal,
    ) -> Result<(String, String), Status> {
        let (_permit, provider) = self.admit(request, name)?;

        let ticket = Ticket {
            challenge: Challenge::new(redirect_url),
            goal,
            began_at: self.api.clock.now(),
        };
        let discovery = oidc::discover(&provider.issuer).await.map_err(refusal)?;
        let url = discovery.authorization_url(&provider, &ticket.challenge).map_err(refusal)?;

        let sealed = self
            .seal(name, &ticket)
            .ok_or_else(|| status::internal_error("a ticket could not be sealed"))?;
        Ok((url.into(), sealed))
    }

    async fn finish(
        &self,
        request: &Parts,
        name: &str,
        ticket: &str,
        (state, code): (&str, Result<&str, String>),
    ) -> Result<(Token, SignOnGoal), Status> {
        let (_permit, provider) = self.admit(request, name)?;
        let now = self.api.clock.now();

        let ticket = self.verify_ticket(name, ticket, state, now)?;
        // Show the provider's error only after `state` is verified. Otherwise any link could put
        // its own message on the page.
        let code = code.map_err(|error| status::failure(FailureKind::Denied, error))?;

        // Ask the provider who has signed on.
        let client_secret = self.client_secret(name)?;
        let secret_text = client_secret.as_ref().and_then(|secret| str::from_utf8(secret).ok());
        let client = (&provider, secret_text);
        let discovery = oidc::discover(&provider.issuer).await.map_err(refusal)?;
        let identity =
            discovery.identify(client, &ticket.challenge, code, now).await.map_err(refusal)?;

        // At least one of the provider's rules must match the person.
        let matched: Claims = provider
            .matching_rules(&identity.claims)
            .flat_map(|rule| rule.claims.clone())
            .collect();
        tracing::info!(
            provider = name,
            subject = ?identity.subject,
            ?matched,
            notes = ?identity.notes,
            "person identified"
        );
        if matched.is_empty() {
            return Err(status::failure(FailureKind::Denied, describe_unmatched(identity)));
        }

        // Create the person's token. The leader gets only the hash of its secret.
        let secret =
            Secret::generate().map_err(|error| status::internal_error(&error.to_string()))?;
        let sign_on = SignOnRequest {
            request: None,
            provider: name.to_owned(),
            generation: provider.generation,
            name: display_name(&identity),
            subject: identity.subject,
            claims: matched.into_iter().map(|(name, value)| Param::new(name, value)).collect(),
            secret_sha256: secret.hash().0.to_vec().into(),
            one_time: ticket.goal == SignOnGoal::CommandLine,
        };
        let Ok(outcome) = timeout(LEADER_TIMEOUT, self.create_token(sign_on)).await else {
            let message = "no leader answers; try again later";
            return Err(status::failure(FailureKind::NoQuorum, message));
        };
        let id = outcome?;

        Ok((Token::new(self.api.keys.fingerprint(), id, secret), ticket.goal))
    }

    fn client_address(&self) -> &str {
        &self.api.config.advertise
    }
}

impl SignOnService {
    pub(super) fn new(api: Arc<ApiContext>, grpc: Arc<GrpcServices>) -> Self {
        Self { api, grpc, rates: Mutex::default(), steps: Semaphore::new(STEPS_AT_ONCE_MAX) }
    }

    /// Applies the rate and concurrency limits to a sign-on step. Returns a concurrency permit and
    /// the provider called `name`.
    fn admit(
        &self,
        request: &Parts,
        name: &str,
    ) -> Result<(SemaphorePermit<'_>, Provider), Status> {
        let Some(permit) = self.try_acquire_step(request) else {
            return Err(status::overloaded(
                "too many people sign on at once",
                OVERLOAD_RETRY_AFTER_MS,
            ));
        };

        let mut providers = state::providers(&self.api.replica.view()).or_stop();
        let provider = providers.remove(name).ok_or_else(|| status::not_found("this provider"))?;
        Ok((permit, provider))
    }

    /// Counts a step against the rate limit of the client's address, and takes a concurrency
    /// permit. Returns `None` if either limit is reached.
    fn try_acquire_step(&self, request: &Parts) -> Option<SemaphorePermit<'_>> {
        let connection = request.extensions.get::<Arc<Connection>>();
        let address = connection.and_then(|connection| connection.address());
        let sender = address.map_or(0, |address| hash::stable_hash(address.to_string().as_bytes()));

        let rate_max = STEPS_PER_SECOND_AND_ADDRESS_MAX;
        self.rates.lock().try_acquire(sender, rate_max, self.api.clock.since_boot()).ok()?;
        self.steps.try_acquire().ok()
    }

    /// Opens a sealed ticket, and checks that it is recent and belongs to the `state` that the
    /// provider has sent back.
    fn verify_ticket(
        &self,
        provider: &str,
        sealed: &str,
        state: &str,
        now: Timestamp,
    ) -> Result<Ticket, Status> {
        if let Some(ticket) = self.unseal(provider, sealed)
            && ticket.challenge.state == state
            && now.millis_since(ticket.began_at).unsigned_abs() <= SIGN_ON_STEP_MS_MAX
        {
            return Ok(ticket);
        }

        let message = "it took too long, or began in another browser, tab or address; try again";
        Err(refusal(message.to_owned()))
    }

    /// Encrypts a ticket with the newest cluster key, and encodes it as text.
    fn seal(&self, provider: &str, ticket: &Ticket) -> Option<String> {
        let key = self.api.keys.newest_cluster_key();
        let json = serde_json::to_vec(ticket).ok()?;
        let sealed = secrets::encrypt((UNUSED_EPOCH, &key), ticket_secret_id(provider), &json)?;

        let bytes = [&sealed.salt[..], &sealed.ciphertext].concat();
        Some(BASE64URL_NOPAD.encode(&bytes))
    }

    /// Decodes and decrypts a ticket that [`Self::seal`] has produced.
    fn unseal(&self, provider: &str, text: &str) -> Option<Ticket> {
        let bytes = BASE64URL_NOPAD.decode(text.as_bytes()).ok()?;
        let (salt, ciphertext) = bytes.split_first_chunk()?;
        let sealed =
            EncryptedValue { epoch: UNUSED_EPOCH, salt: *salt, ciphertext: ciphertext.to_vec() };

        let key = self.api.keys.newest_cluster_key();
        let json = secrets::decrypt(&key, ticket_secret_id(provider), &sealed)?;
        serde_json::from_slice(&json).ok()
    }

    /// Returns the decrypted client secret of a provider, or `None` for a public client.
    fn client_secret(&self, provider: &str) -> Result<Option<Zeroizing<Vec<u8>>>, Status> {
        let view = self.api.replica.view();
        let Some(secret) = state::client_secret(&view, provider).or_stop() else {
            return Ok(None);
        };

        let key_record = state::read_cluster_key_record(&view).or_stop();
        let key = secrets::key_for_epoch(&self.api.keys, &key_record, secret.value.epoch);
        let id = SecretId::of_provider(provider, secret.version);
        let Some(plaintext) = key.and_then(|key| secrets::decrypt(&key, id, &secret.value)) else {
            let message =
                "this node lacks the key for the client secret; an admin can set it again";
            return Err(refusal(message.to_owned()));
        };
        Ok(Some(plaintext))
    }

    /// Asks the leader to create the token, and retries with the same request key until the outcome
    /// is known. The caller must apply a timeout.
    async fn create_token(&self, mut request: SignOnRequest) -> Result<u64, Status> {
        let key = request_key::Key::Client(ClientKey {
            expires_at_unix_ms: self.api.clock.now().plus_millis(REQUEST_LIFETIME_MS).as_millis(),
            nonce_high: rand::random(),
            nonce_low: rand::random(),
        });
        request.request = Some(RequestKey { key: Some(key) });

        let mut leader = AccessClient::new(self.grpc.clone().into_router());
        loop {
            let attempt = internal_request(&self.api, request.clone());
            match leader.sign_on(attempt).await {
                Ok(response) => return Ok(response.into_inner().id),
                Err(error) if should_retry(&error) => sleep(RETRY_DELAY).await,
                Err(error) => return Err(error),
            }
        }
    }
}

/// Whether an error is temporary, or lacks the details that would tell.
fn should_retry(error: &Status) -> bool {
    failure_from_status(error).is_none_or(|failure| is_retryable(failure.kind()))
}

/// Returns the secret id that is used to encrypt an identity provider's sign-on tickets. Its
/// version is `u64::MAX`, so it cannot collide with the id of a real secret.
fn ticket_secret_id(provider: &str) -> SecretId<'_> {
    SecretId::of_provider(provider, u64::MAX)
}

fn refusal(message: String) -> Status {
    status::failure(FailureKind::Unauthenticated, message)
}

/// Returns the name to show for a person in lists and the audit log: a verified email address, or
/// else the ID token's subject. Other claims are not used, because people can set those themselves.
fn display_name(identity: &Identity) -> String {
    let emails = identity.claims.iter().filter(|(name, _)| name == "email").map(|(_, email)| email);
    let mut candidates = emails.chain([&identity.subject]);
    match candidates.find(|candidate| is_usable_name(candidate)) {
        Some(name) => name.clone(),
        None => format!("{:016x}", hash::identity_hash(identity.subject.as_bytes())),
    }
}

fn is_usable_name(text: &str) -> bool {
    is_valid_name(text)
        && text.len() <= PERSON_NAME_BYTES_MAX
        && text.chars().all(is_safe_to_display)
}

/// Returns the error message for a person whose claims match no sign-on rule.
fn describe_unmatched(mut identity: Identity) -> String {
    identity.notes.dedup();
    let claims: Vec<String> =
        identity.claims.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let claims = shortened_to(&claims.join(", "), SHOWN_CLAIMS_CHARS_MAX);
    let notes = identity.notes.join(" ");
    format!("no rule lets you in. {notes} Show an admin the claims that arrived: {claims}")
}
