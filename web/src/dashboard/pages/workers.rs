//! The page that lists workers, with each worker's current runs.

use askama::Template;
use sched_core::api_method::ApiMethod;
use sched_core::run::queue::NODE_QUEUE;
use sched_proto::limits::PAGE_ITEMS_MAX;
use sched_proto::v1::{self, RunState, WorkerState};

use crate::dashboard::components::fields::Fields;
use crate::dashboard::components::format::{Html, format_count, format_duration, link};
use crate::dashboard::components::items::RunRow;
use crate::dashboard::components::renders::PageContent;
use crate::dashboard::components::request::PageRequest;
use crate::dashboard::components::sorting::{ROWS_PER_PAGE, cursor_link};
use crate::error::HttpError;

/// Maximum number of runs on a worker's card. A link leads to the rest.
const RUNS_SHOWN_MAX: usize = 5;

/// On a page with more cards than this, those of idle workers show only a name until they are
/// opened.
const UNFOLDED_CARDS_MAX: usize = 6;

#[derive(Template)]
#[template(path = "workers.html")]
struct Page {
    may_drain: bool,
    cards: Vec<WorkerCard>,
    more: Html,
}

struct WorkerCard {
    worker: v1::Worker,
    /// Whether the worker is well, and has nothing to do.
    is_idle: bool,
    state: &'static str,
    /// CSS class of the state.
    kind: &'static str,
    /// Time since the worker's last heartbeat.
    contact: String,
    drained_since: Html,
    runs: Vec<RunRow>,
    /// Link to the worker's current runs that do not fit on the card, as HTML.
    other_runs: Html,
    /// URL of the list of the worker's runs.
    history: String,
}

pub(crate) async fn show(request: &PageRequest) -> Result<PageContent, HttpError> {
    let (mut reply, held_runs) = tokio::try_join!(
        request.fetch_workers(ROWS_PER_PAGE, request.query.get("cursor")),
        request.fetch_newest_runs(None, &[RunState::Assigned, RunState::Running], PAGE_ITEMS_MAX),
    )?;
    reply.workers.retain(needs_card);

    let cards =
        reply.workers.into_iter().map(|worker| build_card(request, worker, &held_runs)).collect();
    let page = Page {
        may_drain: request.is_allowed(ApiMethod::DrainWorker),
        cards,
        more: cursor_link(&request.query, "workers", &reply.cursor, "Next page"),
    };
    PageContent::new("Workers", &page)
}

/// Whether the page shows a worker. The worker of a node that only makes backups gets a card only
/// while it is busy, drained or faulty.
fn needs_card(worker: &v1::Worker) -> bool {
    let only_makes_backups = worker.queues == [NODE_QUEUE];
    !only_makes_backups || is_notable(worker)
}

fn is_notable(worker: &v1::Worker) -> bool {
    worker.running > 0 || worker.drain.is_some() || !worker.fault.is_empty()
}

/// Builds a worker's card. `held_runs` has the current runs of all workers, newest first.
fn build_card(request: &PageRequest, worker: v1::Worker, held_runs: &[v1::Run]) -> WorkerCard {
    let runs: Vec<RunRow> = held_runs
        .iter()
        .rev()
        .filter(|run| run.worker == worker.name)
        .take(RUNS_SHOWN_MAX)
        .map(|run| RunRow::new(request, run))
        .collect();

    let runs_query = Fields::default().with("q", &format!("worker:{}", worker.name));
    let hidden_count = u64::from(worker.running).saturating_sub(runs.len() as u64);
    let other_runs = if hidden_count == 0 {
        String::new()
    } else {
        let url = runs_query.with("state", "running").to_url("runs");
        link(&url, &format_count(hidden_count, "other run"))
    };

    let drained_since =
        worker.drain.as_ref().map(|drain| request.clock.short_html(drain.since_unix_ms));
    WorkerCard {
        is_idle: worker.state() == WorkerState::Connected && !is_notable(&worker),
        state: worker.state().as_str_name().trim_start_matches("WORKER_STATE_"),
        kind: match worker.state() {
            WorkerState::Connected => "",
            WorkerState::Leaving | WorkerState::Gone => "off",
            WorkerState::Disconnected | WorkerState::Faulty | WorkerState::Unspecified => "failed",
        },
        contact: worker.last_contact_ms.map(format_duration).unwrap_or_default(),
        drained_since: drained_since.unwrap_or_default(),
        other_runs: Html(other_runs),
        history: runs_query.to_url("runs"),
        runs,
        worker,
    }
}
