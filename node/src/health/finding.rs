//! Health findings, and the table that gives each kind of finding a severity and decides where it
//! is reported.

use std::time::Duration;

use sched_core::access::Access;
use sched_core::alerts::problem::{ProblemId, ProblemKind};
use sched_core::history::lineage::LostHistory;
use sched_proto::v1::{self, Severity};

/// How long a fault must last before it raises an alarm. This longer period applies to faults that
/// are normal while a node restarts or receives its first copy of the state.
const LONG_GRACE_PERIOD: Duration = Duration::from_secs(300);

/// How long a fault must last before it raises an alarm. This shorter period applies to faults that
/// either clear within seconds or need an operator.
const SHORT_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// How long a disk must stand still or be low before it raises an alarm, beyond the seconds in
/// which that is noticed. The snapshot of a virtual machine freezes its disk for less.
const DISK_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// How long the fault of a machine's crontabs must last before it raises an alarm.
const MACHINE_GRACE_PERIOD: Duration = Duration::from_secs(20);

/// The kinds of cluster faults that the health checks detect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FindingKind {
    NoQuorum,
    Shutdown,
    ClocksDisagree,
    Overdue,
    WorkRejected,
    NoWorkers,
    SlotsFull,
    NodeDown,
    NodeStalled,
    RolledBack,
    HistoryLost,
    JournalStalled,
    NeedsSnapshot,
    Behind,
    LowDisk,
    FaultyWorker,
    WrongClock,
    DriftingClock,
    Membership,
    ZoneData,
    ReplicasDiffer,
    CalendarSource,
    RequestKeys,
    Quota,
    HistoryDeleted,
    MachineFault,
    AbsentMachine,
    DoubledJob,
    TwinMachines,
}

/// Where a finding is reported. Each level also includes the levels listed before it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    /// Only `schedcli check` reports the finding.
    Check,
    /// `schedcli status` and the dashboard also show the finding as a problem.
    Status,
    /// The finding also raises an alarm once it has lasted for this grace period.
    Alarm(Duration),
}

/// Describes how findings of one kind are named and reported.
struct KindRules {
    /// Name of this kind as it appears in problem ids, such as `down` in `cluster:down:n3`.
    name: &'static str,
    /// The heading under which `schedcli check` lists the finding.
    area: &'static str,
    severity: Severity,
    reach: Reach,
}

impl FindingKind {
    fn rules(self) -> KindRules {
        use Reach::{Alarm, Check, Status};
        use Severity::{Error, Note, Warning};
        let (name, area, severity, reach) = match self {
            // This finding raises no ordinary alarm, because storing an alarm needs a quorum.
            // Instead, the nodes send a notification directly.
            Self::NoQuorum => ("quorum", "quorum", Error, Status),
            Self::Shutdown => ("shutdown", "scheduler", Note, Status),
            Self::ClocksDisagree => ("clocks", "clock", Error, Alarm(SHORT_GRACE_PERIOD)),
            Self::Overdue => ("overdue", "scheduler", Warning, Check),
            // This finding raises no alarm, because each disk with little free space already raises
            // its own alarm.
            Self::WorkRejected => ("disks", "disk", Error, Status),
            // This finding raises no alarm, because workers may be scaled to zero on purpose. If a
            // run waits for a worker, a problem is opened for its task instead.
            Self::NoWorkers => ("workers", "workers", Error, Status),
            Self::SlotsFull => ("slots", "workers", Warning, Check),
            Self::NodeDown => ("down", "nodes", Error, Alarm(LONG_GRACE_PERIOD)),
            Self::NodeStalled => ("stalled", "disk", Error, Alarm(DISK_GRACE_PERIOD)),
            Self::JournalStalled => ("journal", "workers", Error, Alarm(DISK_GRACE_PERIOD)),
            Self::RolledBack => ("restored", "nodes", Warning, Alarm(Duration::ZERO)),
            Self::HistoryLost => (LostHistory::ALARM, "cluster", Error, Alarm(Duration::ZERO)),
            Self::NeedsSnapshot => ("behind", "nodes", Warning, Alarm(LONG_GRACE_PERIOD)),
            Self::Behind => ("behind", "nodes", Warning, Alarm(SHORT_GRACE_PERIOD)),
            Self::LowDisk => ("disk", "disk", Error, Alarm(DISK_GRACE_PERIOD)),
            Self::FaultyWorker => ("worker", "workers", Error, Alarm(SHORT_GRACE_PERIOD)),
            Self::WrongClock => ("clock", "clock", Error, Alarm(SHORT_GRACE_PERIOD)),
            Self::DriftingClock => ("clock", "clock", Warning, Check),
            Self::Membership => ("members", "nodes", Warning, Check),
            Self::ZoneData => ("zones", "zones", Warning, Check),
            Self::ReplicasDiffer => ("replicas", "cluster", Error, Alarm(Duration::ZERO)),
            Self::CalendarSource => ("calendar", "calendars", Warning, Alarm(Duration::ZERO)),
            // A restart of cron is over sooner.
            Self::MachineFault => ("cron", "machines", Error, Alarm(MACHINE_GRACE_PERIOD)),
            Self::AbsentMachine => ("machine", "machines", Error, Alarm(LONG_GRACE_PERIOD)),
            // The stand-in notices a deleted line only at the next minute.
            Self::DoubledJob => ("twice", "machines", Error, Alarm(SHORT_GRACE_PERIOD)),
            // After a power cut, a machine is refused until its old connection has timed out.
            Self::TwinMachines => ("twins", "machines", Error, Alarm(SHORT_GRACE_PERIOD)),
            Self::Quota => ("quota", "disk", Error, Alarm(SHORT_GRACE_PERIOD)),
            Self::HistoryDeleted => ("history", "disk", Warning, Alarm(Duration::ZERO)),
            Self::RequestKeys => ("request_keys", "cluster", Error, Alarm(Duration::ZERO)),
        };
        KindRules { name, area, severity, reach }
    }
}

/// One fault of the cluster.
#[derive(Debug)]
pub(crate) struct Finding {
    pub(super) kind: FindingKind,
    /// The node, worker, namespace or calendar that has the fault. The string is empty if the fault
    /// concerns the whole cluster.
    pub(super) subject: String,
    /// If this is set, the finding reveals data from this namespace, and only callers with access
    /// to the namespace may see it.
    pub(super) namespace: Option<String>,
    pub(crate) text: String,
    pub(crate) advice: String,
}

impl Finding {
    pub(super) fn new(
        kind: FindingKind,
        text: impl Into<String>,
        advice: impl Into<String>,
    ) -> Self {
        let text = text.into();
        let advice = advice.into();
        Self { kind, subject: String::new(), namespace: None, text, advice }
    }

    /// Returns the problem id that identifies this finding in `schedcli status` and in alarms.
    pub(crate) fn id(&self) -> ProblemId {
        let separator = if self.subject.is_empty() { "" } else { ":" };
        let subject = [self.kind.rules().name, separator, &self.subject].concat();
        ProblemId::new(ProblemKind::Cluster, "", subject)
    }

    pub(crate) fn is_visible_to(&self, access: &Access) -> bool {
        self.namespace.as_ref().is_none_or(|namespace| access.can_access_namespace(namespace))
    }

    /// Converts the finding to the form that `schedcli check` shows.
    pub(crate) fn for_check(&self) -> v1::Finding {
        let KindRules { area, severity, .. } = self.kind.rules();
        v1::Finding {
            severity: severity.into(),
            area: area.into(),
            text: self.text.clone(),
            advice: self.advice.clone(),
        }
    }

    /// Converts the finding to a problem for `schedcli status`. Returns `None` for early warnings,
    /// which only `schedcli check` shows.
    pub(crate) fn for_status(&self) -> Option<v1::Problem> {
        if self.kind.rules().reach == Reach::Check {
            return None;
        }

        Some(v1::Problem {
            id: self.id().to_string(),
            kind: ProblemKind::Cluster.as_str().to_owned(),
            text: self.text.clone(),
            advice: self.advice.clone(),
            ..v1::Problem::default()
        })
    }

    /// Returns how long the finding must last before it raises an alarm, or `None` if it never
    /// raises an alarm.
    pub(crate) fn grace_period(&self) -> Option<Duration> {
        match self.kind.rules().reach {
            Reach::Alarm(period) => Some(period),
            Reach::Check | Reach::Status => None,
        }
    }

    /// Whether this finding means that due tasks are not being started. If so, the leader stops
    /// pinging the monitoring service.
    pub(crate) fn stops_ping(&self) -> bool {
        use FindingKind::{ClocksDisagree, NoQuorum, Overdue, Shutdown};
        matches!(self.kind, NoQuorum | Shutdown | ClocksDisagree | Overdue)
    }
}
