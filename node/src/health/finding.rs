//! Findings, and the table that says how much each kind matters to each reader.

use sched_core::access::Access;
use sched_core::alerts::problem::{ProblemId, ProblemKind};
use sched_proto::v1::{self, Severity};
use std::time::Duration;

/// Grace period for faults that a restart of a node causes, and for a new node that receives its first copy of the state.
const LONG_GRACE_PERIOD: Duration = Duration::from_secs(300);
/// Grace period for faults that end within seconds, or need an operator.
const SHORT_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// What is wrong with the cluster.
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
}

/// How far a finding is reported. Each level includes those before it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    /// Only `check` reports it.
    Check,
    /// `status` and the dashboard show it as a problem.
    Status,
    /// It becomes an alarm after this grace period.
    Alarm(Duration),
}

/// A row of the table of kinds.
struct KindRules {
    /// The kind in the id of a problem, such as `down` in `cluster:down:n3`.
    name: &'static str,
    /// The heading under which `check` lists it.
    area: &'static str,
    severity: Severity,
    reach: Reach,
}

impl FindingKind {
    fn rules(self) -> KindRules {
        use Reach::{Alarm, Check, Status};
        use Severity::{Error, Note, Warning};
        let (name, area, severity, reach) = match self {
            // An alarm cannot be stored without a quorum, so the nodes send this one directly.
            Self::NoQuorum => ("quorum", "quorum", Error, Status),
            Self::Shutdown => ("shutdown", "scheduler", Note, Status),
            Self::ClocksDisagree => ("clocks", "clock", Error, Alarm(SHORT_GRACE_PERIOD)),
            Self::Overdue => ("overdue", "scheduler", Warning, Check),
            // Each of the low disks has its own alarm.
            Self::WorkRejected => ("disks", "disk", Error, Status),
            // Workers may be scaled to zero. A run that waits for one opens a problem of its task.
            Self::NoWorkers => ("workers", "workers", Error, Status),
            Self::SlotsFull => ("slots", "workers", Warning, Check),
            Self::NodeDown => ("down", "nodes", Error, Alarm(LONG_GRACE_PERIOD)),
            Self::NeedsSnapshot => ("behind", "nodes", Warning, Alarm(LONG_GRACE_PERIOD)),
            Self::Behind => ("behind", "nodes", Warning, Alarm(SHORT_GRACE_PERIOD)),
            Self::LowDisk => ("disk", "disk", Error, Alarm(SHORT_GRACE_PERIOD)),
            Self::FaultyWorker => ("worker", "workers", Error, Alarm(SHORT_GRACE_PERIOD)),
            Self::WrongClock => ("clock", "clock", Error, Status),
            Self::DriftingClock => ("clock", "clock", Warning, Check),
            Self::Membership => ("members", "nodes", Warning, Check),
            Self::ZoneData => ("zones", "zones", Warning, Check),
            Self::ReplicasDiffer => ("replicas", "cluster", Error, Alarm(Duration::ZERO)),
            Self::CalendarSource => ("calendar", "calendars", Warning, Alarm(Duration::ZERO)),
            Self::RequestKeys => ("request_keys", "cluster", Error, Alarm(Duration::ZERO)),
        };
        KindRules { name, area, severity, reach }
    }
}

/// One fault of the cluster.
#[derive(Debug)]
pub(crate) struct Finding {
    pub(super) kind: FindingKind,
    /// The node, namespace or calendar that has the fault. It is empty for the cluster as a whole.
    pub(super) subject: String,
    /// The namespace whose data the finding reveals.
    pub(super) namespace: Option<String>,
    pub(crate) text: String,
    pub(crate) advice: &'static str,
}

impl Finding {
    pub(super) fn new(kind: FindingKind, text: impl Into<String>, advice: &'static str) -> Self {
        Self { kind, subject: String::new(), namespace: None, text: text.into(), advice }
    }

    /// Returns the id that the finding has in `status` and as an alarm.
    pub(crate) fn id(&self) -> ProblemId {
        let separator = if self.subject.is_empty() { "" } else { ":" };
        ProblemId::new(ProblemKind::Cluster, "", [self.kind.rules().name, separator, &self.subject].concat())
    }

    pub(crate) fn is_visible_to(&self, access: &Access) -> bool {
        self.namespace.as_ref().is_none_or(|namespace| access.can_access_namespace(namespace))
    }

    /// Returns what `check` shows.
    pub(crate) fn for_check(&self) -> v1::Finding {
        let KindRules { area, severity, .. } = self.kind.rules();
        v1::Finding {
            severity: severity.into(),
            area: area.into(),
            text: self.text.clone(),
            advice: self.advice.into(),
        }
    }

    /// Returns what `status` shows, or `None` for an early warning.
    pub(crate) fn for_status(&self) -> Option<v1::Problem> {
        (self.kind.rules().reach != Reach::Check).then(|| v1::Problem {
            id: self.id().to_string(),
            kind: ProblemKind::Cluster.as_str().to_owned(),
            text: self.text.clone(),
            advice: self.advice.into(),
            ..v1::Problem::default()
        })
    }

    /// Returns how long the finding must last to become an alarm, or `None` if it never becomes one.
    pub(crate) fn grace_period(&self) -> Option<Duration> {
        match self.kind.rules().reach {
            Reach::Alarm(period) => Some(period),
            Reach::Check | Reach::Status => None,
        }
    }

    /// Whether the scheduler fails to start due tasks, so that the monitoring ping must stop.
    pub(crate) fn stops_ping(&self) -> bool {
        use FindingKind::{ClocksDisagree, NoQuorum, Overdue, Shutdown};
        matches!(self.kind, NoQuorum | Shutdown | ClocksDisagree | Overdue)
    }
}
