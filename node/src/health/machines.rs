//! The faults of machines whose crontabs and timers are watched.

use std::net::IpAddr;

use sched_proto::show::shell_quote;
use sched_proto::worker::MachineFaultKind;

use super::finding::Finding;
use super::finding::FindingKind::{AbsentMachine, DoubledJob, MachineFault, TwinMachines};
use super::snapshot::{MachineHealth, Snapshot};

/// Maximum number of findings of each kind. It is ample for the machines of one operator.
const FINDINGS_MAX: usize = 100;

pub(super) fn examine(snapshot: &Snapshot) -> Vec<Finding> {
    let MachineHealth { faults, absent, doubled, twins } = &snapshot.machines;
    let mut findings = Vec::new();

    for (machine, fault) in faults.iter().take(FINDINGS_MAX) {
        let text = format!("on {machine}, {}", fault.text);
        findings.push(Finding {
            subject: format!("{machine}:{}", fault.subject),
            ..Finding::new(MachineFault, text, advice_for(fault.kind()))
        });
    }

    // The alarm about a node that is down stands for its machine.
    let is_down_node = |machine: &str| {
        let mut members = snapshot.members.iter();
        members.any(|health| health.name() == machine && health.member.reachable == Some(false))
    };
    for machine in absent.iter().filter(|machine| !is_down_node(machine)).take(FINDINGS_MAX) {
        let text = format!("machine {machine} does not report; if it is up, its jobs run unseen");
        let advice = format!(
            "start it, or its schedworker; if it is gone for good, run `schedcli workers forget \
             {}`, and dequeue its tasks",
            shell_quote(machine)
        );
        findings.push(Finding {
            subject: machine.clone(),
            ..Finding::new(AbsentMachine, text, advice)
        });
    }

    for (namespace, task, place) in doubled.iter().take(FINDINGS_MAX) {
        let text = format!("task {task} has the command of {place}, so that job runs twice");
        let advice = "delete the line from its file, or dequeue the task";
        findings.push(Finding {
            subject: format!("{namespace}:{task}"),
            namespace: Some(namespace.clone()),
            ..Finding::new(DoubledJob, text, advice)
        });
    }

    for (machine, addresses) in twins.iter().take(FINDINGS_MAX) {
        let describe = |address: Option<IpAddr>| match address {
            Some(address) if address.is_loopback() => "the leader's machine".to_owned(),
            Some(address) => address.to_string(),
            None => "an unknown address".to_owned(),
        };
        let [connected, refused] = addresses.map(describe);
        let text = format!(
            "two machines claim to be {machine}: {connected} is connected, and {refused} is refused"
        );
        let advice = "on the copy, run `systemd-id128 new >/etc/machine-id` and `systemctl restart \
                      schedworker`; it then joins as a new machine";
        findings
            .push(Finding { subject: machine.clone(), ..Finding::new(TwinMachines, text, advice) });
    }
    findings
}

fn advice_for(kind: MachineFaultKind) -> &'static str {
    match kind {
        MachineFaultKind::IgnoredCrontab => {
            "correct or delete the file; its jobs then run from the next minute"
        }
        MachineFaultKind::CronStopped => "run `systemctl start cron` there",
        MachineFaultKind::RealCron => {
            "see why with `journalctl -u cron` there, and then run `schedcli cron on` again"
        }
        MachineFaultKind::TimersUnread => {
            "check that `systemctl list-timers` and `journalctl` work there, and the disk"
        }
        MachineFaultKind::BrokenTimer => {
            "see why with `systemctl status` there; then mend and restart the timer, or disable it"
        }
        MachineFaultKind::NoTask => {
            "remove that cause; the jobs run meanwhile, but without history and alerts"
        }
        MachineFaultKind::Unspecified => "see the log of its schedworker",
    }
}
