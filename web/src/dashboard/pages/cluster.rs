//! The cluster page: findings and nodes.

use askama::Template;
use sched_core::alerts::problem::ProblemKind::{Approval, Failing, Missed, Queue, Slow, Waiting};
use sched_core::api_method::ApiMethod;
use sched_proto::v1::{self, NodeRole, Severity};

use crate::dashboard::components::format::{Html, format_count, state_badge};
use crate::dashboard::components::renders::PageContent;
use crate::dashboard::components::request::PageRequest;
use crate::error::HttpError;

#[derive(Template)]
#[template(path = "cluster.html")]
struct Page {
    is_bad: bool,
    headline: String,
    check: v1::CheckReply,
    may_manage: bool,
    is_shut_down: bool,
    status: v1::StatusReply,
}

pub(crate) async fn show(request: &PageRequest) -> Result<PageContent, HttpError> {
    let (status, check) =
        tokio::try_join!(request.read_from_leader(v1::StatusRequest {}), run_quick_check(request))?;

    let is_shut_down = status.state() == v1::SchedulerState::Shutdown;
    let headline = if !request.is_confirmed {
        "The cluster was not checked, because no quorum answers.".to_owned()
    } else if is_shut_down {
        format!("The scheduler is shut down, and starts nothing. {}", status.shutdown_message)
    } else if check.findings.is_empty() {
        "The cluster is healthy.".to_owned()
    } else {
        format!("{}.", format_count(check.findings.len() as u64, "finding"))
    };

    let page = Page {
        is_bad: check.findings.iter().any(is_serious) || !request.is_confirmed || is_shut_down,
        headline,
        check,
        may_manage: request.is_allowed(ApiMethod::Shutdown),
        is_shut_down,
        status,
    };
    PageContent::new("Cluster", &page)
}

/// Checks the cluster, and returns the findings that belong on this page. Without a quorum, it
/// skips the check and returns no findings.
async fn run_quick_check(request: &PageRequest) -> Result<v1::CheckReply, HttpError> {
    if !request.is_confirmed {
        return Ok(v1::CheckReply::default());
    }
    let mut check = request.send(v1::CheckRequest { quick: true }).await?;

    // The problems of tasks are on the "Now" page.
    let task_problems = [Failing, Waiting, Missed, Slow, Queue, Approval];
    check.findings.retain(|finding| task_problems.iter().all(|kind| kind.as_str() != finding.area));

    for finding in &mut check.findings {
        finding.text = request.clock.localize_instants(&finding.text);
    }
    Ok(check)
}

fn is_serious(finding: &v1::Finding) -> bool {
    matches!(finding.severity(), Severity::Error | Severity::Warning)
}

fn role_badge(node: &v1::Node) -> Html {
    Html(match node.role() {
        NodeRole::Leader => state_badge("LEADER", ""),
        NodeRole::Follower => state_badge("FOLLOWER", "off"),
        NodeRole::Learner => state_badge("LEARNER", "off"),
        NodeRole::Candidate | NodeRole::Unspecified => state_badge("CANDIDATE", "failed"),
    })
}
