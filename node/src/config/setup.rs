//! `schednode setup` makes this machine a member of a cluster. The machine then runs a node and a
//! worker. The system package must already be installed.
//!
//! `schednode setup` writes the settings for the systemd services of the node and the worker,
//! starts both services, and prints the command to run on the other members. It refuses to change a
//! node that belongs to another cluster. On a reinstalled member, the node joins the existing
//! cluster, whose leader gives it the vote of its predecessor.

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
    let data_dir = PathBuf::from(
        node.get("SCHED_DATA_DIR").ok_or("the settings of schednode have no SCHED_DATA_DIR")?,
    );
    let stored_file = paths::cluster_key_path(&data_dir);
    let key_file = Path::new(SETTINGS_DIR).join("cluster.key");
    let stored = ClusterKey::read(&stored_file)?;
    let known = node.get("SCHED_INITIAL_CLUSTER").filter(|_| stored.is_some()).unwrap_or(LOOPBACK);
    let known: Vec<String> =
        known.split(',').map(|peer| peer.replace(&format!(":{PEER_PORT}"), "")).collect();
    let members = if args.members.is_empty() { &known } else { &args.members };
    let addresses = |port| members.iter().map(|host| format!("{host}:{port}")).collect::<Vec<_>>();
    let peers = check_member_addresses("members", Some(addresses(PEER_PORT)));
    let peers = peers
        .map_err(|_| {
            format!(
                "--members: expected distinct host names without ports, not {}",
                members.join(",")
            )
        })?
        .join(",");
    let own = find_own_member(members)?;
    if own != 0 && !args.read_key && stored.is_none() {
        return Err(
            format!("begin on {}, which prints the command for this machine", members[0]).into()
        );
    }
    let given = args.read_key.then(read_key).transpose()?;
    if let Some(stored) = &stored
        && (node.get("SCHED_INITIAL_CLUSTER") != Some(&peers)
            || given.as_ref().is_some_and(|key| key.fingerprint() != stored.fingerprint()))
    {
        return Err(format!(
            "this machine has a node of another cluster; to lose it and all its tasks, stop \
             schednode and schedworker, and delete {} and the worker's data folder",
            data_dir.display()
        )
        .into());
    }
    let running = members.iter().filter(|host| **host != members[own] && has_node(host)).count();
    // With a new key, a reinstalled first member could never talk to the other members.
    if running > 0 && stored.is_none() && given.is_none() {
        let file = stored_file.display();
        return Err(format!(
            "other members are running; add --read-key, and pipe in their `sudo base64 -w0 {file}`"
        )
        .into());
    }
    let key = stored.or(given).map_or_else(ClusterKey::generate, Ok)?;
    let contexts =
        paths::contexts_file_path(&|name| std::env::var_os(name)).ok_or("HOME is not set")?;
    SavedClusterLogins::read(&contexts)?;
    let node_user = std::fs::metadata(NODE_HOME).map_err(|e| format!("{NODE_HOME}: {e}"))?.uid();

    let host = &members[own];
    let listen = if *members == [LOOPBACK] { LOOPBACK } else { "0.0.0.0" };
    node.set("SCHED_LISTEN", &format!("{listen}:{CLIENT_PORT}"));
    node.set("SCHED_PEER_LISTEN", &format!("{listen}:{PEER_PORT}"));
    node.set("SCHED_ADVERTISE", &format!("{host}:{CLIENT_PORT}"));
    node.set("SCHED_PEER_ADVERTISE", &format!("{host}:{PEER_PORT}"));
    node.set("SCHED_INITIAL_CLUSTER", &peers);
    node.set("SCHED_CLUSTER_KEY_FILE", &key_file.to_string_lossy());
    // Let the worker try this machine's node first, because the other nodes may not exist yet.
    let mut endpoints = addresses(CLIENT_PORT);
    endpoints.rotate_left(own);
    worker.set("SCHED_JOIN", &endpoints.join(","));
    worker.set("SCHED_CLUSTER_KEY_FILE", &stored_file.to_string_lossy());
    let users = args.allow_users.join(",");
    if !users.is_empty() {
        worker.set("SCHED_ALLOW_USERS", &users);
    }
    replace_private_file(&key_file, &key.to_pem(), Some(node_user))?;
    // Save both settings files before starting anything, because the node's systemd unit also
    // starts the worker.
    node.save()?;
    worker.save()?;
    node.start()?;
    worker.start()?;
    let login = ClusterLogin { endpoints, token: key.admin_token() };
    SavedClusterLogins::update(&contexts, |saved| {
        saved.contexts.insert(host.clone(), login);
        saved.current = Some(host.clone());
    })?;

    let outcome = sched_worker::daemon::runtime()?.block_on(wait_for_vote(
        host,
        &key,
        running + 1 < members.len(),
    ));
    let outcome = outcome
        .map_err(|e| format!("{e}; see `schedcli status` and `journalctl --unit schednode`"))?;
    let mut text =
        format!("Node and worker are running, and root is logged in. The node {outcome}.\n");
    if args.members.len() > 1 && own == 0 && !args.read_key {
        let key = BASE64.encode(key.to_pem().as_bytes());
        let all = members.join(",");
        let users = if users.is_empty() { users } else { format!(" --allow-users {users}") };
        text += &format!(
            "Paste this on {}. It contains the cluster key, and anyone who has that is an \
             admin:\n\n echo {key} | sudo schednode setup --read-key --members {all}{users}\n",
            members[1..].join(" and ")
        );
    }
    Ok(text)
}

/// Whether the peer port of `host` accepts connections.
fn has_node(host: &str) -> bool {
    let mut addresses = (host, PEER_PORT).to_socket_addrs().into_iter().flatten();
    addresses.any(|address| TcpStream::connect_timeout(&address, CONTACT_TIMEOUT).is_ok())
}

/// Waits until this machine's node votes and its predecessor is gone, and describes the outcome. A
/// new cluster needs all its members, so with `lacks_members` it is enough that the node replies
/// and has found no cluster.
async fn wait_for_vote(
    host: &str,
    key: &ClusterKey,
    lacks_members: bool,
) -> Result<&'static str, BoxError> {
    let start = Instant::now();
    while start.elapsed() < VOTE_TIMEOUT {
        systemctl(&["is-active", "schednode"]).map_err(|_| "the node has stopped")?;
        // A new client knows no other node that could reply in place of this machine's node.
        let client = Client::builder()
            .endpoints([format!("{host}:{CLIENT_PORT}")])
            .credentials(key.admin_token());
        if let Ok(status) = client.build()?.status().await {
            let here = status
                .nodes
                .iter()
                .filter(|node| node.peer_address == format!("{host}:{PEER_PORT}"));
            if status.confirmed
                && here
                    .map(|node| node.id == status.node && node.role() != v1::NodeRole::Learner)
                    .eq([true])
            {
                return Ok("is a voter");
            }
            if lacks_members && status.cluster.is_empty() && start.elapsed() > CONTACT_TIMEOUT {
                return Ok("waits for the other members");
            }
        }
        sleep(Duration::from_millis(200)).await;
    }
    Err("the node has no vote yet, and keeps trying".into())
}

fn read_key() -> Result<ClusterKey, String> {
    let pem = BASE64
        .decode(read_input()?.as_bytes())
        .ok()
        .and_then(|bytes| String::from_utf8(bytes).ok());
    let key = pem.and_then(|pem| ClusterKey::from_pem(&pem).ok());
    key.ok_or_else(|| {
        "standard input has no cluster key; paste the whole command that the first member has \
         printed"
            .to_owned()
    })
}

/// Returns the position of this machine among the members.
fn find_own_member(members: &[String]) -> Result<usize, String> {
    let mut own = Vec::new();
    for (index, host) in members.iter().enumerate() {
        own.extend(is_own_host(host)?.then_some(index));
    }
    match own[..] {
        [index] => Ok(index),
        _ => Err(format!(
            "--members: expected this machine once, but {} of {} are its addresses",
            own.len(),
            members.join(",")
        )),
    }
}

/// Whether `host` resolves to one of this machine's addresses. The check only binds a socket and
/// sends nothing to the host.
fn is_own_host(host: &str) -> Result<bool, String> {
    let mut addresses =
        (host, 0).to_socket_addrs().map_err(|e| format!("--members: {host}: {e}"))?;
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
