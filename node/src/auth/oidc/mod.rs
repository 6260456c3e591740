//! The client side of OpenID Connect: discovery, and the code flow with PKCE.
//!
//! A person signs on at an identity *provider*, which then vouches for *claims* about them, such as
//! their mail address and groups. `server/sign_on.rs` drives these steps:
//!
//! 1. [`discover`] reads the provider's URLs from a well-known address.
//! 2. The browser is sent to [`Discovery::authorization_url`], with values from a random
//!    [`Challenge`].
//! 3. The provider sends the browser back with a one-time *code*.
//! 4. [`Discovery::identify`] exchanges the code for a signed *ID token*, verifies it, and collects
//!    the claims.
//!
//! Nothing is cached. People sign on only about twice a day, so a node can fetch the provider's
//! URLs and keys each time. Key rotation therefore needs no special handling. Error messages are
//! meant for the person who is signing on.

mod id_token;

use std::sync::OnceLock;
use std::time::Duration;

use data_encoding::BASE64URL_NOPAD;
use reqwest::{Client, ClientBuilder, Method, RequestBuilder, header, redirect};
use ring::digest::{SHA256, digest};
use sched_core::Timestamp;
use sched_core::access::{Claims, Provider};
use sched_core::text::{format_error_chain, shortened_to};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use url::{Url, form_urlencoded};

/// Time limit of one request to a provider.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a provider's response. It is enough for thousands of groups.
const RESPONSE_BYTES_MAX: usize = 256 * 1024;
/// Maximum length of a URL that an error message quotes.
const QUOTED_URL_CHARS_MAX: usize = 256;

/// The discovery document of a provider.
#[derive(Deserialize)]
pub(crate) struct Discovery {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    jwks_uri: String,
    userinfo_endpoint: Option<String>,
    scopes_supported: Option<Vec<String>>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

/// Values that are created when a sign-on starts, and are used to verify that the provider's
/// callback belongs to that sign-on.
#[derive(Serialize, Deserialize)]
pub(crate) struct Challenge {
    /// Comes back with the browser, and so ties the callback to this sign-on.
    pub(crate) state: String,
    /// Comes back in the ID token, and so ties the token to this sign-on.
    nonce: String,
    /// The secret of PKCE. The provider first gets only its hash, and later demands the secret
    /// itself with the code, so a stolen code is useless.
    verifier: String,
    /// Where the provider sends the browser back to.
    redirect_url: String,
}

impl Challenge {
    pub(crate) fn new(redirect_url: String) -> Self {
        let random_text = || BASE64URL_NOPAD.encode(&rand::random::<[u8; 32]>());
        Self { state: random_text(), nonce: random_text(), verifier: random_text(), redirect_url }
    }
}

/// A person's identity as reported by the identity provider.
#[derive(Default)]
pub(crate) struct Identity {
    pub(crate) subject: String,
    pub(crate) claims: Claims,
    /// Reasons why claims may be missing.
    pub(crate) notes: Vec<String>,
}

#[derive(Deserialize)]
struct Tokens {
    id_token: String,
    access_token: String,
}

/// Reads the discovery document of an issuer.
pub(crate) async fn discover(issuer: &str) -> Result<Discovery, String> {
    secure_url(issuer)?;
    let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
    let discovery: Discovery = fetch(Method::GET, &url, |request| request).await?;

    if discovery.issuer != issuer {
        let stated_issuer = shortened_to(&discovery.issuer, QUOTED_URL_CHARS_MAX);
        return Err(format!(
            "the provider calls itself {stated_issuer:?}, not {issuer:?}; they must be equal"
        ));
    }
    for url in [&discovery.authorization_endpoint, &discovery.token_endpoint, &discovery.jwks_uri] {
        secure_url(url)?;
    }

    Ok(discovery)
}

impl Discovery {
    /// Returns the URL of the provider's login page, where a sign-on begins.
    pub(crate) fn authorization_url(
        &self,
        provider: &Provider,
        challenge: &Challenge,
    ) -> Result<Url, String> {
        // Leave out the standard scopes that the provider does not support, because some providers
        // reject unknown scopes.
        let mut scopes: Vec<&str> = vec!["openid"];
        for scope in ["email", "profile", "groups"] {
            if self.supports_scope(scope) {
                scopes.push(scope);
            }
        }
        scopes.extend(provider.scopes.iter().map(String::as_str));

        let mut url = secure_url(&self.authorization_endpoint)?;
        let verifier_hash = digest(&SHA256, challenge.verifier.as_bytes());
        url.query_pairs_mut().extend_pairs([
            ("response_type", "code"),
            ("client_id", &provider.client_id),
            ("redirect_uri", &challenge.redirect_url),
            ("scope", &scopes.join(" ")),
            ("state", &challenge.state),
            ("nonce", &challenge.nonce),
            ("code_challenge", &BASE64URL_NOPAD.encode(verifier_hash.as_ref())),
            ("code_challenge_method", "S256"),
        ]);
        Ok(url)
    }

    /// Whether the provider supports a standard scope. A provider that lists no scopes is assumed
    /// to support all of them except `groups`.
    fn supports_scope(&self, scope: &str) -> bool {
        match &self.scopes_supported {
            Some(supported) => supported.iter().any(|name| name == scope),
            None => scope != "groups",
        }
    }

    /// Exchanges an authorization code for the identity of the person who has signed on.
    pub(crate) async fn identify(
        &self,
        (provider, secret): (&Provider, Option<&str>),
        challenge: &Challenge,
        code: &str,
        now: Timestamp,
    ) -> Result<Identity, String> {
        let with_code = |request| {
            self.add_code_and_credentials(request, (&provider.client_id, secret), challenge, code)
        };
        let tokens: Tokens = fetch(Method::POST, &self.token_endpoint, with_code).await?;

        let keys = fetch(Method::GET, &self.jwks_uri, |request| request).await?;
        let claims = id_token::verify(&tokens.id_token, &keys, provider, &challenge.nonce, now)
            .map_err(|error| format!("the ID token {error}"))?;

        let mut identity = Identity {
            subject: claims["sub"].as_str().unwrap_or_default().to_owned(),
            ..Identity::default()
        };
        identity.add_claims(&claims, provider);

        if let Some(url) = &self.userinfo_endpoint {
            // If the userinfo request fails, continue without its claims. This is safe because
            // sign-on rules only add rights, so missing claims never grant more access.
            let with_token = |request: RequestBuilder| request.bearer_auth(&tokens.access_token);
            match fetch::<Value>(Method::GET, url, with_token).await {
                Ok(userinfo) if userinfo["sub"] == claims["sub"] => {
                    identity.add_claims(&userinfo, provider);
                }
                Ok(_) => {
                    let note = "The userinfo endpoint describes another subject.";
                    identity.notes.push(note.to_owned());
                }
                Err(error) => identity.notes.push(format!("Further claims are missing: {error}.")),
            }
        }

        Ok(identity)
    }

    /// Adds the authorization code and the client's credentials to a request for tokens.
    fn add_code_and_credentials(
        &self,
        mut request: RequestBuilder,
        (id, secret): (&str, Option<&str>),
        challenge: &Challenge,
        code: &str,
    ) -> RequestBuilder {
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.extend_pairs([
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", &challenge.redirect_url),
            ("code_verifier", &challenge.verifier),
        ]);

        // Prefer credentials in the body: providers disagree on whether the values in Basic
        // authentication are URL-encoded.
        let mut methods = self.token_endpoint_auth_methods_supported.iter().flatten();
        if secret.is_none() || methods.any(|method| method == "client_secret_post") {
            form.append_pair("client_id", id);
            if let Some(secret) = secret {
                form.append_pair("client_secret", secret);
            }
        } else {
            let encode =
                |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
            request = request.basic_auth(encode(id), secret.map(encode));
        }

        request
            .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded")
            .body(form.finish())
    }
}

impl Identity {
    /// Adds the claims that describe the person, and notes the reason for any that are missing.
    fn add_claims(&mut self, claims: &Value, provider: &Provider) {
        let Some(fields) = claims.as_object() else {
            return;
        };
        let is_verified = claims["email_verified"] == true || claims["email_verified"] == "true";

        for (name, value) in fields {
            match name.as_str() {
                "email" if !is_verified && !provider.trust_email => {
                    let note =
                        "The claim email counts only with email_verified, or with --trust-email.";
                    self.notes.push(note.to_owned());
                }
                // Entra ID sends `_claim_names` instead of the groups if a person is in more than
                // 200 groups.
                "_claim_names" => {
                    let note = "The provider has left out claims, probably because there are too \
                                many groups.";
                    self.notes.push(note.to_owned());
                }
                // These claims describe the token, not the person.
                "_claim_sources" | "at_hash" | "auth_time" | "exp" | "iat" | "jti" | "nbf"
                | "nonce" | "sid" => {}
                _ => self.add_claim(name, value),
            }
        }
    }

    /// Adds a claim, flattening arrays and objects. The JSON parser has already limited the depth
    /// of the recursion.
    fn add_claim(&mut self, name: &str, value: &Value) {
        // Skip the claim if its name is too long for any sign-on rule to refer to it.
        if name.len() > sched_core::limits::NAME_BYTES_MAX {
            return;
        }

        match value {
            Value::Null => {}
            Value::Array(items) => {
                for item in items {
                    self.add_claim(name, item);
                }
            }
            Value::Object(fields) => {
                for (key, field) in fields {
                    self.add_claim(&format!("{name}.{key}"), field);
                }
            }
            Value::String(text) => {
                self.claims.insert((name.to_owned(), text.clone()));
            }
            other => {
                self.claims.insert((name.to_owned(), other.to_string()));
            }
        }
    }
}

/// Parses a URL, which must use HTTPS unless it points to a loopback address.
fn secure_url(text: &str) -> Result<Url, String> {
    if let Ok(url) = Url::parse(text) {
        let is_local_http = url.scheme() == "http" && is_loopback(&url);
        if url.scheme() == "https" || is_local_http {
            return Ok(url);
        }
    }

    let text = shortened_to(text, QUOTED_URL_CHARS_MAX);
    Err(format!("{text:?} is not an https address; expected for example https://id.example.org"))
}

fn is_loopback(url: &Url) -> bool {
    url.host_str().is_some_and(|host| sched_trust::is_loopback(&format!("{host}:0")))
}

/// Returns the HTTP client for a URL. The client uses the proxy from the environment variables,
/// unless the URL points to a loopback address.
fn client_for(url: &Url) -> Result<Client, String> {
    static DIRECT_CLIENT: OnceLock<Result<Client, String>> = OnceLock::new();
    static PROXIED_CLIENT: OnceLock<Result<Client, String>> = OnceLock::new();

    let client = if is_loopback(url) {
        DIRECT_CLIENT.get_or_init(|| build_client(Client::builder().no_proxy()))
    } else {
        PROXIED_CLIENT.get_or_init(|| build_client(Client::builder()))
    };
    client.clone()
}

fn build_client(builder: ClientBuilder) -> Result<Client, String> {
    builder
        .timeout(REQUEST_TIMEOUT)
        .redirect(redirect::Policy::none())
        .pool_max_idle_per_host(0)
        .user_agent("sched")
        .build()
        .map_err(|error| format_error_chain(&error))
}

/// Sends a request, and reads its response as JSON. `customize` can add headers and a body.
async fn fetch<T: DeserializeOwned>(
    method: Method,
    url: &str,
    customize: impl FnOnce(RequestBuilder) -> RequestBuilder,
) -> Result<T, String> {
    let url = secure_url(url)?;
    let describe_error = |error: reqwest::Error| {
        format!("{url} does not answer: {}", format_error_chain(&error.without_url()))
    };

    let client = client_for(&url)?;
    let request = client.request(method, url.clone()).header(header::ACCEPT, "application/json");
    let mut response = customize(request).send().await.map_err(describe_error)?;

    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(describe_error)? {
        body.extend_from_slice(&chunk);
        if body.len() > RESPONSE_BYTES_MAX {
            return Err(format!("{url} answers with more than {RESPONSE_BYTES_MAX} bytes"));
        }
    }

    if !response.status().is_success() {
        let details = error_details(&body);
        return Err(format!("{url} answers {}{details}", response.status()));
    }
    serde_json::from_slice(&body)
        .map_err(|error| format!("{url} does not answer as OpenID Connect requires: {error}"))
}

/// Returns the code and the description in the body of an error response, each after a colon.
fn error_details(body: &[u8]) -> String {
    let error: Value = serde_json::from_slice(body).unwrap_or_default();
    ["error", "error_description"]
        .into_iter()
        .filter_map(|name| error[name].as_str())
        .map(|part| format!(": {part:.300}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use ring::rand::SystemRandom;
    use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};

    use super::id_token::KeySet;
    use super::*;

    /// Returns the key pair of the corpus. Its private key is the number 1.
    fn key_pair(key_set: &str) -> EcdsaKeyPair {
        let set: Value = serde_json::from_str(key_set).unwrap();
        let part = |name: &str| {
            BASE64URL_NOPAD.decode(set["keys"][0][name].as_str().unwrap().as_bytes()).unwrap()
        };
        let private = [vec![0_u8; 31], vec![1]].concat();
        let public = [vec![4], part("x"), part("y")].concat();
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        EcdsaKeyPair::from_private_key_and_public_key(
            algorithm,
            &private,
            &public,
            &SystemRandom::new(),
        )
        .unwrap()
    }

    /// An input is a discovery document, a key set, claims that the provider signs, or else an ID
    /// token.
    // Tier: ci.
    #[test]
    fn fuzz_sign_on() {
        let read =
            |name: &str| std::fs::read_to_string(sched_fuzz::corpus("sign_on").join(name)).unwrap();
        let token = read("token");
        let pair = key_pair(&read("keys"));
        let keys: KeySet = serde_json::from_str(&read("keys")).unwrap();
        let provider = Provider {
            issuer: "https://id.example.org".into(),
            client_id: "sched".into(),
            ..Provider::default()
        };
        let challenge = Challenge::new("https://sched.example.org".to_owned());

        let verify = |token: &str, keys: &KeySet| {
            id_token::verify(token, keys, &provider, "n", Timestamp::EPOCH)
        };
        let genuine = verify(&token, &keys).unwrap();

        let words =
            ["http://", "[::1]", "RSA", "null", "e300", "-", ".", "\"nbf\":99,", "\"azp\":[],"];
        sched_fuzz::run("sign_on", &[], &words, |input| {
            let outcome = if let Ok(discovery) = serde_json::from_slice::<Discovery>(input) {
                discovery.authorization_url(&provider, &challenge).map(drop)
            } else if let Ok(keys) = serde_json::from_slice::<KeySet>(input) {
                verify(&token, &keys).map(drop)
            } else if serde_json::from_slice::<Value>(input)
                .is_ok_and(|claims| claims.get("iss").is_some())
            {
                let text = format!(
                    "{}.{}",
                    token.split_once('.').unwrap().0,
                    BASE64URL_NOPAD.encode(input)
                );
                let signature = pair.sign(&SystemRandom::new(), text.as_bytes()).unwrap();
                let signed = format!("{text}.{}", BASE64URL_NOPAD.encode(signature.as_ref()));
                verify(&signed, &keys)
                    .map(|claims| Identity::default().add_claims(&claims, &provider))
            } else {
                verify(&String::from_utf8_lossy(input), &keys)
                    .map(|claims| assert_eq!(claims, genuine))
            };
            outcome.err().unwrap_or_default()
        });
    }
}
