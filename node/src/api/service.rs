//! The gRPC service for clients. Each call delegates to a function in a neighbouring module.

use super::{
    ApiContext, apply, apps, calendars, change_runs, changes, channels, check, definitions, groups, lists, logs,
    members, minutes, overview, problems, queues, reads, submit, task_lists, timeline, watch, workers,
};
use crate::auth::{end_stream_on_revocation, origin, split_request};
use crate::shares::{Holder, Place, Pool};
use crate::status;
use futures::Stream;
use sched_core::call::Call;
use sched_proto::metadata::FORWARDED_FOR;
use sched_proto::v1::scheduler_server::Scheduler;
use sched_proto::v1::*;
use std::pin::Pin;
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// The scheduler service, called after leader forwarding.
pub(super) struct SchedulerApi {
    api: Arc<ApiContext>,
    long: Arc<Pool>,
}

impl SchedulerApi {
    /// `long` limits the calls that last as long as the caller wants.
    pub(super) fn new(api: Arc<ApiContext>, long: Arc<Pool>) -> Self {
        Self { api, long }
    }

    fn acquire_long_call_permit(&self) -> Result<Place, Status> {
        admit_long_call(&self.api, &self.long)
    }
}

/// Admits a call that lasts as long as the caller wants. Each token has a share.
pub(super) fn admit_long_call(api: &ApiContext, long: &Pool) -> Result<Place, Status> {
    long.try_take(Holder(origin::current().0)).ok_or_else(|| {
        api.counters.overloaded.add(1);
        status::overloaded("too many waiting or streaming calls are in progress on this node", 1000)
    })
}

pub(super) type RpcResult<T> = Result<Response<T>, Status>;

/// Defines a service. A row is a call that one function answers: `call(Request) -> Reply = function;`. All other calls follow in full.
macro_rules! serve {
    ($service:ident for $api:ident {
        $($call:ident($request:ident) -> $reply:ident = $($function:ident)::+;)*
    }
    $($others:tt)*) => {
        #[tonic::async_trait]
        impl $service for $api {
            $(async fn $call(&self, request: Request<$request>) -> RpcResult<$reply> {
                let (caller, request) = split_request(request)?;
                Ok(Response::new($($function)::+(&self.api, &caller, request).await?))
            })*
            $($others)*
        }
    };
}
pub(super) use serve;

serve! {
    Scheduler for SchedulerApi {
        submit(SubmitRequest) -> TaskReply = submit::submit_one;
        submit_many(SubmitManyRequest) -> SubmitManyReply = submit::submit_many;
        dequeue(DequeueRequest) -> TaskReply = changes::dequeue;
        r#move(MoveRequest) -> TaskReply = changes::reschedule_task;
        trigger(TriggerRequest) -> RunReply = changes::trigger;
        retry(RetryRequest) -> RunReply = changes::retry;
        resolve(ResolveRequest) -> RunReply = changes::resolve_lost_run;
        reset_clock(ResetClockRequest) -> ResetClockReply = changes::reset_clock;
        cancel(CancelRequest) -> RunReply = changes::cancel;
        cancel_all(CancelAllRequest) -> CancelAllReply = changes::cancel_all;
        change_runs(ChangeRunsRequest) -> ChangeRunsReply = change_runs::change_runs;
        pause(PauseRequest) -> TaskReply = changes::pause;
        resume(ResumeRequest) -> TaskReply = changes::resume;
        backfill(BackfillRequest) -> BackfillReply = changes::backfill;
        update(UpdateRequest) -> TaskReply = definitions::update;
        apply(ApplyRequest) -> ApplyReply = apply::apply_task_definition;
        apply_app(ApplyAppRequest) -> ApplyAppReply = apps::apply_app;
        delete_history(DeleteHistoryRequest) -> DeleteHistoryReply = definitions::delete_history;
        get_config(GetConfigRequest) -> ConfigReply = definitions::get_config;
        set_config(SetConfigRequest) -> ConfigReply = definitions::set_config;
        explain(ExplainRequest) -> ExplainReply = reads::explain_task_or_run;
        get_task(GetTaskRequest) -> GetTaskReply = reads::get_task;
        list_revisions(ListRevisionsRequest) -> ListRevisionsReply = definitions::list_revisions;
        list_outcomes(ListOutcomesRequest) -> ListOutcomesReply = reads::list_outcomes;
        list_tasks(ListTasksRequest) -> ListTasksReply = task_lists::list;
        get_run(GetRunRequest) -> GetRunReply = reads::get_run;
        list_runs(ListRunsRequest) -> ListRunsReply = lists::list_runs;
        minutes(MinutesRequest) -> MinutesReply = minutes::list_minute_totals;
        timeline(TimelineRequest) -> TimelineReply = timeline::read_timeline;
        show_spool(ShowSpoolRequest) -> ShowSpoolReply = lists::show_spool;
        clear_spool(ClearSpoolRequest) -> ClearSpoolReply = changes::clear_spool;
        shutdown(ShutdownRequest) -> ShutdownReply = changes::shut_down_scheduler;
        start(StartRequest) -> StartReply = changes::start_scheduler;
        workers(WorkersRequest) -> WorkersReply = workers::list;
        drain_worker(DrainWorkerRequest) -> DrainWorkerReply = changes::drain_worker;
        undrain_worker(UndrainWorkerRequest) -> UndrainWorkerReply = changes::undrain_worker;
        forget_worker(ForgetWorkerRequest) -> ForgetWorkerReply = changes::forget_worker;
        set_calendar(SetCalendarRequest) -> SetCalendarReply = calendars::set;
        delete_calendar(DeleteCalendarRequest) -> DeleteCalendarReply = calendars::delete;
        get_calendar(GetCalendarRequest) -> GetCalendarReply = calendars::get;
        list_calendars(ListCalendarsRequest) -> ListCalendarsReply = calendars::list;
        list_groups(ListGroupsRequest) -> ListGroupsReply = groups::list;
        list_queues(ListQueuesRequest) -> ListQueuesReply = queues::list;
        settle_queue(SettleQueueRequest) -> SettleQueueReply = queues::settle;
        set_channel(SetChannelRequest) -> Channel = channels::set;
        delete_channel(DeleteChannelRequest) -> DeleteChannelReply = channels::delete;
        test_channel(TestChannelRequest) -> TestChannelReply = channels::test;
        list_channels(ListChannelsRequest) -> ListChannelsReply = channels::list;
        dismiss_problem(DismissProblemRequest) -> DismissProblemReply = problems::dismiss;
    }

    type LogsStream = Pin<Box<dyn Stream<Item = Result<LogsChunk, Status>> + Send>>;
    type WatchStream = Pin<Box<dyn Stream<Item = Result<WatchEvent, Status>> + Send>>;

    async fn logs(&self, request: Request<LogsRequest>) -> RpcResult<Self::LogsStream> {
        let permit = self.acquire_long_call_permit()?;
        let (caller, call) = split_request(request)?;
        let principal = caller.principal;
        let answers = logs::stream_attempt_output(self.api.clone(), caller, call, permit).await?;
        let answers = end_stream_on_revocation(self.api.shared.clone(), principal, Call::Logs, answers);
        Ok(Response::new(Box::pin(answers)))
    }

    async fn wait(&self, request: Request<WaitRequest>) -> RpcResult<WaitReply> {
        let _permit = self.acquire_long_call_permit()?;
        let (caller, call) = split_request(request)?;
        Ok(Response::new(reads::wait_for_task_or_run(&self.api, &caller, call).await?))
    }

    async fn status(&self, request: Request<StatusRequest>) -> RpcResult<StatusReply> {
        let metadata = request.metadata().clone();
        let (caller, _) = split_request(request)?;
        Ok(Response::new(overview::status(&self.api, &caller, &metadata).await?))
    }

    async fn nodes(&self, request: Request<NodesRequest>) -> RpcResult<NodesReply> {
        let metadata = request.metadata().clone();
        split_request(request)?;
        Ok(Response::new(overview::list_nodes(&self.api, &metadata).await))
    }

    async fn check(&self, request: Request<CheckRequest>) -> RpcResult<CheckReply> {
        let metadata = request.metadata().clone();
        let (caller, call) = split_request(request)?;
        Ok(Response::new(check::check_cluster(&self.api, &caller, &metadata, call).await?))
    }

    async fn change_members(&self, request: Request<ChangeMembersRequest>) -> RpcResult<NodesReply> {
        let mut metadata = request.metadata().clone();
        let (caller, call) = split_request(request)?;
        members::change_membership(&self.api, &caller, call).await?;
        // Another node may lead now, and knows more.
        metadata.remove(FORWARDED_FOR);
        Ok(Response::new(overview::list_nodes(&self.api, &metadata).await))
    }

    async fn watch(&self, request: Request<WatchRequest>) -> RpcResult<Self::WatchStream> {
        let permit = self.acquire_long_call_permit()?;
        let (caller, call) = split_request(request)?;
        let principal = caller.principal;
        let events = watch::stream_events(self.api.clone(), caller, call, permit).await?;
        let events = end_stream_on_revocation(self.api.shared.clone(), principal, Call::Watch, events);
        Ok(Response::new(Box::pin(events)))
    }
}
