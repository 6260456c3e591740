//! Building a client.
//!
//! Addresses and credentials that the caller omits are found as `schedcli` finds them. Building opens no connection, so it works while the
//! cluster is down.

use crate::budget::RetryBudget;
use crate::call::{Options, RetryingCaller};
use crate::client::Client;
use crate::endpoint;
use crate::error::ClientError;
use crate::targets::KnownNodes;
use sched_trust::Credentials;
use std::sync::Arc;

/// Configures and builds a client. See [`Client::builder`].
#[derive(Clone, Debug, Default)]
pub struct ClientBuilder {
    endpoints: Option<Vec<String>>,
    credentials: Option<Credentials>,
    options: Options,
}

impl Client {
    /// Returns a builder for a client that finds nodes and credentials by itself, unless they are given.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Returns a client of the cluster to which these addresses belong, with default [`Options`] and the credentials that
    /// [`Credentials::find`] finds. Nothing is sent yet: connections are made by the calls that need them.
    ///
    /// # Errors
    ///
    /// When there are no credentials, no address, too many, or an invalid one.
    pub fn connect<I>(endpoints: I) -> Result<Self, ClientError>
    where
        I: IntoIterator,
        I::Item: AsRef<str>,
    {
        Self::builder().endpoints(endpoints).build()
    }
}

impl ClientBuilder {
    /// Sets the addresses of nodes, `host:port`, any of which will do. Without them, the variable `SCHED_ENDPOINT` names them, or the
    /// context that the credentials come from, or it is `127.0.0.1:7400`.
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

    /// Sets how long and how often the client tries.
    #[must_use]
    pub fn options(mut self, options: Options) -> Self {
        self.options = options;
        self
    }

    /// Returns the client. Nothing is sent yet.
    ///
    /// # Errors
    ///
    /// When there are no credentials, no address, too many, or an invalid one.
    pub fn build(self) -> Result<Client, ClientError> {
        let credentials = resolve_credentials(self.credentials)?;
        let addresses = endpoint::resolve_addresses(self.endpoints.as_deref(), &credentials)?;
        let targets = KnownNodes::new(addresses, credentials);
        let options = self.options;
        Ok(Client { caller: Arc::new(RetryingCaller { targets, options, budget: RetryBudget::new() }) })
    }
}

/// Returns the given credentials, or finds some.
pub(crate) fn resolve_credentials(given: Option<Credentials>) -> Result<Credentials, ClientError> {
    match given {
        Some(credentials) => Ok(credentials),
        None => Ok(Credentials::find(&|name| std::env::var_os(name), None)?),
    }
}
