//! A node's configuration comes from three sources. Flags override environment variables, which
//! override the file. The configuration is printed at startup.
//!
//! [`Settings`] holds the values of one source. [`Config`] is the result of all sources, checked
//! and with every default filled in.

mod join_token;
mod memory;
mod settings;
pub mod setup;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use clap::Args as _;
pub use join_token::JoinToken;
use sched_core::limits::WORKER_SLOTS_MAX;
use sched_core::text::is_http_url;
use sched_trust::{WebCertificateFiles, is_loopback};
use sched_worker::config::{
    ADDRESS_BYTES_MAX, MailConfig, OwnerRules, SLOTS_DEFAULT, check_at_most, check_http_url,
    check_log_filter, check_member_address, check_member_addresses, check_name, check_nonzero,
    invalid_setting, parse_duration_within, parse_labels, print,
};
pub use sched_worker::config::{CommonSettings, ConfigError, LogFormat, read_toml};
use sched_worker::supervisor_client::ProcessContainment;
use serde::Serialize;
pub use settings::Settings;

/// Default port for clients.
pub(crate) const PORT_DEFAULT: u16 = 7400;
/// Default port for peers.
pub(crate) const PEER_PORT_DEFAULT: u16 = 7500;

/// Default limit on the number of connections. Each connection uses a few tens of KiB.
const CONNECTION_LIMIT_DEFAULT: u32 = 16_384;
/// Default limit on concurrent requests. It is lower than the capacity of the proposer's queue.
/// Each request keeps a few copies of its payload in memory, and a payload can be up to 64 KiB.
const CONCURRENT_REQUESTS_DEFAULT: u32 = 4096;

/// Default amount of disk space to keep free. It is enough to flush a few write buffers for the log
/// and the tables, compact tables with a million tasks, and store a day's ended runs.
const DISK_RESERVE_DEFAULT: &str = "512M";
/// Upper bound of the disk reserve: more than any disk has.
const DISK_RESERVE_BYTES_MAX: u64 = 1 << 60;
/// Bytes in a MiB.
const MIB: u64 = 1 << 20;

/// Allowed range for the election timeout. With a shorter timeout, heartbeats would keep a node
/// busy. With a longer timeout, a failover would take minutes.
const ELECTION_TIMEOUT_MS: RangeInclusive<u64> = 50..=30_000;
/// Default number of log entries between two snapshots.
const SNAPSHOT_ENTRIES_DEFAULT: u64 = 20_000;

/// Default log filter. Without it, the consensus library logs every step of every election, and the
/// database logs its whole configuration.
const LOG_FILTER_DEFAULT: &str = "info,openraft=error,sched_storage::rocks=error";

/// The effective configuration.
#[derive(Clone, Debug, Serialize, PartialEq)]
pub struct Config {
    /// See [`Settings::data_dir`].
    pub data_dir: PathBuf,
    /// See [`Settings::name`].
    pub name: String,

    /// See [`Settings::listen`].
    pub listen: SocketAddr,
    /// See [`Settings::peer_listen`].
    pub peer_listen: SocketAddr,
    /// See [`Settings::advertise`].
    pub advertise: String,
    /// See [`Settings::peer_advertise`].
    pub peer_advertise: String,
    /// See [`Settings::web_names`].
    pub web_names: Vec<String>,
    /// See [`Settings::web_url`]. It has no trailing slash, and is empty if not set.
    pub web_url: String,

    /// See [`Settings::initial_cluster`].
    pub initial_cluster: Vec<String>,
    /// See [`Settings::join`].
    pub join: Vec<String>,
    /// See [`Settings::stateful_set`]; empty if not set.
    pub stateful_set: String,

    /// See [`Settings::cluster_key_file`]; empty if not set.
    pub cluster_key_file: PathBuf,
    /// See [`Settings::token`].
    #[serde(skip)]
    pub token: Option<JoinToken>,
    /// See [`Settings::tls_cert`]; empty if not set.
    pub tls_cert: PathBuf,
    /// See [`Settings::tls_key`]; empty if not set.
    pub tls_key: PathBuf,

    /// See [`Settings::slots`].
    pub slots: u32,
    /// See [`Settings::labels`].
    #[serde(serialize_with = "print::serialize_labels")]
    pub labels: BTreeMap<String, String>,
    /// See [`CommonSettings::containment`].
    pub containment: ProcessContainment,
    /// See [`CommonSettings::drain_timeout`].
    #[serde(rename = "drain_timeout", serialize_with = "print::serialize_duration")]
    pub drain_ms: u64,
    /// See [`CommonSettings::allow_actions`] and the settings declared after it.
    #[serde(flatten)]
    pub owner: OwnerRules,

    /// See [`Settings::election_timeout`].
    #[serde(rename = "election_timeout", serialize_with = "print::serialize_duration")]
    pub election_timeout_ms: u64,
    /// See [`Settings::snapshot_entries`].
    pub snapshot_entries: u64,
    /// See [`Settings::disk_reserve`], in bytes.
    #[serde(serialize_with = "memory::format_memory_size")]
    pub disk_reserve: u64,
    /// See [`Settings::memory`], in bytes.
    #[serde(serialize_with = "memory::format_memory_size")]
    pub memory: u64,
    /// See [`Settings::connections_max`].
    pub connections_max: u32,
    /// See [`Settings::requests_max`].
    pub requests_max: u32,

    /// See [`CommonSettings::smtp_relay`] and the other mail settings.
    #[serde(flatten)]
    pub mail: MailConfig,
    /// See [`CommonSettings::otlp_endpoint`]; empty if not set.
    pub otlp_endpoint: String,
    /// See [`CommonSettings::log`].
    pub log: String,
    /// See [`CommonSettings::log_format`].
    pub log_format: LogFormat,
}

fn settings_command() -> clap::Command {
    Settings::augment_args(clap::Command::new("schednode"))
}

/// Formats the configuration as a valid TOML settings file, with a documentation comment above each
/// setting.
pub fn to_toml(config: &Config) -> String {
    print::to_documented_toml(&settings_command(), config)
}

/// Returns the configuration as JSON, one line.
pub fn to_json(config: &Config) -> String {
    serde_json::to_string(config).unwrap_or_default()
}

/// Returns the environment variables that look like settings but match no setting, so that typos
/// can be reported.
pub fn unknown_variables(names: impl Iterator<Item = String>) -> Vec<String> {
    print::find_unknown_variables(&settings_command(), names)
}

impl Config {
    /// Checks settings and fills in defaults.
    ///
    /// # Errors
    /// Fails at the first missing or invalid setting. The error names the setting and says which
    /// values are valid.
    pub fn resolve(mut settings: Settings) -> Result<Self, ConfigError> {
        let mail = MailConfig::resolve(&settings.common)?;
        let data_dir = require_data_dir(settings.data_dir.take())?;
        let addresses = Addresses::resolve(&mut settings)?;
        let (tls_cert, tls_key) = tls_files(settings.tls_cert, settings.tls_key)?;

        let name = match settings.name {
            Some(name) if !name.is_empty() => name,
            _ => addresses.advertise.clone(),
        };
        check_name(&name)?;

        // Fill in the defaults of the values that are checked below.
        let common = settings.common;
        let slots = settings.slots.unwrap_or(SLOTS_DEFAULT);
        let disk_reserve = settings.disk_reserve.as_deref().unwrap_or(DISK_RESERVE_DEFAULT);
        let connections_max = settings.connections_max.unwrap_or(CONNECTION_LIMIT_DEFAULT);
        let requests_max = settings.requests_max.unwrap_or(CONCURRENT_REQUESTS_DEFAULT);

        let config = Self {
            name,
            data_dir,
            listen: addresses.listen,
            peer_listen: addresses.peer_listen,
            advertise: addresses.advertise,
            peer_advertise: addresses.peer_advertise,
            web_names: parse_web_host_names(settings.web_names.unwrap_or_default())?,
            web_url: web_url(settings.web_url.unwrap_or_default())?,
            initial_cluster: addresses.initial_cluster,
            join: addresses.join,
            stateful_set: settings.stateful_set.unwrap_or_default(),
            cluster_key_file: settings.cluster_key_file.unwrap_or_default(),
            token: join_token(settings.token)?,
            tls_cert,
            tls_key,
            slots: check_at_most("slots", slots, WORKER_SLOTS_MAX)?,
            labels: parse_labels(settings.labels.unwrap_or_default())?,
            containment: common.containment.unwrap_or_default(),
            drain_ms: common.drain_ms()?,
            owner: OwnerRules::resolve(common.clone())?,
            election_timeout_ms: election_timeout_ms(settings.election_timeout.as_deref())?,
            snapshot_entries: settings.snapshot_entries.unwrap_or(SNAPSHOT_ENTRIES_DEFAULT),
            disk_reserve: parse_disk_reserve(disk_reserve)?,
            memory: memory::resolve_memory_bytes(settings.memory)?,
            connections_max: check_nonzero("connections_max", connections_max)?,
            requests_max: check_nonzero("requests_max", requests_max)?,
            mail,
            otlp_endpoint: check_http_url("otlp_endpoint", common.otlp_endpoint)?,
            log: check_log_filter(common.log.unwrap_or_else(|| LOG_FILTER_DEFAULT.to_owned()))?,
            log_format: common.log_format.unwrap_or_default(),
        };

        config.check_stateful_set()?;
        Ok(config)
    }

    /// Checks that the other settings fit a pod of the StatefulSet, if one is set.
    fn check_stateful_set(&self) -> Result<(), ConfigError> {
        let set = &self.stateful_set;
        if set.is_empty() {
            return Ok(());
        }

        let name = &self.name;
        let invalid = |message: &str| invalid_setting("stateful_set", set, message);
        if !self.initial_cluster.is_empty() || !self.join.is_empty() {
            let message = "excludes initial_cluster and join: the pods of the set are the members";
            return Err(invalid(message));
        }
        if ordinal(set, name).is_none() {
            let message = format!("needs the pod's name, such as {set}-0, but name is {name}");
            return Err(invalid(&message));
        }
        if !self.peer_advertise.starts_with(name) {
            let message = format!("needs a peer_advertise that begins with the pod's name, {name}");
            return Err(invalid(&message));
        }
        Ok(())
    }

    /// Whether the cluster is on this machine only, that is, all configured addresses are local.
    pub fn is_local(&self) -> bool {
        let listens_locally = self.listen.ip().is_loopback() && self.peer_listen.ip().is_loopback();
        let mut addresses = [&self.advertise, &self.peer_advertise]
            .into_iter()
            .chain(&self.initial_cluster)
            .chain(&self.join);
        listens_locally && addresses.all(|address| is_loopback(address))
    }

    /// Whether the cluster is used only from this machine. The web host names are checked too,
    /// because a reverse proxy can expose a cluster whose own addresses are all local.
    pub fn is_private(&self) -> bool {
        let url = reqwest::Url::parse(&self.web_url).ok();
        let url_host = url.as_ref().and_then(reqwest::Url::host_str);
        let mut hosts = self.web_names.iter().map(String::as_str).chain(url_host);
        self.is_local() && hosts.all(|host| is_loopback(&format!("{host}:0")))
    }

    /// Prevents task commands from running under the node's user id, with which they could read the
    /// node's keys. The restriction does not apply if the cluster was started by `schednode dev`,
    /// or is used only from this machine.
    ///
    /// # Errors
    /// Fails if the settings allow commands that a node must not run.
    pub fn restrict_tasks(&mut self, is_dev: bool) -> Result<(), ConfigError> {
        let may_share_user = is_dev || self.is_private();
        let is_root = rustix::process::geteuid().is_root();
        self.owner.restrict_to_node(is_root, may_share_user)
    }

    /// Returns the built-in worker's name. If it only makes backups, a suffix leaves the node's
    /// name free for a `schedworker`.
    pub(crate) fn worker_name(&self) -> String {
        let suffix = if self.runs_tasks() { "" } else { ".node" };
        self.name.clone() + suffix
    }

    /// Whether the node's built-in worker runs users' tasks. If `allow_actions` is an empty list,
    /// the worker only makes backups.
    pub fn runs_tasks(&self) -> bool {
        self.owner.allow_actions.names().is_none_or(|names| !names.is_empty())
    }

    /// Returns the operator's own certificate for browsers, if one is set.
    pub fn web_certificate_files(&self) -> Option<WebCertificateFiles> {
        if self.tls_cert.as_os_str().is_empty() {
            return None;
        }
        Some(WebCertificateFiles { certificate: self.tls_cert.clone(), key: self.tls_key.clone() })
    }

    /// Replaces each configured port 0 with the port that the operating system chose.
    pub fn set_bound_addresses(&mut self, listen: SocketAddr, peer_listen: SocketAddr) {
        for (configured, bound, advertised) in [
            (&mut self.listen, listen, &mut self.advertise),
            (&mut self.peer_listen, peer_listen, &mut self.peer_advertise),
        ] {
            // By default, the advertised address is the configured address, and the name is the
            // advertised address. Such values follow the change.
            if *advertised == configured.to_string() {
                if self.name == *advertised {
                    self.name = bound.to_string();
                }
                *advertised = bound.to_string();
            }
            *configured = bound;
        }
    }
}

/// The addresses of this node and of the other members. The fields are those of [`Config`].
struct Addresses {
    listen: SocketAddr,
    peer_listen: SocketAddr,
    advertise: String,
    peer_advertise: String,
    initial_cluster: Vec<String>,
    join: Vec<String>,
}

impl Addresses {
    /// Takes the addresses out of `settings`, fills in defaults, and checks that they fit together.
    fn resolve(settings: &mut Settings) -> Result<Self, ConfigError> {
        let join = check_member_addresses("join", settings.join.take())?;

        let listen = bind_address("listen", settings.listen.take(), &join, PORT_DEFAULT)?;
        let peer_listen =
            bind_address("peer_listen", settings.peer_listen.take(), &join, PEER_PORT_DEFAULT)?;
        if listen == peer_listen && listen.port() != 0 {
            let message = "is the same as listen; each needs a port of its own";
            return Err(invalid_setting("peer_listen", &peer_listen, message));
        }

        let advertise = resolve_advertise_address("advertise", settings.advertise.take(), listen)?;
        let peer_advertise = resolve_advertise_address(
            "peer_advertise",
            settings.peer_advertise.take(),
            peer_listen,
        )?;

        let initial_cluster =
            check_member_addresses("initial_cluster", settings.initial_cluster.take())?;
        let forms_cluster = !initial_cluster.is_empty();
        if forms_cluster && !join.is_empty() {
            let message =
                "excludes initial_cluster: a new node either forms a cluster or joins one";
            return Err(invalid_setting("join", &join.join(","), message));
        }
        if forms_cluster && peer_listen.port() != 0 && !initial_cluster.contains(&peer_advertise) {
            let message =
                format!("does not contain this node, which is {peer_advertise} (peer_advertise)");
            return Err(invalid_setting("initial_cluster", &initial_cluster.join(","), message));
        }

        Ok(Self { listen, peer_listen, advertise, peer_advertise, initial_cluster, join })
    }
}

fn require_data_dir(value: Option<PathBuf>) -> Result<PathBuf, ConfigError> {
    match value {
        Some(folder) if !folder.as_os_str().is_empty() => Ok(folder),
        _ => Err(ConfigError::Missing {
            setting: "data_dir",
            hint: "give --data-dir FOLDER, or set SCHED_DATA_DIR",
        }),
    }
}

/// Returns the address to listen on. If `value` is `None`, it uses the port `port_default`, and
/// picks a local IP address that the nodes in `join` can reach.
fn bind_address(
    setting: &'static str,
    value: Option<String>,
    join: &[String],
    port_default: u16,
) -> Result<SocketAddr, ConfigError> {
    let Some(value) = value else {
        let ip = local_ip_towards(join).unwrap_or(Ipv4Addr::LOCALHOST.into());
        return Ok(SocketAddr::new(ip, port_default));
    };

    let expected = "expected host:port, for example 127.0.0.1:7400";
    let mut addresses = value
        .to_socket_addrs()
        .map_err(|error| invalid_setting(setting, &value, format!("{error}; {expected}")))?;
    addresses.next().ok_or_else(|| {
        invalid_setting(setting, &value, format!("resolves to no address; {expected}"))
    })
}

/// Returns the local IP address that this machine uses to reach the first node in `join`, or `None`
/// if there is no such node or no route to it. No packet is sent.
fn local_ip_towards(join: &[String]) -> Option<IpAddr> {
    let target = join.first()?.to_socket_addrs().ok()?.next()?;
    let any_ip: IpAddr = match target {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };

    let socket = UdpSocket::bind((any_ip, 0)).ok()?;
    socket.connect(target).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Checks the syntax of the join token. A blank token counts as unset.
fn join_token(value: Option<JoinToken>) -> Result<Option<JoinToken>, ConfigError> {
    let Some(token) = value.filter(|token| !token.is_empty()) else {
        return Ok(None);
    };

    // Leave the token out of the error message, because it is secret.
    token.parse().map_err(|error| invalid_setting("token", &"…", error.to_string()))?;
    Ok(Some(token))
}

/// Returns the paths of the certificate and its key. Either both are set, or both are empty.
fn tls_files(
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
) -> Result<(PathBuf, PathBuf), ConfigError> {
    let certificate = certificate.unwrap_or_default();
    let key = key.unwrap_or_default();

    if certificate.as_os_str().is_empty() != key.as_os_str().is_empty() {
        let message = "needs tls_cert and tls_key: the certificate, and its private key";
        return Err(invalid_setting("tls_cert", &certificate.display(), message));
    }
    Ok((certificate, key))
}

/// Returns the address under which others reach a port. The default is the bound address.
fn resolve_advertise_address(
    setting: &'static str,
    value: Option<String>,
    bound: SocketAddr,
) -> Result<String, ConfigError> {
    match value {
        Some(value) => check_member_address(setting, value),
        None if bound.ip().is_unspecified() => Err(ConfigError::Missing {
            setting,
            hint: "the node listens on every address, so it cannot know by which name the others \
                   reach it; give host:port",
        }),
        None => Ok(bound.to_string()),
    }
}

/// Checks the host names in `web_names` and converts them to lower case. Skips blank entries.
fn parse_web_host_names(values: Vec<String>) -> Result<Vec<String>, ConfigError> {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);

    let mut names = Vec::new();
    for value in values {
        let name = value.trim().to_ascii_lowercase();
        if name.is_empty() {
            continue;
        }

        if name.len() > ADDRESS_BYTES_MAX || !name.chars().all(is_name_char) {
            let message = "expected a name without a port, for example sched.example.org";
            return Err(invalid_setting("web_names", &name, message));
        }
        names.push(name);
    }
    Ok(names)
}

/// Checks the dashboard's URL, and removes trailing slashes.
fn web_url(value: String) -> Result<String, ConfigError> {
    let url = value.trim().trim_end_matches('/');
    // Reject semicolons, because the URL's path is used as a cookie's `Path` attribute, which a
    // semicolon would cut short.
    if url.is_empty() || (is_http_url(url) && !url.contains(['?', '#', ';'])) {
        return Ok(url.to_owned());
    }
    Err(invalid_setting("web_url", &value, "expected an address such as https://sched.example.org"))
}

fn election_timeout_ms(value: Option<&str>) -> Result<u64, ConfigError> {
    match value {
        Some(value) => parse_duration_within("election_timeout", value, ELECTION_TIMEOUT_MS),
        None => Ok(sched_raft::ELECTION_TIMEOUT_MS_DEFAULT.start),
    }
}

/// Parses the `disk_reserve` setting. Only whole MiB are accepted, because a value with a forgotten
/// unit, such as `512`, would in effect disable the reserve.
fn parse_disk_reserve(value: &str) -> Result<u64, ConfigError> {
    match sched_document::parse_size(value) {
        Ok(bytes) if bytes.is_multiple_of(MIB) && bytes <= DISK_RESERVE_BYTES_MAX => Ok(bytes),
        _ => {
            let message = "expected whole MiB, for example 512M or 2G";
            Err(invalid_setting("disk_reserve", &value, message))
        }
    }
}

/// Extracts the number from the name of a pod in the StatefulSet `set`. For example, if `set` is
/// `sched`, the name `sched-2` gives 2. Returns `None` if `name` does not have this form.
pub(crate) fn ordinal(set: &str, name: &str) -> Option<u64> {
    let digits = name.strip_prefix(set)?.strip_prefix('-')?;
    digits.parse().ok().filter(|number: &u64| number.to_string() == digits)
}

#[cfg(test)]
mod tests;
