//! Calls about access: tokens, rules of namespaces, secrets, cluster keys and the audit log.

use super::Client;
use crate::call::Call;
use crate::error::ClientError;
use bytes::Bytes;
use sched_core::validate;
use sched_proto::v1;
use sched_trust::{Secret, Token};
use std::time::Duration;

impl Client {
    /// Creates an access token and returns it. `token` has the name of its user, and its rights.
    ///
    /// The secret is made here, and the cluster gets only its hash. So only the caller ever sees it, and the call can be repeated safely.
    ///
    /// # Errors
    ///
    /// When the rights make no sense, the caller is not an admin, or no node responds.
    pub async fn create_token(&self, token: v1::CreateTokenRequest) -> Result<Token, ClientError> {
        validate::name("name", &token.name)?;
        let (cluster, secret) = (self.caller.targets.token()?.cluster, Secret::generate()?);
        let request = v1::CreateTokenRequest {
            request: self.fresh(),
            secret_sha256: hash_of(&secret),
            ..token
        };
        let reply = call!(self, self.change(), access.create_token, request)?;
        Ok(Token::new(cluster, reply.id, secret))
    }

    /// Revokes a token. Once this is answered, no call with it has an effect.
    ///
    /// # Errors
    ///
    /// When there is no such token, the caller is not an admin, or no node responds.
    pub async fn revoke_token(&self, id: u64) -> Result<(), ClientError> {
        let request = self.fresh();
        call!(
            self,
            self.change(),
            access.revoke_token,
            v1::RevokeTokenRequest { request, id }
        )?;
        Ok(())
    }

    /// Reads tokens with ids above `after`, in ascending order, and whether there may be more.
    ///
    /// # Errors
    ///
    /// When the caller is not an admin, or no node responds.
    pub async fn tokens(&self, after: u64, limit: u32) -> Result<v1::ListTokensReply, ClientError> {
        let request = v1::ListTokensRequest { after, limit };
        call!(self, self.read(), access.list_tokens, request)
    }

    /// Exchanges the one-time token of this client for a personal one, and returns that with its record.
    ///
    /// # Errors
    ///
    /// When the token was used already, has expired, or is not a one-time token, or no node responds.
    pub async fn log_in(&self) -> Result<(Token, v1::AccessToken), ClientError> {
        let (cluster, secret) = (self.caller.targets.token()?.cluster, Secret::generate()?);
        let request = v1::LoginRequest {
            request: self.fresh(),
            secret_sha256: hash_of(&secret),
            lifetime_ms: None,
        };
        let reply: v1::LoginReply = call!(self, self.change(), access.login, request)?;
        let record = reply
            .token
            .ok_or_else(|| self.nonsense("the answer to a login has no token"))?;
        Ok((Token::new(cluster, record.id, secret), record))
    }

    /// Sets all rules of a namespace, and returns its generation. With `generation`, the namespace must be at that generation; 0 means a
    /// namespace without rules.
    ///
    /// # Errors
    ///
    /// When a rule is not acceptable, the namespace is at another generation, the caller is not an admin, or no node responds.
    pub async fn set_namespace(
        &self,
        name: &str,
        rules: v1::NamespaceRules,
        generation: Option<u64>,
    ) -> Result<u64, ClientError> {
        validate::name("namespace", name)?;
        let request = v1::SetNamespaceRequest {
            request: self.fresh(),
            name: name.to_owned(),
            rules: Some(rules),
            generation,
        };
        let reply = call!(self, self.change(), access.set_namespace, request)?;
        Ok(reply.generation)
    }

    /// Deletes the rules of a namespace, which then follows those of `default`.
    ///
    /// # Errors
    ///
    /// When it has no rules, the caller is not an admin, or no node responds.
    pub async fn delete_namespace(&self, name: &str) -> Result<(), ClientError> {
        let (request, name) = (self.fresh(), name.to_owned());
        call!(
            self,
            self.change(),
            access.delete_namespace,
            v1::DeleteNamespaceRequest { request, name }
        )?;
        Ok(())
    }

    /// Reads the namespaces that have rules of their own.
    ///
    /// # Errors
    ///
    /// When the caller is not an admin, or no node responds.
    pub async fn namespaces(&self) -> Result<Vec<v1::Namespace>, ClientError> {
        let reply: v1::ListNamespacesReply =
            call!(self, self.read(), access.list_namespaces, v1::ListNamespacesRequest {})?;
        Ok(reply.namespaces)
    }

    /// Sets a secret, and returns its version. No call returns its value. http tasks may send it only to `hosts`, if there are any.
    ///
    /// # Errors
    ///
    /// When the value is too large, the caller has no access to the namespace, or no node responds.
    pub async fn set_secret(
        &self,
        namespace: &str,
        name: &str,
        value: impl Into<Bytes>,
        hosts: Option<Vec<String>>,
    ) -> Result<u64, ClientError> {
        validate::name("name", name)?;
        let request = v1::SetSecretRequest {
            request: self.fresh(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            value: value.into(),
            hosts: hosts.map(|names| v1::AllowList { names }),
        };
        let reply = call!(self, self.change(), access.set_secret, request)?;
        Ok(reply.version)
    }

    /// Deletes a secret. Tasks that need it fail from now on.
    ///
    /// # Errors
    ///
    /// When there is no such secret, the caller has no access to the namespace, or no node responds.
    pub async fn delete_secret(&self, namespace: &str, name: &str) -> Result<(), ClientError> {
        let request = v1::DeleteSecretRequest {
            request: self.fresh(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        call!(self, self.change(), access.delete_secret, request)?;
        Ok(())
    }

    /// Reads names, versions and hosts of the secrets of a namespace, or of all namespaces of the caller.
    ///
    /// # Errors
    ///
    /// When the caller has no access to the namespace, or no node responds.
    pub async fn secrets(&self, namespace: Option<&str>) -> Result<Vec<v1::SecretInfo>, ClientError> {
        let namespace = namespace.unwrap_or_default().to_owned();
        let reply: v1::ListSecretsReply = call!(
            self,
            self.read(),
            access.list_secrets,
            v1::ListSecretsRequest { namespace }
        )?;
        Ok(reply.secrets)
    }

    /// Gives the cluster a new key. Older ones stay valid, unless `now` is set: then all clients need the new fingerprint.
    ///
    /// # Errors
    ///
    /// When a rotation is in progress, the caller is not an admin, or no node responds.
    pub async fn rotate_key(&self, now: bool) -> Result<v1::TrustReply, ClientError> {
        let request = self.fresh();
        call!(
            self,
            self.patient(self.change()),
            access.rotate_key,
            v1::RotateKeyRequest { request, now }
        )
    }

    /// Reads the valid cluster keys, and the progress of a rotation.
    ///
    /// # Errors
    ///
    /// When the caller is not an admin, or no node responds.
    pub async fn trust(&self) -> Result<v1::TrustReply, ClientError> {
        call!(self, self.read(), access.get_trust, v1::GetTrustRequest {})
    }

    /// Reads a page of the audit log, and waits for its first line as long as the request says.
    ///
    /// # Errors
    ///
    /// When the caller is not an admin, or no node responds.
    pub async fn audit(&self, request: v1::AuditRequest) -> Result<v1::AuditReply, ClientError> {
        let limits = Call {
            poll: Duration::from_millis(request.wait_ms.into()),
            ..self.read()
        };
        call!(self, limits, access.audit, request)
    }
}

/// Returns the hash of a secret, which the cluster stores.
fn hash_of(secret: &Secret) -> Bytes {
    Bytes::copy_from_slice(&secret.hash().0)
}
