//! Methods for access control: tokens and the audit log.

use std::time::Duration;

use bytes::Bytes;
use sched_core::api_method::ApiMethod;
use sched_core::task::validate;
use sched_proto::v1;
use sched_trust::{Secret, Token};

use super::Client;
use crate::call::RequestLimits;
use crate::error::ClientError;

impl Client {
    /// Creates an access token and returns it. The argument `token` gives the user name and the
    /// rights for the new token.
    ///
    /// The client generates the secret and sends only its hash to the cluster, so only the caller
    /// ever sees the secret. Retrying the request is safe, because a lost reply does not lose the
    /// secret.
    ///
    /// # Errors
    ///
    /// Fails if the rights are invalid, the caller is not an admin, or no node responds.
    pub async fn create_token(&self, token: v1::CreateTokenRequest) -> Result<Token, ClientError> {
        validate::validate_name("name", &token.name)?;
        let cluster = self.caller.targets.token()?.cluster;
        let secret = Secret::generate()?;

        let request =
            v1::CreateTokenRequest { request: None, secret_sha256: hash_secret(&secret), ..token };
        let reply = self.call(request).await?;
        Ok(Token::new(cluster, reply.id, secret))
    }

    /// Exchanges this client's one-time token for a personal token. Returns the personal token and
    /// the cluster's record of it.
    ///
    /// # Errors
    ///
    /// Fails if the client's token was already used, has expired or is not a one-time token, or if
    /// no node responds.
    pub async fn log_in(&self) -> Result<(Token, v1::AccessToken), ClientError> {
        let cluster = self.caller.targets.token()?.cluster;
        let secret = Secret::generate()?;

        let request = v1::LoginRequest {
            request: None,
            secret_sha256: hash_secret(&secret),
            lifetime_ms: None,
        };
        let reply: v1::LoginReply = self.call(request).await?;

        let record =
            reply.token.ok_or_else(|| self.protocol_error("the answer to a login has no token"))?;
        Ok((Token::new(cluster, record.id, secret), record))
    }

    /// Reads a page of the audit log. If there is no entry to return yet, this waits up to
    /// `request.wait_ms` for a new entry.
    ///
    /// # Errors
    ///
    /// Fails if the caller is not an admin, or no node responds.
    pub async fn audit(&self, request: v1::AuditRequest) -> Result<v1::AuditReply, ClientError> {
        let limits = RequestLimits {
            poll: Duration::from_millis(request.wait_ms.into()),
            ..self.limits(ApiMethod::Audit)
        };
        self.call_within(limits, request).await
    }
}

/// Returns the hash that the cluster stores in place of the secret.
fn hash_secret(secret: &Secret) -> Bytes {
    Bytes::copy_from_slice(&secret.hash().0)
}
