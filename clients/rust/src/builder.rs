//! Building a client.
//!
//! If the caller omits the addresses or the credentials, the builder looks them up in the same way
//! as `schedcli`. Building opens no connection, so it works while the cluster is down.

use std::sync::Arc;

use sched_trust::Credentials;

use crate::budget::RetryBudget;
use crate::call::{Options, RetryingCaller};
use crate::client::Client;
use crate::endpoint;
use crate::error::ClientError;
use crate::targets::KnownNodes;

/// Configures and builds a client. See [`Client::builder`].
#[derive(Clone, Debug, Default)]
pub struct ClientBuilder {
    endpoints: Option<Vec<String>>,
    credentials: Option<Credentials>,
    options: Options,
}

impl Client {
    /// Returns a builder for a client. If the caller sets no node addresses or credentials, the
    /// builder looks them up.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Returns a client for the cluster at these addresses. It uses the default [`Options`] and the
    /// credentials that [`Credentials::find`] finds. Nothing is sent yet: connections are made by
    /// the requests that need them.
    ///
    /// # Errors
    ///
    /// Fails if no credentials are found, if the address list is empty or too long, or if an
    /// address is invalid.
    pub fn connect<I>(endpoints: I) -> Result<Self, ClientError>
    where
        I: IntoIterator,
        I::Item: AsRef<str>,
    {
        Self::builder().endpoints(endpoints).build()
    }
}

impl ClientBuilder {
    /// Sets the node addresses, each as `host:port`. Any node of the cluster works. By default, the
    /// addresses come from the variable `SCHED_ENDPOINT`, or else from the saved login that
    /// provides the credentials. The last fallback is `127.0.0.1:7400`.
    #[must_use]
    pub fn endpoints<I>(mut self, endpoints: I) -> Self
    where
        I: IntoIterator,
        I::Item: AsRef<str>,
    {
        let endpoints = endpoints.into_iter().map(|endpoint| endpoint.as_ref().to_owned());
        self.endpoints = Some(endpoints.collect());
        self
    }

    /// Sets the credentials. The default is the result of [`Credentials::find`].
    #[must_use]
    pub fn credentials(mut self, credentials: impl Into<Credentials>) -> Self {
        self.credentials = Some(credentials.into());
        self
    }

    /// Sets the client's timeouts and retry delays.
    #[must_use]
    pub fn options(mut self, options: Options) -> Self {
        self.options = options;
        self
    }

    /// Returns the client. Nothing is sent yet.
    ///
    /// # Errors
    ///
    /// Fails if no credentials are found, if the address list is empty or too long, or if an
    /// address is invalid.
    pub fn build(self) -> Result<Client, ClientError> {
        let options = self.options;
        let (addresses, credentials) = self.resolve()?;

        let targets = KnownNodes::new(addresses, credentials);
        let caller = RetryingCaller { targets, options, budget: RetryBudget::new() };
        Ok(Client { caller: Arc::new(caller) })
    }

    /// Returns the addresses and the credentials. If the caller did not set them, they are looked
    /// up in the environment and in the default files.
    pub(crate) fn resolve(self) -> Result<(Vec<String>, Credentials), ClientError> {
        let credentials = match self.credentials {
            Some(credentials) => credentials,
            None => Credentials::find(&|name| std::env::var_os(name), None)?,
        };
        let addresses = endpoint::resolve_addresses(self.endpoints.as_deref(), &credentials)?;
        Ok((addresses, credentials))
    }
}
