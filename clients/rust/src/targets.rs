//! Decides the order in which a client tries the nodes: first the last known leader, then nodes
//! that replied recently, then the rest.
//!
//! All requests of a client share what they learn about the nodes. Once one request finds that a
//! node is down, the other requests need not wait for that node. The client learns only from the
//! results of requests, and does not probe nodes in the background.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sched_trust::{Credentials, Token};
use tokio::time::Instant;

use crate::endpoint::Connection;
use crate::error::ClientError;

/// How long the client prefers other nodes after it has failed to reach a node. During that time,
/// the client also ignores hints that name the unreachable node as the leader, because the address
/// in the hint may work only inside the cluster (a container name, for example).
const UNREACHABLE_NODE_PENALTY_DURATION: Duration = Duration::from_secs(10);

/// Maximum number of leader addresses to remember, in addition to the configured addresses.
const LEARNED_LEADERS_MAX: usize = 16;

/// A node that the client knows, with its connection and its recent reachability.
#[derive(Debug)]
pub(crate) struct KnownNode {
    pub(crate) address: String,
    credentials: Arc<Credentials>,
    connection: Mutex<Option<Arc<Connection>>>,
    /// Time until which the node counts as recently unreachable.
    suspect_until: Mutex<Option<Instant>>,
}

impl KnownNode {
    fn new(address: String, credentials: Arc<Credentials>) -> Self {
        Self { address, credentials, connection: Mutex::new(None), suspect_until: Mutex::new(None) }
    }

    /// Returns the shared connection to this node, and creates it on first use.
    pub(crate) fn connection(&self) -> Result<Arc<Connection>, ClientError> {
        let mut current = self.connection.lock();
        if let Some(connection) = &*current {
            return Ok(connection.clone());
        }

        let connection = Arc::new(Connection::new(&self.address, &self.credentials)?);
        *current = Some(connection.clone());
        Ok(connection)
    }

    /// Reads the token again after the node has rejected it, because the token file may have
    /// changed. Returns whether there is a new token to try.
    pub(crate) fn reload_token(&self, refused: &Arc<Connection>) -> bool {
        let mut current = self.connection.lock();
        if current.as_ref().is_none_or(|current| !Arc::ptr_eq(current, refused)) {
            // Another request has already replaced the connection.
            return true;
        }

        match Connection::new(&self.address, &self.credentials) {
            Ok(connection) if !connection.has_same_token(refused) => {
                *current = Some(Arc::new(connection));
                true
            }
            _ => false,
        }
    }

    /// Moves the node to the end of the order for a while. Unlike
    /// [`KnownNodes::record_unreachable`], this does not forget that the node is the leader.
    pub(crate) fn mark_unreachable(&self) {
        *self.suspect_until.lock() = Some(Instant::now() + UNREACHABLE_NODE_PENALTY_DURATION);
    }

    fn was_recently_unreachable(&self) -> bool {
        self.suspect_until.lock().is_some_and(|until| Instant::now() < until)
    }
}

/// All nodes that the client knows.
#[derive(Debug)]
pub(crate) struct KnownNodes {
    credentials: Arc<Credentials>,
    configured: Vec<Arc<KnownNode>>,
    routing: Mutex<RoutingState>,
}

/// What the client has learned from replies about where to send requests.
#[derive(Debug, Default)]
struct RoutingState {
    /// Leaders that the client has learned about from replies, and that are not among the
    /// configured addresses.
    learned: Vec<Arc<KnownNode>>,
    leader: Option<Arc<KnownNode>>,
    /// Index of the configured node to try first: the last one that replied.
    first: usize,
}

impl KnownNodes {
    pub(crate) fn new(addresses: Vec<String>, credentials: Credentials) -> Self {
        let credentials = Arc::new(credentials);

        let mut configured: Vec<Arc<KnownNode>> = Vec::new();
        for address in addresses {
            if !configured.iter().any(|target| target.address == address) {
                configured.push(Arc::new(KnownNode::new(address, credentials.clone())));
            }
        }

        Self { credentials, configured, routing: Mutex::default() }
    }

    /// Returns the caller's token.
    pub(crate) fn token(&self) -> Result<Token, ClientError> {
        Ok(self.credentials.token()?)
    }

    /// Returns the nodes in the order in which to ask them.
    pub(crate) fn in_preferred_order(&self) -> Vec<Arc<KnownNode>> {
        let routing = self.routing.lock();
        let mut order: Vec<Arc<KnownNode>> = Vec::with_capacity(self.configured.len() + 1);

        if let Some(leader) = &routing.leader
            && !leader.was_recently_unreachable()
        {
            order.push(leader.clone());
        }

        // The configured nodes follow, starting with the last one that replied.
        for step in 0..self.configured.len() {
            let target = &self.configured[(routing.first + step) % self.configured.len()];
            if !order.iter().any(|other| other.address == target.address) {
                order.push(target.clone());
            }
        }

        // Move unreachable nodes to the end. The sort is stable, so the order is otherwise kept.
        order.sort_by_key(|target| target.was_recently_unreachable());
        order
    }

    /// Records which node is the leader. Returns that node, or `None` if it was recently
    /// unreachable.
    pub(crate) fn learn_leader(&self, address: &str) -> Option<Arc<KnownNode>> {
        let mut routing = self.routing.lock();

        let known_node =
            self.configured.iter().chain(&routing.learned).find(|node| node.address == address);
        let target = match known_node {
            Some(target) => target.clone(),
            None => {
                let target = Arc::new(KnownNode::new(address.to_owned(), self.credentials.clone()));
                if routing.learned.len() >= LEARNED_LEADERS_MAX {
                    routing.learned.remove(0);
                }
                routing.learned.push(target.clone());
                target
            }
        };

        routing.leader = Some(target.clone());
        if target.was_recently_unreachable() { None } else { Some(target) }
    }

    /// Notes that a node replied.
    pub(crate) fn record_success(&self, target: &KnownNode) {
        *target.suspect_until.lock() = None;

        let index = self.configured.iter().position(|node| node.address == target.address);
        if let Some(index) = index {
            self.routing.lock().first = index;
        }
    }

    /// Notes that a node could not be reached or did not reply. It is tried last for a while, and
    /// no longer counts as the leader.
    pub(crate) fn record_unreachable(&self, target: &KnownNode) {
        let unreachable = true;
        self.record_disconnect(target, unreachable);
    }

    /// Records that the connection to a node has broken. If `unreachable` is set, the node will be
    /// tried last. If it is not set, the node keeps its place in the order, because the node may
    /// just have restarted and already be available again.
    pub(crate) fn record_disconnect(&self, target: &KnownNode, unreachable: bool) {
        if unreachable {
            target.mark_unreachable();
        }

        let mut routing = self.routing.lock();
        if routing.leader.as_ref().is_some_and(|leader| leader.address == target.address) {
            routing.leader = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use sched_trust::{Fingerprint, Secret};

    use super::*;

    fn targets(list: &[&str]) -> KnownNodes {
        let addresses = list.iter().map(|text| (*text).to_owned());
        KnownNodes::new(addresses.collect(), sched_fake::credentials())
    }

    fn order(targets: &KnownNodes) -> Vec<String> {
        targets.in_preferred_order().iter().map(|target| target.address.clone()).collect()
    }

    #[test]
    fn leader_is_tried_first_then_last_responder_and_unreachable_nodes_last() {
        let all = targets(&["a:1", "b:1", "c:1", "a:1"]);
        assert_eq!(order(&all), ["a:1", "b:1", "c:1"]);
        all.record_success(&all.configured[1]);
        assert_eq!(order(&all), ["b:1", "c:1", "a:1"]);
        assert!(all.learn_leader("a:1").is_some());
        assert_eq!(order(&all), ["a:1", "b:1", "c:1"]);
        all.record_unreachable(&all.configured[0]);
        assert_eq!(order(&all), ["b:1", "c:1", "a:1"]);
        assert!(all.learn_leader("a:1").is_none(), "a suspect leader is not gone to");
        // As if the time had passed.
        *all.configured[0].suspect_until.lock() = Some(Instant::now());
        assert_eq!(order(&all), ["a:1", "b:1", "c:1"]);
    }

    #[test]
    fn learned_leader_is_tried_first_unless_unreachable() {
        let all = targets(&["a:1"]);
        let leader = all.learn_leader("inside:7400").expect("new");
        assert_eq!(order(&all), ["inside:7400", "a:1"]);
        all.record_unreachable(&leader);
        assert_eq!(order(&all), ["a:1"]);
        assert!(all.learn_leader("inside:7400").is_none());
        assert_eq!(order(&all), ["a:1"]);
        for n in 1..100 {
            all.learn_leader(&format!("n{n}:1"));
        }
        assert!(all.routing.lock().learned.len() <= LEARNED_LEADERS_MAX);
    }

    #[tokio::test]
    async fn a_refused_token_is_read_again() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("token");
        let write = |id| {
            let token =
                Token::new(Fingerprint([7; 16]), id, Secret::generate().expect("random numbers"));
            std::fs::write(&file, token.to_text().as_bytes()).expect("written");
        };

        write(1);
        let variable =
            |name: &str| (name == "SCHED_TOKEN_FILE").then(|| file.clone().into_os_string());
        let credentials = Credentials::find(&variable, None).expect("a file");
        let address = "a:1".to_owned();
        let target = KnownNode::new(address, Arc::new(credentials));
        let first = target.connection().expect("a token");
        assert!(!target.reload_token(&first), "the same token");

        write(2);
        assert!(target.reload_token(&first));
        let second = target.connection().expect("a token");
        assert!(!Arc::ptr_eq(&first, &second));
        assert!(target.reload_token(&first), "another request was faster");
        assert!(Arc::ptr_eq(&second, &target.connection().expect("a token")));
    }
}
