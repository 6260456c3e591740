//! The gRPC services for clients and workers. Each method delegates to a function in a neighbouring
//! module.

use std::sync::Arc;

use futures::stream::BoxStream;
use sched_core::api_method::ApiMethod;
use sched_proto::v1::scheduler_server::Scheduler;
use sched_proto::v1::*;
use sched_proto::worker::worker_gateway_server::WorkerGateway;
use sched_proto::worker::{FromWorker, PollReply, PollRequest};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, Streaming};

use super::cluster::{channels, check, overview, problems, workers};
use super::jobs::{answers, enqueue, group_keys, publish, steps, sweeps};
use super::tasks::{apply, changes, definitions, submit, task_lists};
use super::{
    ApiContext, CallerApi, calendars, change_runs, lists, logs, minutes, queues, reads, timeline,
    watch,
};
use crate::auth::{end_stream_on_revocation, origin, split_request};
use crate::leader::workers::polls;
use crate::leader::{LinkReceiver, serve_stream};
use crate::shared::shares::{Permit, Pool, QuotaKey};
use crate::status;

/// Retry delay for a long-lived request that finds no free permit.
const RETRY_AFTER_MS: u64 = 1000;

/// Implements the gRPC services for clients and workers. Requests arrive here after leader
/// forwarding.
pub(crate) struct Handlers {
    pub(crate) api: Arc<ApiContext>,
    /// Limits the number of concurrent long-lived requests, such as `Wait`, `Watch` and `Logs`.
    pub(crate) long: Pool,
    /// Allows only one backup at a time, because a running backup prevents obsolete table files
    /// from being deleted.
    pub(crate) backups: Arc<Semaphore>,
}

impl Handlers {
    /// Splits a request into a `CallerApi` for the authenticated caller, and the request message.
    pub(crate) fn split<T>(&self, mut request: Request<T>) -> Result<(CallerApi, T), Status> {
        let headers = Arc::new(std::mem::take(request.metadata_mut()));
        let (caller, message) = split_request(request)?;
        Ok((CallerApi { api: self.api.clone(), caller, headers }, message))
    }

    /// Takes a permit for a long-lived request, such as `Wait`. Each token may use only a share of
    /// the permits.
    pub(crate) fn admit_long_request(&self) -> Result<Permit, Status> {
        let quota = QuotaKey(origin::current().0);
        self.long.try_take(quota).ok_or_else(|| {
            self.api.counters.overloaded.add(1);
            let message = "too many waiting or streaming requests are in progress on this node";
            status::overloaded(message, RETRY_AFTER_MS)
        })
    }
}

pub(crate) type RpcResult<T> = Result<Response<T>, Status>;
pub(crate) type RpcFuture<'a, R> =
    futures::future::BoxFuture<'a, RpcResult<<R as sched_proto::rpc::Rpc>::Reply>>;

/// Implements a gRPC service. Each row `method(Request) = function;` generates a method that
/// delegates to `function`. If the row ends with `, after first`, the method awaits the function
/// `first` before it calls `function`. All other methods are written out by hand after the rows.
///
/// Each future is boxed in an inner function without the bound `'a: 'f` that `async_trait` demands.
/// Under such a bound, rustc 1.95 proves anew for each method that all types of the node are
/// `Send`, which took half of the time to compile this crate.
macro_rules! serve {
    ($service:ident for $api:ident {
        $($method:ident($request:ident) = $($function:ident)::+ $(, after $first:path)?;)*
    }
    $($others:tt)*) => {
        #[tonic::async_trait]
        impl $service for $api {
            $(fn $method<'a: 'f, 'f>(
                &'a self,
                request: Request<$request>,
            ) -> RpcFuture<'f, $request> {
                fn serve(this: &$api, request: Request<$request>) -> RpcFuture<'_, $request> {
                    Box::pin(async move {
                        let (api, request) = this.split(request)?;
                        $($first(&api).await;)?
                        Ok(Response::new($($function)::+(&api, request).await?))
                    })
                }
                serve(self, request)
            })*
            $($others)*
        }
    };
}
pub(crate) use serve;

// The methods marked with `after publish::complete_deployments` can start or restart calls of jobs.
// They first publish the job options that were waiting only for old workers to leave, so that the
// calls do not get the old options.
serve! {
    Scheduler for Handlers {
        submit(SubmitRequest) = submit::submit_one;
        submit_many(SubmitManyRequest) = submit::submit_many;
        enqueue(EnqueueRequest) = enqueue::enqueue;
        change_calls(ChangeCallsRequest) = sweeps::change_calls,
            after publish::complete_deployments;
        cancel_by_id(CancelByIdRequest) = sweeps::cancel_by_id;
        delete_call(DeleteCallRequest) = changes::delete_call;
        list_group_keys(ListGroupKeysRequest) = group_keys::list;
        update_group_key(UpdateGroupKeyRequest) = group_keys::update,
            after publish::complete_deployments;
        write_step(WriteStepRequest) = steps::write;
        finish_steps(FinishStepsRequest) = steps::finish;
        list_steps(ListStepsRequest) = steps::list;
        answer(AnswerRequest) = answers::answer;
        dequeue(DequeueRequest) = changes::dequeue;
        r#move(MoveRequest) = changes::reschedule_task;
        trigger(TriggerRequest) = changes::trigger,
            after publish::complete_deployments;
        retry(RetryRequest) = changes::retry,
            after publish::complete_deployments;
        resolve(ResolveRequest) = changes::resolve_lost_run,
            after publish::complete_deployments;
        reset_clock(ResetClockRequest) = changes::reset_clock;
        cancel(CancelRequest) = changes::cancel;
        cancel_all(CancelAllRequest) = changes::cancel_all;
        change_runs(ChangeRunsRequest) = change_runs::change_runs,
            after publish::complete_deployments;
        pause(PauseRequest) = changes::pause;
        resume(ResumeRequest) = changes::resume,
            after publish::complete_deployments;
        backfill(BackfillRequest) = changes::backfill,
            after publish::complete_deployments;
        update(UpdateRequest) = definitions::update;
        apply(ApplyRequest) = apply::apply_task_definition;
        apply_app(ApplyAppRequest) = publish::apply_app;
        delete_history(DeleteHistoryRequest) = definitions::delete_history;
        get_config(GetConfigRequest) = definitions::get_config;
        set_config(SetConfigRequest) = definitions::set_config;
        explain(ExplainRequest) = reads::explain_task_or_run;
        get_task(GetTaskRequest) = reads::get_task;
        list_revisions(ListRevisionsRequest) = definitions::list_revisions;
        list_outcomes(ListOutcomesRequest) = reads::list_outcomes;
        list_tasks(ListTasksRequest) = task_lists::list;
        get_run(GetRunRequest) = reads::get_run;
        list_runs(ListRunsRequest) = lists::list_runs;
        minutes(MinutesRequest) = minutes::list_minute_totals;
        timeline(TimelineRequest) = timeline::read_timeline;
        show_spool(ShowSpoolRequest) = lists::show_spool;
        clear_spool(ClearSpoolRequest) = changes::clear_spool;
        shutdown(ShutdownRequest) = changes::shut_down_scheduler;
        start(StartRequest) = changes::start_scheduler;
        workers(WorkersRequest) = workers::list;
        drain_worker(DrainWorkerRequest) = changes::drain_worker;
        undrain_worker(UndrainWorkerRequest) = changes::undrain_worker;
        forget_worker(ForgetWorkerRequest) = changes::forget_worker;
        set_calendar(SetCalendarRequest) = calendars::set;
        delete_calendar(DeleteCalendarRequest) = calendars::delete;
        get_calendar(GetCalendarRequest) = calendars::get;
        list_calendars(ListCalendarsRequest) = calendars::list;
        list_queues(ListQueuesRequest) = queues::list;
        settle_queue(SettleQueueRequest) = sweeps::settle_queue,
            after publish::complete_deployments;
        set_channel(SetChannelRequest) = channels::set;
        delete_channel(DeleteChannelRequest) = channels::delete;
        test_channel(TestChannelRequest) = channels::test;
        list_channels(ListChannelsRequest) = channels::list;
        dismiss_problem(DismissProblemRequest) = problems::dismiss;
        status(StatusRequest) = overview::status;
        nodes(NodesRequest) = overview::list_nodes;
        check(CheckRequest) = check::check_cluster;
        change_members(ChangeMembersRequest) = overview::change_and_list;
    }

    type LogsStream = BoxStream<'static, Result<LogsChunk, Status>>;
    type WatchStream = BoxStream<'static, Result<WatchEvent, Status>>;

    async fn logs(&self, request: Request<LogsRequest>) -> RpcResult<Self::LogsStream> {
        let permit = self.admit_long_request()?;
        let (api, request) = self.split(request)?;
        let principal = api.caller.principal;
        let chunks = logs::stream_attempt_output(api, request, permit).await?;

        let shared = self.api.shared.clone();
        let chunks = end_stream_on_revocation(shared, principal, ApiMethod::Logs, chunks);
        Ok(Response::new(Box::pin(chunks)))
    }

    async fn wait(&self, request: Request<WaitRequest>) -> RpcResult<WaitReply> {
        let _permit = self.admit_long_request()?;
        let (api, request) = self.split(request)?;
        Ok(Response::new(reads::wait_for_task_or_run(&api, request).await?))
    }

    async fn watch(&self, request: Request<WatchRequest>) -> RpcResult<Self::WatchStream> {
        let permit = self.admit_long_request()?;
        let (api, request) = self.split(request)?;
        let principal = api.caller.principal;
        let events = watch::stream_events(api, request, permit).await?;

        let shared = self.api.shared.clone();
        let events = end_stream_on_revocation(shared, principal, ApiMethod::Watch, events);
        Ok(Response::new(Box::pin(events)))
    }
}

#[tonic::async_trait]
impl WorkerGateway for Handlers {
    type ConnectStream = LinkReceiver;

    async fn connect(
        &self,
        request: Request<Streaming<FromWorker>>,
    ) -> RpcResult<Self::ConnectStream> {
        let (caller, inbound) = split_request(request)?;
        Ok(Response::new(serve_stream(self.api.leadership.clone(), caller, inbound)))
    }

    async fn poll(&self, request: Request<PollRequest>) -> RpcResult<PollReply> {
        let (caller, request) = split_request(request)?;
        polls::answer(&self.api.leadership, caller, request).await.map(Response::new)
    }
}
