//! Credentials of a test cluster, and connections that use them.
//!
//! Each cluster has its own key, in the home folder of a user who has nothing else. So the programs
//! under test find these credentials, and never those of the person who runs the tests.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use sched_client::worker::link::GrpcDialer;
use sched_client::{Client, Options, Worker};
use sched_trust::{
    ClusterKey, Credentials, Fingerprint, NodeCertificate, Token, TrustAnchor, paths,
};
use tokio::process::Command;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

/// Timeout of a connection.
const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// Timeout of a call.
const CALL_LIMIT: Duration = Duration::from_secs(10);

/// A connection to a node that authenticates each call.
pub type Link = InterceptedService<Channel, Bearer>;

/// Sends the metadata `authorization` with each call, or none.
#[derive(Clone, Debug, Default)]
pub struct Bearer(Option<MetadataValue<Ascii>>);

impl From<&Token> for Bearer {
    fn from(token: &Token) -> Self {
        Self(Some(token.to_authorization()))
    }
}

impl Bearer {
    /// Sends any text, also one that is not a token.
    ///
    /// # Errors
    /// The text has characters that metadata cannot contain.
    pub fn from_text(authorization: &str) -> Result<Self> {
        Ok(Self(Some(authorization.parse()?)))
    }
}

impl Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(value) = &self.0 {
            request.metadata_mut().insert("authorization", value.clone());
        }
        Ok(request)
    }
}

/// Returns an endpoint of a cluster, `host:port`. A node passes its certificate; clients have none.
///
/// # Errors
/// The address is invalid.
pub fn endpoint(
    address: &str,
    cluster: Fingerprint,
    certificate: Option<&NodeCertificate>,
) -> Result<Endpoint> {
    let trusted = TrustAnchor::Cluster(cluster);
    sched_trust::install_crypto_provider();
    let endpoint = sched_trust::endpoint(address, trusted, certificate, CONNECT_LIMIT);
    endpoint.with_context(|| format!("the address {address:?}"))
}

/// Returns a connection with a token, which also says which cluster to trust. It is opened by the
/// first call, and again after a failure.
///
/// # Errors
/// The address is invalid.
pub fn dial(address: &str, token: &Token) -> Result<Link> {
    let endpoint = endpoint(address, token.cluster, None)?.timeout(CALL_LIMIT);
    Ok(InterceptedService::new(endpoint.connect_lazy(), token.into()))
}

/// Returns the token of the current user, as `schedcli` finds it.
///
/// # Errors
/// There is none.
pub fn current_user_token() -> Result<Token> {
    let environment = |name: &str| std::env::var_os(name);
    Ok(Credentials::find(&environment, None)?.token()?)
}

/// Returns a client of the SDK with a token.
///
/// # Errors
/// The client does not accept the addresses.
pub fn client(endpoints: Vec<String>, options: Options, token: &Token) -> Result<Client> {
    let client = Client::builder().endpoints(endpoints).options(options);
    Ok(client.credentials(token.clone()).build()?)
}

/// Returns a worker of the SDK with a token.
pub fn worker(queue: &str, endpoints: Vec<String>, token: &Token) -> Worker {
    Worker::new(queue).endpoints(endpoints).credentials(token.clone())
}

/// Returns what workers dial with, with a token.
pub fn dialer(token: &Token) -> GrpcDialer {
    sched_trust::install_crypto_provider();
    GrpcDialer::new(Credentials::from(token.clone()))
}

/// The key of a cluster, where its admin would have it.
#[derive(Clone, Debug)]
pub struct Keys {
    home: PathBuf,
    admin: Token,
}

impl Keys {
    /// Creates a home folder with a cluster key.
    ///
    /// # Errors
    /// The folder cannot be written, or has another key.
    pub fn save(home: PathBuf, key: &ClusterKey) -> Result<Self> {
        key.save(&key_file(&home)?)?;
        let admin = key.admin_token();
        Ok(Self { home, admin })
    }

    /// Returns the file with the cluster key.
    ///
    /// # Errors
    /// The home folder has a relative path.
    pub fn file(&self) -> Result<PathBuf> {
        key_file(&self.home)
    }

    /// Returns the admin token.
    pub fn admin(&self) -> &Token {
        &self.admin
    }

    /// Gives a program these credentials, and none of the settings of the test run.
    pub fn set_credentials(&self, command: &mut Command) {
        isolate_environment(command, &self.home);
    }
}

/// Makes a program look for credentials only in a home folder, and removes the settings of the test
/// run.
pub fn isolate_environment(command: &mut Command, home: &Path) {
    for (variable, _) in std::env::vars_os() {
        if variable.to_string_lossy().starts_with("SCHED_") {
            command.env_remove(variable);
        }
    }
    for (variable, folder) in XDG_FOLDERS {
        command.env(variable, home.join(folder));
    }
    command.env("TZ", "UTC");
}

/// Variables with the base folders of a user, and these folders in the home folder.
const XDG_FOLDERS: [(&str, &str); 2] = [("XDG_STATE_HOME", "state"), ("XDG_CONFIG_HOME", "config")];

fn key_file(home: &Path) -> Result<PathBuf> {
    let environment = |wanted: &str| {
        let (_, folder) = XDG_FOLDERS.into_iter().find(|(variable, _)| *variable == wanted)?;
        Some(OsString::from(home.join(folder)))
    };
    paths::user_cluster_key_path(&environment)
        .with_context(|| format!("{} is not an absolute path", home.display()))
}
