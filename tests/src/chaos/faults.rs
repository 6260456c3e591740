//! Fault injection, with evidence that each fault took place.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::time::Instant;

use super::net::Link;
use super::watch;
use super::world::{Death, World};
use crate::checker::{self, Evidence, EvidenceKind, Fault, FaultKind};
use crate::{eventually, procfs};

/// Longest time for a process to end after a kill or a disk failure.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Longest wait for evidence of a fault.
const EVIDENCE_TIMEOUT: Duration = Duration::from_secs(15);

/// Index of a fault in the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct FaultId(usize);

impl World {
    /// Records the start of a fault.
    pub(super) fn begin_fault(&mut self, kind: FaultKind, target: impl Into<String>) -> FaultId {
        self.faults.push(Fault {
            kind,
            target: target.into(),
            applied_at_ms: self.clock.now_ms(),
            healed_at_ms: None,
            evidence: Vec::new(),
        });
        FaultId(self.faults.len() - 1)
    }

    /// Describes the latest faults, for error messages.
    pub(super) fn describe_last_faults(&self) -> String {
        let now_ms = self.clock.now_ms();
        let latest = self.faults.iter().rev().take(4).map(|fault| {
            let ago_ms = now_ms - fault.applied_at_ms;
            let healed = fault.healed_at_ms.map(|at_ms| now_ms - at_ms);
            format!(
                "{:?} of {} {ago_ms} ms ago, healed {healed:?} ms ago",
                fault.kind, fault.target
            )
        });
        format!("newest faults: {}", latest.collect::<Vec<_>>().join("; "))
    }

    /// Records evidence of a fault.
    pub(super) fn record_evidence(
        &mut self,
        fault: FaultId,
        kind: EvidenceKind,
        detail: impl Into<String>,
    ) {
        let at_ms = self.clock.now_ms();
        self.faults[fault.0].evidence.push(Evidence { at_ms, kind, detail: detail.into() });
    }

    /// Records the end of a fault.
    pub(super) fn record_heal(&mut self, fault: FaultId) {
        self.faults[fault.0].healed_at_ms = Some(self.clock.now_ms());
    }

    /// Returns the names of nodes, for display.
    pub(super) fn node_names(&self, nodes: &[usize]) -> String {
        let names: Vec<&str> =
            nodes.iter().map(|node| self.cluster.nodes[*node].name.as_str()).collect();
        names.join(",")
    }

    /// Kills the machines of nodes: daemons, supervisors and commands. `leader` is the leader
    /// before that.
    ///
    /// # Errors
    /// A node does not run, or does not end.
    pub(super) async fn kill(
        &mut self,
        nodes: &[usize],
        leader: usize,
    ) -> Result<(FaultId, Instant)> {
        let at_ms = self.clock.now_ms();
        let killed = self.kill_daemons(nodes).await?;
        for node in nodes {
            self.kill_survivors(*node)?;
        }
        self.measured.deaths.push(Death { at_ms, with_leader: nodes.contains(&leader) });
        Ok(killed)
    }

    /// Kills what has outlived the daemon of a node, and records the death of its machine.
    ///
    /// # Errors
    /// `/proc` cannot be read.
    pub(super) fn kill_survivors(&mut self, node: usize) -> Result<()> {
        let from_ms = self.clock.now_ms();
        procfs::kill_survivors(&self.cluster.nodes[node].data)?;
        self.deaths.push(checker::Death {
            worker: self.node_names(&[node]),
            from_ms,
            to_ms: self.clock.now_ms(),
        });
        Ok(())
    }

    /// Stops a daemon with SIGTERM. Its commands continue.
    ///
    /// # Errors
    /// The node does not run, or does not end well.
    pub(super) async fn terminate(&mut self, node: usize) -> Result<FaultId> {
        let name = self.node_names(&[node]);
        let fault = self.begin_fault(FaultKind::Restart, &name);
        let status = self.cluster.sigterm(node).await?;
        ensure!(status.success(), "{name} ended with {status}");
        self.record_evidence(fault, EvidenceKind::ProcessEnded, format!("{name}: {status}"));
        Ok(fault)
    }

    /// Kills daemons with SIGKILL. Their commands continue.
    ///
    /// # Errors
    /// A node does not run, or does not end.
    pub(super) async fn kill_daemons(&mut self, nodes: &[usize]) -> Result<(FaultId, Instant)> {
        let fault = self.begin_fault(FaultKind::Kill, self.node_names(nodes));
        let since = Instant::now();
        for node in nodes {
            self.cluster.nodes[*node].signal(rustix::process::Signal::KILL)?;
        }
        for node in nodes {
            let status = self.cluster.wait_for_exit(*node, EXIT_TIMEOUT).await?;
            let name = self.node_names(&[*node]);
            ensure!(status.signal() == Some(9), "{name} ended with {status}, not by SIGKILL");
            self.record_evidence(fault, EvidenceKind::ProcessEnded, format!("{name}: {status}"));
        }
        Ok((fault, since))
    }

    /// Starts nodes again and waits until all are ready and reachable.
    ///
    /// # Errors
    /// A node does not become ready.
    pub(super) async fn restart(&mut self, fault: FaultId, nodes: &[usize]) -> Result<()> {
        for node in nodes {
            self.cluster.start(*node)?;
        }
        self.cluster.wait_until_ready().await?;
        self.record_heal(fault);
        Ok(())
    }

    /// Stops a node with SIGSTOP.
    ///
    /// # Errors
    /// The node does not run, or does not stop.
    pub(super) async fn stop(&mut self, node: usize) -> Result<(FaultId, Instant)> {
        let fault = self.begin_fault(FaultKind::Stop, self.node_names(&[node]));
        let since = Instant::now();
        self.cluster.sigstop(node)?;
        let pid = self.cluster.nodes[node].pid()?;
        let state = eventually("the process is stopped", EVIDENCE_TIMEOUT, async || {
            let state = procfs::state(pid)?;
            ensure!(state == 'T', "it is {state}");
            Ok(state)
        })
        .await?;
        let detail = format!("{}: /proc/{pid}/stat says {state}", self.node_names(&[node]));
        self.record_evidence(fault, EvidenceKind::ProcessStopped, detail);
        Ok((fault, since))
    }

    /// Continues a stopped node and waits until it is ready.
    ///
    /// # Errors
    /// The node does not become ready.
    pub(super) async fn resume_node(&mut self, fault: FaultId, node: usize) -> Result<()> {
        self.cluster.sigcont(node)?;
        self.cluster.wait_until_ready().await?;
        self.record_heal(fault);
        Ok(())
    }

    /// Cuts links.
    ///
    /// # Errors
    /// The firewall rejects the rules.
    pub(super) fn cut_links(&mut self, shape: &str, links: &[Link]) -> Result<(FaultId, Instant)> {
        let fault = self.begin_fault(FaultKind::Partition, shape);
        let since = Instant::now();
        self.network.cut(links)?;
        Ok((fault, since))
    }

    /// Counts the packets dropped by the partition, and heals the network.
    ///
    /// # Errors
    /// The firewall counters cannot be read, or the cluster does not become ready.
    pub(super) async fn heal(&mut self, fault: FaultId) -> Result<()> {
        let packets = self.network.cut_packets()?;
        // Without dropped packets there was no partition, and the history is rejected.
        if packets > 0 {
            self.record_evidence(
                fault,
                EvidenceKind::TrafficBlocked,
                format!("{packets} packets dropped"),
            );
        }
        self.network.heal()?;
        self.cluster.wait_until_ready().await?;
        self.record_heal(fault);
        Ok(())
    }

    /// Sets the wall clock of one node.
    ///
    /// # Errors
    /// The node does not read the new time.
    pub(super) async fn set_clock(&mut self, node: usize, ahead_ms: i64) -> Result<FaultId> {
        let before = self.shims[node].clock_reads()?;
        let fault = self.begin_fault(
            FaultKind::ClockJump,
            format!("{} by {ahead_ms} ms", self.node_names(&[node])),
        );
        self.shims[node].set_clock(ahead_ms)?;
        let shim = &self.shims[node];
        let running = self.cluster.nodes[node].api_as_member()?;
        let (reads, says) =
            eventually("the node reads the other clock", EVIDENCE_TIMEOUT, async || {
                let reads = shim.clock_reads()? - before;
                ensure!(reads > 0, "it has not read its wall clock");
                Ok((reads, watch::local_status(&mut running.clone()).await?.now_unix_ms))
            })
            .await?;
        // A leader does not use its wall clock: it continues from the time at which its term began.
        let off = says - self.clock.now_ms();
        let detail = format!(
            "{reads} reads of the changed clock; the node reports a time that is {off} ms off"
        );
        self.record_evidence(fault, EvidenceKind::ClockOffset, detail);
        Ok(fault)
    }

    /// Waits until a node stops itself, and checks that it logs the reason and advice.
    ///
    /// # Errors
    /// The node continues, panicked, or logged none of `words`.
    pub(super) async fn expect_exit_with_message(
        &mut self,
        node: usize,
        log_from: usize,
        words: &[&str],
    ) -> Result<(ExitStatus, String)> {
        let status = self.cluster.wait_for_exit(node, EXIT_TIMEOUT).await?;
        let log = self.cluster.nodes[node].log()?;
        let said = log.get(log_from..).context("a log only grows")?.to_owned();
        let name = self.node_names(&[node]);
        ensure!(!status.success(), "{name} ended with {status}, expected a failure");
        ensure!(!said.contains("panicked at"), "{name} panicked:\n{said}");
        let found = words.iter().any(|word| said.contains(word));
        ensure!(found, "{name} ended with {status} and logged none of {words:?}:\n{said}");
        Ok((status, said))
    }
}
