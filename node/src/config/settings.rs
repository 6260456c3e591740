//! Defines each setting in one place: its flag, its environment variable, its key in the file, and
//! its documentation.

use std::path::PathBuf;

use sched_worker::config::CommonSettings;

use super::JoinToken;

sched_worker::define_settings! {
    /// The settings from one source: file, environment or flags. Unset values are `None`.
    ///
    /// The file is TOML with the same names in `snake_case`; environment variables are the names in
    /// capitals, with the prefix `SCHED_`. A flag wins over the environment, the environment over
    /// the file.
    pub struct Settings {
        /// Folder for all data of this node: its identity, the log, the tables, snapshots and
        /// output of tasks. The disk must not lose synced data. There is no default, to guard
        /// against accidental data loss.
        #[arg(long, env = "SCHED_DATA_DIR", value_name = "FOLDER")]
        pub data_dir: Option<PathBuf>,

        /// Name of this node and of its worker, unique in the cluster. Default: the address it
        /// advertises to clients.
        #[arg(long, env = "SCHED_NAME", value_name = "NAME")]
        pub name: Option<String>,

        /// Listen address for clients and workers, `host:port`. Default: port 7400, for this
        /// machine only. If `join` is set, the default host is the local address that this machine
        /// uses to reach the first node in `join`.
        #[arg(long, env = "SCHED_LISTEN", value_name = "HOST:PORT")]
        pub listen: Option<String>,

        /// Listen address for the other nodes, `host:port`. Default: port 7500, with the same
        /// default host as `listen`.
        #[arg(long, env = "SCHED_PEER_LISTEN", value_name = "HOST:PORT")]
        pub peer_listen: Option<String>,

        /// Address that clients, workers and other nodes use to reach the `listen` port. A host
        /// name is resolved again for each connection. Default: the bound address.
        #[arg(long, env = "SCHED_ADVERTISE", value_name = "HOST:PORT")]
        pub advertise: Option<String>,

        /// Address at which the other nodes reach `peer_listen`. A name is resolved for each
        /// connection. Default: the bound address.
        #[arg(long, env = "SCHED_PEER_ADVERTISE", value_name = "HOST:PORT")]
        pub peer_advertise: Option<String>,

        /// Additional host names that HTTP requests may use for this node, for probes, monitoring
        /// or a reverse proxy. IP addresses, `localhost` and the host of `advertise` are always
        /// allowed.
        #[arg(long, env = "SCHED_WEB_NAMES", value_name = "NAME,…", value_delimiter = ',')]
        pub web_names: Option<Vec<String>>,

        /// URL at which people open the dashboard, for links in notifications:
        /// `https://sched.example.org`. If a reverse proxy strips a path prefix, include that
        /// prefix: `https://example.org/sched`.
        #[arg(long, env = "SCHED_WEB_URL", value_name = "URL")]
        pub web_url: Option<String>,

        /// Peer addresses of all initial members. Give every member the same list. Ignored once the
        /// data folder belongs to a cluster.
        #[arg(
            long,
            env = "SCHED_INITIAL_CLUSTER",
            value_name = "HOST:PORT,…",
            value_delimiter = ','
        )]
        pub initial_cluster: Option<Vec<String>>,

        /// Makes this new node join an existing cluster. Give the peer addresses of the cluster's
        /// members. Cannot be combined with `initial_cluster`.
        #[arg(long, env = "SCHED_JOIN", value_name = "HOST:PORT,…", value_delimiter = ',')]
        pub join: Option<Vec<String>>,

        /// Name of the Kubernetes StatefulSet that this node runs in. Cluster membership then
        /// follows the set's pods, and the cluster key is in the Secret NAME-key unless
        /// `cluster_key_file` is set. Replaces `initial_cluster` and `join`.
        #[arg(long, env = "SCHED_STATEFUL_SET", value_name = "NAME")]
        pub stateful_set: Option<String>,

        /// File with the cluster key, from `schednode key`. The node reads it only if it has no key
        /// yet, and keeps a copy in its data folder. Not needed if all addresses are on this
        /// machine, or if `token` is set.
        #[arg(long, env = "SCHED_CLUSTER_KEY_FILE", value_name = "FILE")]
        pub cluster_key_file: Option<PathBuf>,

        /// Join token, from `schedcli token create NAME --role node`. A new node uses it to fetch
        /// the cluster key from the members in `join`. Prefer the environment variable: any user of
        /// the machine can read arguments, and could use the token first.
        #[arg(long, env = "SCHED_TOKEN", value_name = "TOKEN", hide_env_values = true)]
        pub token: Option<JoinToken>,

        /// PEM file with the certificate for browsers and monitoring, followed by its chain of
        /// issuers. The file is loaded again when it changes. Default: a certificate that the node
        /// generates.
        #[arg(long, env = "SCHED_TLS_CERT", value_name = "FILE")]
        pub tls_cert: Option<PathBuf>,

        /// Private key of `tls_cert`, PEM.
        #[arg(long, env = "SCHED_TLS_KEY", value_name = "FILE")]
        pub tls_key: Option<PathBuf>,

        /// Maximum number of concurrent runs on this node's worker; 0 disables the worker.
        #[arg(long, env = "SCHED_SLOTS", value_name = "N")]
        pub slots: Option<u32>,

        /// Labels of this node's worker, as `key=value`. Tasks use labels to select workers.
        #[arg(long, env = "SCHED_LABELS", value_name = "KEY=VALUE,…", value_delimiter = ',')]
        pub labels: Option<Vec<String>>,

        /// Settings that stand-alone workers have, too.
        #[command(flatten)]
        #[serde(flatten)]
        pub common: CommonSettings,

        /// Shortest time without a leader before an election; raise it on all nodes for a slow
        /// network. The heartbeat interval is derived from it. After a leader dies, work pauses for
        /// three to four times this timeout, and longer on a busy machine.
        #[arg(long, env = "SCHED_ELECTION_TIMEOUT", value_name = "D")]
        pub election_timeout: Option<String>,

        /// Number of log entries after which the tables are saved as a snapshot and the older log
        /// is purged. For tests.
        #[arg(long, env = "SCHED_SNAPSHOT_ENTRIES", value_name = "N", hide = true)]
        pub snapshot_entries: Option<u64>,

        /// Space to keep free on the data folder's disk. If too few voters have this much free
        /// space, new work is rejected, because a node stops when its disk is full. Calls that end
        /// or delete something may use the reserve. 0 disables the reserve.
        #[arg(long, env = "SCHED_DISK_RESERVE", value_name = "SIZE")]
        pub disk_reserve: Option<String>,

        /// Memory for the caches and write buffers of tables and log, for example 512M or 2G. Only
        /// a node under load or with a long queue uses all of it. The node's total memory use is
        /// higher. Default: an eighth of the memory of the machine or container, at most 160M.
        #[arg(long, env = "SCHED_MEMORY", value_name = "SIZE")]
        pub memory: Option<String>,

        /// Maximum number of client and worker connections. At the limit, a new connection replaces
        /// an idle connection, or waits for one to become idle.
        #[arg(long, env = "SCHED_CONNECTIONS_MAX", value_name = "N")]
        pub connections_max: Option<u32>,

        /// Maximum number of client requests in progress; further ones are rejected with a retry
        /// delay. One connection may use at most half of the capacity that other connections leave
        /// free. Waiting and streaming calls have a separate limit that is twice as high. For
        /// tests.
        #[arg(long, env = "SCHED_REQUESTS_MAX", value_name = "N", hide = true)]
        pub requests_max: Option<u32>,
    }
}
