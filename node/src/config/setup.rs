//! `schednode setup` makes this machine a member of a cluster. The machine then runs a node and a
//! worker. The system package must already be installed.
//!
//! `schednode setup` writes the settings for the systemd services of the node and the worker,
//! starts both services, and waits until the node votes. All members need the same cluster key,
//! which the setup takes from the first of these that applies:
//!
//! 1. The data folder, if the machine has a node already. The setup refuses to change a node that
//!    has other members or another key.
//! 2. Standard input, with `--read-key`.
//! 3. A new key, but only on the first of the listed members, and only if no other is running. The
//!    setup then prints the command, including the key, to run on the other members.
//!
//! On a reinstalled machine, the new node joins the existing cluster, which still lists the lost
//! node at the same address. The leader gives the new node the vote of this *predecessor*.

use std::net::{TcpStream, ToSocketAddrs as _, UdpSocket};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use data_encoding::BASE64;
use sched_client::machine::systemctl;
use sched_client::{Client, v1};
use sched_proto::action::parse_user_name;
use sched_trust::{ClusterKey, ClusterLogin, SavedClusterLogins, paths, replace_private_file};
use sched_worker::config::check_member_addresses;
use sched_worker::service::{SETTINGS_DIR, Service, read_input};
use tokio::time::{Instant, sleep};
use tower::BoxError;

/// Home folder of the user account that the node runs as. The system package creates it.
const NODE_HOME: &str = "/var/lib/sched";

const LOOPBACK: &str = "127.0.0.1";
const CLIENT_PORT: u16 = crate::config::PORT_DEFAULT;
const PEER_PORT: u16 = crate::config::PEER_PORT_DEFAULT;

/// Time in which a running member accepts a connection, and in which a new node finds an existing
/// cluster.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(4);
/// Time for a new node to copy the state and get its vote.
const VOTE_TIMEOUT: Duration = Duration::from_secs(120);
/// Pause between two checks whether the node has its vote.
const VOTE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Flags of `schednode setup`.
#[derive(clap::Args, Debug)]
pub struct SetupArgs {
    /// Host names or IPv4 addresses of all three or five members. Start the setup on the first host
    /// listed. Default: those of the last setup, or one node for this machine only.
    #[arg(long, value_name = "HOST,…", value_delimiter = ',')]
    members: Vec<String>,
    /// Users that commands may run as on this machine, for example `root,postgres`. An admin must
    /// allow them for a namespace, too.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', value_parser = parse_user_name)]
    allow_users: Vec<String>,
    /// Reads the cluster key from standard input. Setting up the first member prints a command with
    /// this flag, to run on the other members.
    #[arg(long, requires = "members")]
    read_key: bool,
}

/// Configures and starts the node and the worker, and saves an admin login for root. Returns the
/// message to print.
///
/// # Errors
/// Fails if a flag is invalid, the machine already has a node of another cluster, a service does
/// not start, or the node gets no vote.
pub fn set_up(args: &SetupArgs) -> Result<String, BoxError> {
    let mut node = Service::open("schednode")?;
    let mut worker = Service::open("schedworker")?;
    let data_dir =
        node.get("SCHED_DATA_DIR").ok_or("the settings of schednode have no SCHED_DATA_DIR")?;
    let data_dir = PathBuf::from(data_dir);
    let stored_key_file = paths::cluster_key_path(&data_dir);
    let stored_key = ClusterKey::read(&stored_key_file)?;

    // Without `--members`, a node that already has a key keeps the members of its last setup.
    let last_peers = if stored_key.is_some() { node.get("SCHED_INITIAL_CLUSTER") } else { None };
    let default_hosts = hosts_of_peers(last_peers.unwrap_or(LOOPBACK));
    let hosts = if args.members.is_empty() { &default_hosts } else { &args.members };
    let members = Members::new(hosts)?;
    if !members.is_first() && !args.read_key && stored_key.is_none() {
        let first = &hosts[0];
        return Err(format!("begin on {first}, which prints the command for this machine").into());
    }

    let input_key = if args.read_key { Some(read_key()?) } else { None };
    if let Some(stored_key) = &stored_key {
        check_same_cluster(&node, &members, stored_key, input_key.as_ref(), &data_dir)?;
    }
    let others_running = members.count_others_running();
    let key = match stored_key.or(input_key) {
        Some(key) => key,
        None => generate_key(others_running, &stored_key_file)?,
    };

    // Read the saved logins now, so that an unusable file fails the setup before any change.
    let logins_file =
        paths::contexts_file_path(&|name| std::env::var_os(name)).ok_or("HOME is not set")?;
    SavedClusterLogins::read(&logins_file)?;

    let endpoints = members.client_endpoints();
    let users = args.allow_users.join(",");
    configure_node(&mut node, &members, &key)?;
    configure_worker(&mut worker, &endpoints, &stored_key_file, &users);

    // Save both settings files before starting anything, because the node's systemd unit also
    // starts the worker.
    node.save()?;
    worker.save()?;
    node.start()?;
    worker.start()?;

    let host = members.own_host();
    let login = ClusterLogin { endpoints, token: key.admin_token() };
    SavedClusterLogins::update(&logins_file, |saved| {
        saved.contexts.insert(host.to_owned(), login);
        saved.current = Some(host.to_owned());
    })?;

    let lacks_members = others_running + 1 < hosts.len();
    let outcome = sched_worker::daemon::runtime()?
        .block_on(wait_for_vote(host, &key, lacks_members))
        .map_err(|error| {
            format!("{error}; see `schedcli status` and `journalctl --unit schednode`")
        })?;

    let mut text =
        format!("Node and worker are running, and root is logged in. The node {outcome}.\n");
    if hosts.len() == 2 {
        text += "Two members need each other: while one is down, the other only runs its own \
                 machine's jobs. Three members survive the loss of one.\n";
    }
    if args.members.len() > 1 && members.is_first() && !args.read_key {
        text += &instructions_for_other_members(hosts, &key, &users);
    }
    Ok(text)
}

/// The members of the cluster that is being set up.
struct Members<'a> {
    hosts: &'a [String],
    /// Peer addresses of all members, separated by commas.
    peers: String,
    /// Position of this machine in `hosts`.
    own_index: usize,
}

impl<'a> Members<'a> {
    /// Checks that the hosts are valid and distinct, and that exactly one of them is this machine.
    fn new(hosts: &'a [String]) -> Result<Self, String> {
        let peers = addresses_of_hosts(hosts, PEER_PORT);
        let Ok(peers) = check_member_addresses("members", Some(peers)) else {
            let hosts = hosts.join(",");
            return Err(format!(
                "--members: expected distinct host names without ports, not {hosts}"
            ));
        };

        let own_index = find_own_member(hosts)?;
        Ok(Self { hosts, peers: peers.join(","), own_index })
    }

    fn own_host(&self) -> &str {
        &self.hosts[self.own_index]
    }

    /// Whether this machine is the first member, on which the setup begins.
    fn is_first(&self) -> bool {
        self.own_index == 0
    }

    /// Counts the other members whose peer port accepts connections.
    fn count_others_running(&self) -> usize {
        let others = self.hosts.iter().filter(|host| host.as_str() != self.own_host());
        others.filter(|host| is_node_listening(host)).count()
    }

    /// Returns the client addresses of all members. This machine's node comes first, because the
    /// other nodes may not exist yet.
    fn client_endpoints(&self) -> Vec<String> {
        let mut endpoints = addresses_of_hosts(self.hosts, CLIENT_PORT);
        endpoints.rotate_left(self.own_index);
        endpoints
    }
}

fn addresses_of_hosts(hosts: &[String], port: u16) -> Vec<String> {
    hosts.iter().map(|host| format!("{host}:{port}")).collect()
}

/// Returns the hosts in a comma-separated list of peer addresses.
fn hosts_of_peers(peers: &str) -> Vec<String> {
    let port_suffix = format!(":{PEER_PORT}");
    peers.split(',').map(|peer| peer.replace(&port_suffix, "")).collect()
}

/// Checks that this machine's existing node has the same members and the same key as this setup.
fn check_same_cluster(
    node: &Service,
    members: &Members<'_>,
    stored_key: &ClusterKey,
    input_key: Option<&ClusterKey>,
    data_dir: &Path,
) -> Result<(), String> {
    let has_other_members = node.get("SCHED_INITIAL_CLUSTER") != Some(members.peers.as_str());
    let has_other_key = input_key.is_some_and(|key| key.fingerprint() != stored_key.fingerprint());
    if has_other_members || has_other_key {
        return Err(format!(
            "this machine has a node of another cluster; to lose it and all its tasks, stop \
             schednode and schedworker, and delete {} and /var/lib/schedworker/data; its \
             channels and settings go with it",
            data_dir.display()
        ));
    }
    Ok(())
}

/// Generates the key of a new cluster. Fails if other members are running, because with a new key,
/// a reinstalled first member could never talk to them.
fn generate_key(others_running: usize, stored_key_file: &Path) -> Result<ClusterKey, BoxError> {
    if others_running > 0 {
        let file = stored_key_file.display();
        let message = format!(
            "other members are running; add --read-key, and pipe in their `sudo base64 -w0 {file}`"
        );
        return Err(message.into());
    }
    Ok(ClusterKey::generate()?)
}

/// Sets the variables of the node's service, and writes the key to a file that only the node's user
/// can read.
fn configure_node(
    node: &mut Service,
    members: &Members<'_>,
    key: &ClusterKey,
) -> Result<(), BoxError> {
    let node_home =
        std::fs::metadata(NODE_HOME).map_err(|error| format!("{NODE_HOME}: {error}"))?;
    let key_file = Path::new(SETTINGS_DIR).join("cluster.key");
    let host = members.own_host();
    let listen = if *members.hosts == [LOOPBACK] { LOOPBACK } else { "0.0.0.0" };

    node.set("SCHED_LISTEN", &format!("{listen}:{CLIENT_PORT}"));
    node.set("SCHED_PEER_LISTEN", &format!("{listen}:{PEER_PORT}"));
    node.set("SCHED_ADVERTISE", &format!("{host}:{CLIENT_PORT}"));
    node.set("SCHED_PEER_ADVERTISE", &format!("{host}:{PEER_PORT}"));
    node.set("SCHED_INITIAL_CLUSTER", &members.peers);
    node.set("SCHED_CLUSTER_KEY_FILE", &key_file.to_string_lossy());

    replace_private_file(&key_file, &key.to_pem(), Some(node_home.uid()))?;
    Ok(())
}

/// Sets the variables of the worker's service. An empty `users` leaves the allowed users unchanged.
fn configure_worker(worker: &mut Service, endpoints: &[String], key_file: &Path, users: &str) {
    worker.set("SCHED_JOIN", &endpoints.join(","));
    worker.set("SCHED_CLUSTER_KEY_FILE", &key_file.to_string_lossy());
    if !users.is_empty() {
        worker.set("SCHED_ALLOW_USERS", users);
    }
}

/// Returns the text that tells the operator how to set up the members after the first.
fn instructions_for_other_members(hosts: &[String], key: &ClusterKey, users: &str) -> String {
    let key = BASE64.encode(key.to_pem().as_bytes());
    let others = hosts[1..].join(" and ");
    let all = hosts.join(",");
    let users_flag =
        if users.is_empty() { String::new() } else { format!(" --allow-users {users}") };

    format!(
        "Paste this on {others}. It contains the cluster key, and anyone who has that is an \
         admin:\n\n echo {key} | sudo schednode setup --read-key --members {all}{users_flag}\n"
    )
}

/// Whether the peer port of `host` accepts connections.
fn is_node_listening(host: &str) -> bool {
    let Ok(mut addresses) = (host, PEER_PORT).to_socket_addrs() else {
        return false;
    };
    addresses.any(|address| TcpStream::connect_timeout(&address, CONTACT_TIMEOUT).is_ok())
}

/// Waits until this machine's node votes and its predecessor is gone, and describes the outcome.
///
/// `lacks_members` says that some members are not running. A new cluster cannot form without them,
/// so it is then enough that the node replies and has found no existing cluster.
async fn wait_for_vote(
    host: &str,
    key: &ClusterKey,
    lacks_members: bool,
) -> Result<&'static str, BoxError> {
    let start = Instant::now();
    while start.elapsed() < VOTE_TIMEOUT {
        systemctl(&["is-active", "schednode"]).map_err(|_| "the node has stopped")?;

        // The status must come from this machine's node. So build a new client each time, which
        // knows no other node that could reply instead.
        let client = Client::builder()
            .endpoints([format!("{host}:{CLIENT_PORT}")])
            .credentials(key.admin_token());
        if let Ok(status) = client.build()?.status().await {
            if is_sole_voter_on_host(&status, host) {
                return Ok("is a voter");
            }
            if lacks_members && status.cluster.is_empty() && start.elapsed() > CONTACT_TIMEOUT {
                return Ok("waits for the other members");
            }
        }

        sleep(VOTE_POLL_INTERVAL).await;
    }
    Err("the node has no vote yet, and keeps trying".into())
}

/// Whether a confirmed status lists exactly one node on `host`, and that node sent the status and
/// is not a learner.
fn is_sole_voter_on_host(status: &v1::StatusReply, host: &str) -> bool {
    let peer_address = format!("{host}:{PEER_PORT}");
    let mut nodes_on_host = status.nodes.iter().filter(|node| node.peer_address == peer_address);
    let Some(node) = nodes_on_host.next() else { return false };

    let is_only_node = nodes_on_host.next().is_none();
    let votes = node.id == status.node && node.role() != v1::NodeRole::Learner;
    status.confirmed && is_only_node && votes
}

/// Reads the cluster key from standard input.
fn read_key() -> Result<ClusterKey, String> {
    let input = read_input()?;
    decode_key(&input).ok_or_else(|| {
        "standard input has no cluster key; paste the whole command that the first member has \
         printed"
            .to_owned()
    })
}

/// Decodes a cluster key from PEM text in Base64.
fn decode_key(base64: &str) -> Option<ClusterKey> {
    let bytes = BASE64.decode(base64.as_bytes()).ok()?;
    let pem = String::from_utf8(bytes).ok()?;
    ClusterKey::from_pem(&pem).ok()
}

/// Returns the position of this machine among the members.
fn find_own_member(members: &[String]) -> Result<usize, String> {
    let mut own_indexes = Vec::new();
    for (index, host) in members.iter().enumerate() {
        if is_own_host(host)? {
            own_indexes.push(index);
        }
    }

    match own_indexes[..] {
        [index] => Ok(index),
        _ => Err(format!(
            "--members: expected this machine once, but {} of {} are its addresses",
            own_indexes.len(),
            members.join(",")
        )),
    }
}

/// Whether `host` resolves to one of this machine's addresses. The check only binds a socket and
/// sends nothing to the host.
fn is_own_host(host: &str) -> Result<bool, String> {
    let mut addresses =
        (host, 0).to_socket_addrs().map_err(|error| format!("--members: {host}: {error}"))?;
    Ok(addresses.any(|address| UdpSocket::bind(address).is_ok()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_must_be_exactly_one_of_the_members() {
        for (members, expected) in [
            ("192.0.2.200,127.0.0.1,192.0.2.201", Some(1)),
            ("192.0.2.200,192.0.2.201", None),
            ("127.0.0.1,127.0.0.2", None),
        ] {
            let members: Vec<String> = members.split(',').map(str::to_owned).collect();
            assert_eq!(find_own_member(&members).ok(), expected, "{members:?}");
        }
    }
}
