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

#[derive(Template)]
#[template(path = "workers.html")]
struct Page {
    may_drain: bool,
    cards: Vec<WorkerCard>,
    more: Html,
}

struct WorkerCard {
    worker: v1::Worker,
    state: &'static str,
    kind: &'static str,
    /// Time since the worker's last heartbeat.
    contact: String,
    drained_since: Html,
    runs: Vec<RunRow>,
    /// Link to the worker's current runs that do not fit on the card, as HTML.
    other_runs: Html,
    history: String,
}

pub(crate) async fn show(request: &PageRequest) -> Result<PageContent, HttpError> {
    let (mut reply, held) = tokio::try_join!(
        request.fetch_workers(ROWS_PER_PAGE, request.query.get("cursor")),
        request.fetch_newest_runs(None, &[RunState::Assigned, RunState::Running], PAGE_ITEMS_MAX),
    )?;
    // The worker of a node that only makes backups gets a card only while there is something to see
    // or to undo.
    reply.workers.retain(|worker| {
        worker.queues != [NODE_QUEUE]
            || worker.running > 0
            || worker.drain.is_some()
            || !worker.fault.is_empty()
    });
    let page = Page {
        may_drain: request.is_allowed(ApiMethod::DrainWorker),
        cards: reply.workers.into_iter().map(|worker| build_card(request, worker, &held)).collect(),
        more: cursor_link(&request.query, "workers", &reply.cursor, "Next page"),
    };
    PageContent::new("Workers", &page)
}

fn build_card(request: &PageRequest, worker: v1::Worker, held: &[v1::Run]) -> WorkerCard {
    let own = held.iter().rev().filter(|run| run.worker == worker.name).take(RUNS_SHOWN_MAX);
    let runs: Vec<RunRow> = own.map(|run| RunRow::new(request, run)).collect();
    let query = Fields::default().with("q", &format!("worker:{}", worker.name));
    WorkerCard {
        state: worker.state().as_str_name().trim_start_matches("WORKER_STATE_"),
        kind: match worker.state() {
            WorkerState::Connected => "",
            WorkerState::Leaving | WorkerState::Gone => "off",
            WorkerState::Disconnected | WorkerState::Faulty | WorkerState::Unspecified => "failed",
        },
        contact: worker.last_contact_ms.map(format_duration).unwrap_or_default(),
        drained_since: worker
            .drain
            .as_ref()
            .map(|drain| request.clock.short_html(drain.since_unix_ms))
            .unwrap_or_default(),
        other_runs: Html(match u64::from(worker.running).saturating_sub(runs.len() as u64) {
            0 => String::new(),
            others => link(
                &query.with("state", "running").to_url("runs"),
                &format_count(others, "other run"),
            ),
        }),
        history: query.to_url("runs"),
        runs,
        worker,
    }
}
