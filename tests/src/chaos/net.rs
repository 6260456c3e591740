//! A network with one namespace per node, connected by a bridge. Faults affect packets in the
//! receiver's namespace, where they are counted.

use std::fmt::Write as _;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};

/// Address of the bridge, through which the test reaches the nodes, and the nodes its proxies.
pub(super) const BRIDGE_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 254);

/// Namespaces of all nodes. They end with the sandbox.
#[derive(Debug)]
pub(super) struct Network {
    nodes: usize,
}

/// A directed link: packets from one node to another.
pub(super) type Link = (usize, usize);

impl Network {
    /// Creates the bridge and `nodes` namespaces, `n1` and so on.
    ///
    /// # Errors
    /// A tool is missing or fails.
    pub(super) fn new(nodes: usize) -> Result<Self> {
        ip("link set lo up")?;
        ip("link add hub type bridge")?;
        ip("link set hub up")?;
        ip(&format!("addr add {BRIDGE_ADDRESS}/24 dev hub"))?;
        for node in 0..nodes {
            let name = name(node);
            ip(&format!("netns add {name}"))?;
            ip(&format!("link add v{name} type veth peer name eth0 netns {name}"))?;
            ip(&format!("link set v{name} master hub up"))?;
            ip(&format!("-n {name} link set lo up"))?;
            ip(&format!("-n {name} link set eth0 up"))?;
            ip(&format!("-n {name} addr add {}/24 dev eth0", address(node)))?;
            add_firewall_rules(
                node,
                "*filter\n:CUT - [0:0]\n:LOSE - [0:0]\n-A INPUT -j CUT\n-A INPUT -j LOSE\nCOMMIT\n",
            )?;
        }
        Ok(Self { nodes })
    }

    /// Cuts exactly these links and restores all others. Resets the packet counters.
    ///
    /// # Errors
    /// The firewall rejects the rules.
    pub(super) fn cut(&self, links: &[Link]) -> Result<()> {
        for to in 0..self.nodes {
            // Declaring a chain empties it, in the same atomic step that fills it.
            let mut rules = "*filter\n:CUT - [0:0]\n".to_owned();
            for (from, _) in links.iter().filter(|link| link.1 == to) {
                writeln!(rules, "-A CUT -s {} -j DROP", address(*from))?;
            }
            rules.push_str("COMMIT\n");
            add_firewall_rules(to, &rules)?;
        }
        Ok(())
    }

    /// Restores all links between nodes.
    ///
    /// # Errors
    /// As [`Network::cut`].
    pub(super) fn heal(&self) -> Result<()> {
        self.cut(&[])
    }

    /// Drops this share of all packets that arrive at a node; 0 drops none.
    ///
    /// # Errors
    /// The firewall rejects the rules.
    pub(super) fn set_packet_loss(&self, share: f64) -> Result<()> {
        for to in 0..self.nodes {
            let mut rules = "*filter\n:LOSE - [0:0]\n".to_owned();
            // All packets: those through a proxy have the proxy's address.
            if share > 0.0 {
                writeln!(
                    rules,
                    "-A LOSE -i eth0 -m statistic --mode random --probability {share:.4} -j DROP"
                )?;
            }
            rules.push_str("COMMIT\n");
            add_firewall_rules(to, &rules)?;
        }
        Ok(())
    }

    /// Redirects a node's connections from one address and port to another.
    ///
    /// # Errors
    /// The firewall rejects the rule.
    pub(super) fn divert(
        &self,
        node: usize,
        from: (Ipv4Addr, u16),
        to: (Ipv4Addr, u16),
    ) -> Result<()> {
        let rule = format!(
            "*nat\n-A OUTPUT -p tcp -d {} --dport {} -j DNAT --to-destination {}:{}\nCOMMIT\n",
            from.0, from.1, to.0, to.1
        );
        add_firewall_rules(node, &rule)
    }

    /// Returns the number of packets dropped by partitions, over all nodes.
    ///
    /// # Errors
    /// The firewall counters cannot be read.
    pub(super) fn cut_packets(&self) -> Result<u64> {
        self.count_dropped_packets("CUT")
    }

    /// Returns the number of packets dropped at random.
    ///
    /// # Errors
    /// The firewall counters cannot be read.
    pub(super) fn lost_packets(&self) -> Result<u64> {
        self.count_dropped_packets("LOSE")
    }

    fn count_dropped_packets(&self, chain: &str) -> Result<u64> {
        let mut packets = 0;
        for node in 0..self.nodes {
            let mut list = command_in_namespace(node);
            list.args(["iptables", "-w", "-nvxL", chain]);
            let listed = run_tool(list)?;
            for rule in listed.lines().filter(|line| line.contains(" DROP ")) {
                let count = rule.split_whitespace().next().context("a rule without a count")?;
                packets += count.parse::<u64>().with_context(|| rule.to_owned())?;
            }
        }
        Ok(packets)
    }
}

/// Returns a node's name, which is also that of its namespace.
pub(super) fn name(node: usize) -> String {
    format!("n{}", node + 1)
}

/// Returns a node's address.
pub(super) fn address(node: usize) -> Ipv4Addr {
    // The scenarios have at most seven nodes.
    Ipv4Addr::new(10, 99, 0, u8::try_from(node + 1).unwrap_or(u8::MAX))
}

/// Returns the command prefix that runs a program in a node's namespace.
pub(super) fn nsenter_prefix(node: usize) -> Vec<String> {
    vec!["nsenter".to_owned(), format!("--net=/run/netns/{}", name(node))]
}

fn command_in_namespace(node: usize) -> Command {
    let prefix = nsenter_prefix(node);
    let mut command = Command::new(&prefix[0]);
    command.args(&prefix[1..]);
    command
}

fn ip(arguments: &str) -> Result<()> {
    let mut command = Command::new("ip");
    command.args(arguments.split_whitespace());
    run_tool(command).map(drop)
}

/// Adds rules atomically and keeps the existing ones.
fn add_firewall_rules(node: usize, rules: &str) -> Result<()> {
    let mut command = command_in_namespace(node);
    command.args(["iptables-restore", "-w", "--noflush"]);
    let mut child = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    child.stdin.take().context("a pipe")?.write_all(rules.as_bytes())?;
    let done = child.wait_with_output()?;
    ensure!(
        done.status.success(),
        "iptables-restore in {}: {}\n{rules}",
        name(node),
        String::from_utf8_lossy(&done.stderr)
    );
    Ok(())
}

/// Runs a tool and returns its output.
pub(super) fn run_tool(mut command: Command) -> Result<String> {
    let line = format!("{command:?}");
    let done = command.stdin(Stdio::null()).output().with_context(|| format!("starting {line}"))?;
    if !done.status.success() {
        bail!("{line}: {}: {}", done.status, String::from_utf8_lossy(&done.stderr));
    }
    Ok(String::from_utf8_lossy(&done.stdout).into_owned())
}

/// Returns all links between `left` and `right`, in both directions.
pub(super) fn links_between(left: &[usize], right: &[usize]) -> Vec<Link> {
    let pairs = left.iter().flat_map(|a| right.iter().map(move |b| (*a, *b)));
    pairs.flat_map(|(a, b)| [(a, b), (b, a)]).collect()
}
