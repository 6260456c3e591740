//! Builds the message that tells a worker to start an attempt. The message contains the run, its
//! namespace's rules, and the secrets that its action uses.
//!
//! The rules are checked again here, because they may have changed since the task was accepted. If
//! a rule forbids the attempt, the attempt fails without being started, and the failure reason
//! names the rule. The secrets are decrypted here, for the worker that the attempt is assigned to.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use sched_core::access::{NamespaceRules, Secret};
use sched_core::command::{Command, CommandWithOrigin};
use sched_core::ids::{AttemptToken, RunId, SessionId};
use sched_core::jobs::ReleaseId;
use sched_core::limits::PAYLOAD_BYTES_MAX;
use sched_core::run::steps::key_suffix;
use sched_core::run::{self, RunResult, Verdict};
use sched_core::tables::{Key, LastRead, View, read_record};
use sched_core::task::{DeliveryGuarantee, Task, TaskSpec, TaskStatus, with_param_defaults};
use sched_core::workers::session::Session;
use sched_core::{Rejection, StorageFault};
use sched_proto::action::{Action, secret_names, with_action_summary};
use sched_proto::convert::access::rules_to_wire;
use sched_proto::convert::to_wire::{run_id, trigger_params};
use sched_proto::convert::worker::{attempt_to_wire, delivery_to_wire, traceparent};
use sched_proto::params::action_for_run;
use sched_proto::v1::{self, Param};
use sched_proto::worker::Run;

use super::link::{Link, Orders};
use super::reports::{Report, ReportKind};
use crate::keys::secrets::{self as sealed, SecretId};
use crate::leader::{LeaderTerm, traces};
use crate::shared::SharedNodeState;
use crate::state;

/// Delay of a run that is snoozed (put back without using up a try) only to get another worker.
const REASSIGN_DELAY_MS: u64 = 1;

/// An attempt that was assigned to a session.
#[derive(Clone, Copy)]
pub(crate) struct AssignedAttempt {
    pub(crate) run: RunId,
    pub(crate) token: AttemptToken,
    pub(crate) session: SessionId,
}

/// Caches the task that was read last, because consecutive attempts often belong to the same task.
/// It is valid for only one view of the tables.
#[derive(Default)]
pub(crate) struct LastTask {
    task: LastRead<Task>,
    status: LastRead<TaskStatus>,
}

impl AssignedAttempt {
    /// Reads the attempt's run. Returns `None` if the attempt is no longer current, or if its
    /// worker has started it without the cluster.
    pub(crate) fn read_run(self, view: &impl View) -> Result<Option<run::Run>, StorageFault> {
        let Self { run: id, token, session } = self;
        let Some(run) = state::read_run(view, id)? else { return Ok(None) };

        let is_current = run.state.current_attempt_and_session() == Some((token, session));
        if !is_current || token.is_offline() {
            return Ok(None);
        }
        Ok(Some(run))
    }

    /// Returns the message that starts the attempt of `run`. Returns `None` if the attempt must not
    /// start, and reports it as ended.
    pub(crate) fn build_start_message(
        self,
        term: &LeaderTerm,
        view: &impl View,
        last: &LastTask,
        run: run::Run,
    ) -> Result<Option<Run>, StorageFault> {
        let Self { run: id, token, .. } = self;
        let Some(task) = last.task.read(view, Key::Task(id.task))? else {
            return Err(StorageFault::Inconsistent(format!("running run {id} has no task")));
        };
        let Some(attempt) = run.attempts.iter().find(|attempt| attempt.token == token) else {
            let message = format!("running run {id} has no attempt {token}");
            return Err(StorageFault::Inconsistent(message));
        };
        let status = last.status.read(view, Key::Status(id.task))?;

        if let Some(verdict) = verdict_if_requirements_changed(&run, &task, status.as_deref()) {
            self.end_without_start(term, verdict);
            return Ok(None);
        }

        let rules = NamespaceRules::read(view, &run.namespace)?;
        let encoded = &task.spec.action.bytes;
        let secrets = check_rules_and_load_secrets(term, view, &run.namespace, &rules, encoded)?;
        let secrets = match secrets {
            Ok(secrets) => secrets,
            Err(reason) => {
                self.end_without_start(term, Verdict::Failure { reason });
                return Ok(None);
            }
        };

        let step_key_suffix = key_suffix(run.steps.as_ref().map_or(0, |steps| steps.rewinds));
        let has_newer_steps = match &status {
            Some(status) if run.steps.is_some() => {
                let session = read_record::<Session>(view, &Key::Session(self.session))?;
                let release = session.and_then(|session| ReleaseId::of_worker(&session.labels));
                release.is_some_and(|release| run.has_newer_steps(status, release))
            }
            _ => false,
        };

        // A child run has no parameters or inputs of its own, so take them from its parent.
        let parent = match run.parent() {
            Some(parent) => state::read_run(view, parent)?,
            None => None,
        };
        let source = parent.as_ref().unwrap_or(&run);
        let (action, params) = match fill_in_params(&task.spec, &source.params) {
            Ok(filled) => filled,
            Err(rejection) => {
                self.end_without_start(term, Verdict::Failure { reason: rejection.to_string() });
                return Ok(None);
            }
        };
        let inputs = source
            .inputs
            .iter()
            .map(|(upstream, result)| (upstream.clone(), Bytes::copy_from_slice(result)))
            .collect();

        let mut action = Bytes::from(action);
        if run.call.is_some() {
            fill_in_call(view, &run, &mut action)?;
        }

        let delivery = if attempt.at_most_once {
            DeliveryGuarantee::AtMostOnce
        } else {
            DeliveryGuarantee::AtLeastOnce
        };
        let may_overlap = status.as_ref().is_some_and(|status| !run.is_exclusive(status));
        let trace = traces::attempt_trace_context(term, &run, &task);
        Ok(Some(Run {
            attempt: Some(attempt_to_wire(id, token)),
            namespace: run.namespace.clone(),
            task_name: task.spec.name.clone().unwrap_or_default(),
            scheduled_at_ms: run.occurrence_time().as_millis(),
            attempt_number: run.attempts_count,
            action,
            // Use the policy values that were stored with the attempt, because the task may have
            // changed since the assignment.
            time_limit_ms: attempt.time_limit_ms,
            params,
            inputs,
            follows: run.upstream_run().map(run_id),
            worker: run.required_worker().unwrap_or_default().to_owned(),
            delivery: delivery_to_wire(delivery).into(),
            lease_ms: attempt.lease_ms,
            may_overlap,
            is_local: run.origin.is_scheduled() && status.is_some_and(|status| status.is_local()),
            can_reattach: attempt.can_reattach,
            reattach_only: run.tries.to_reattach == Some(run.tries.count),
            key: run.derived_key(parent.as_ref()).unwrap_or_default(),
            step_key_suffix,
            has_newer_steps,
            last_result: run.result.into(),
            rules: Some(rules_to_wire(&rules)),
            secrets,
            try_number: run.tries.count,
            traceparent: traceparent(trace),
            headers: run.call.into_iter().flat_map(|call| call.options.headers).collect(),
        }))
    }

    /// Reports an attempt as ended without sending it to the worker. If the worker is not
    /// connected, this does nothing, and the attempt is checked again when the worker reconnects.
    fn end_without_start(self, term: &LeaderTerm, verdict: Verdict) {
        let Self { run, token, session } = self;
        let Some(link) = term.registry.session_link(session) else {
            return;
        };
        tracing::warn!(%run, attempt = %token, ?verdict, "attempt not started");

        let now = term.clock.now();
        let result = Box::new(RunResult::new(verdict, now, now));
        let command = Command::Complete { run, token, session, position: None, result };

        term.reports.push(Report {
            kind: ReportKind::Ended,
            session,
            link,
            run,
            token,
            item: CommandWithOrigin::from_leader(command),
        });
    }
}

/// Sends the postponed starts of a streaming worker, as far as its link has room.
pub(super) fn send_postponed_starts(
    term: &LeaderTerm,
    session: SessionId,
    link: &Arc<Link>,
) -> Result<(), StorageFault> {
    let mut orders = Orders::new(link.clone());
    while link.has_room()
        && let Some((token, id)) = link.take_postponed_start()
    {
        // The attempt may be newer than any view from before it was taken.
        let view = term.replica.shared_view();
        let last = LastTask::default();
        let assigned = AssignedAttempt { run: id, token, session };
        let Some(run) = assigned.read_run(&view)? else { continue };

        // The worker has ignored the orders that came before the start, so repeat them.
        let status = last.status.read(&view, Key::Status(id.task))?;
        if status.is_some_and(|status| run.must_be_recalled(&status)) {
            orders.recalls.push(attempt_to_wire(id, token));
        }
        if run.stopping.is_some() {
            orders.kills.push(attempt_to_wire(id, token));
        }

        if let Some(start) = assigned.build_start_message(term, &view, &last, run)? {
            orders.start(start);
        }
    }

    orders.send();
    Ok(())
}

/// Returns the verdict that ends an attempt if its task's queue or required labels have changed
/// since the run was assigned. In that case the worker may no longer qualify, so it must not get
/// the task's new secrets or payload.
fn verdict_if_requirements_changed(
    run: &run::Run,
    task: &Task,
    status: Option<&TaskStatus>,
) -> Option<Verdict> {
    let call_queue = run.call.as_ref().and_then(|call| call.options.queue.as_ref());
    let queue = call_queue.or(task.spec.action.queue.as_ref());
    let has_other_labels = status
        .is_some_and(|status| status.policy.run.placement.require != run.policy.placement.require);
    if run.queue.as_ref() == queue && !has_other_labels {
        return None;
    }

    // Snooze the run, so that it is reassigned according to the task's new queue and labels. A
    // child run cannot move to another worker, so it fails instead.
    let reason = "its task has got another queue, kind of action or required label".to_owned();
    match run.parent() {
        None => Some(Verdict::Snooze { delay_ms: REASSIGN_DELAY_MS, reason }),
        Some(_) => Some(Verdict::Failure { reason }),
    }
}

/// Whether the run is a call whose arguments are too large to wait in memory. Such a call is not
/// prefetched.
pub(crate) fn is_large_call(run: &run::Run) -> bool {
    run.call.as_ref().is_some_and(|call| call.argument_bytes > PAYLOAD_BYTES_MAX as u64)
}

/// Puts the arguments and the queue of a call into the encoded action of its job.
fn fill_in_call(
    view: &impl View,
    call: &run::Run,
    encoded: &mut Bytes,
) -> Result<(), StorageFault> {
    if let Ok(Action::Worker(mut action)) = Action::decode(encoded) {
        action.payload = call.read_arguments(view)?.unwrap_or_default().into();
        action.queue = call.queue.clone().unwrap_or_default();
        *encoded = v1::Action { kind: Some(Action::Worker(action)) }.encode_to_vec().into();
    }
    Ok(())
}

/// Returns the task's encoded action with the run's parameter values filled in, and the list of
/// these values. A parameter that was added after the run was created gets its default value.
pub(super) fn fill_in_params(
    task: &TaskSpec,
    values: &[(String, String)],
) -> Result<(Vec<u8>, Vec<Param>), Rejection> {
    if task.params.is_empty() {
        return Ok((task.action.bytes.clone(), trigger_params(values)));
    }

    let values = with_param_defaults(&task.params, values);
    let action = action_for_run(task, &values)?.encode_unchecked()?;
    Ok((action.bytes, trigger_params(&values)))
}

/// Values of secrets, by name.
type SecretValues = HashMap<String, Bytes>;

/// Checks an action against the rules of its namespace, and decrypts its secrets. The inner error
/// says why the attempt must not start.
fn check_rules_and_load_secrets(
    shared: &SharedNodeState,
    view: &impl View,
    namespace: &str,
    rules: &NamespaceRules,
    action: &[u8],
) -> Result<Result<SecretValues, String>, StorageFault> {
    let Ok(action) = Action::decode(action) else {
        // The action comes from a newer release, so this node cannot decode it. Leave the rule
        // check to the worker that can decode it.
        return Ok(Ok(SecretValues::new()));
    };

    let permission = with_action_summary(&action, |activity| rules.check(namespace, activity));
    if let Err(refusal) = permission {
        return Ok(Err(refusal.to_string()));
    }

    let mut values = SecretValues::new();
    for name in secret_names(&action) {
        let may_get = |secret: &Secret| may_use_secret(secret, &action);
        let value = match decrypt_secret(shared, view, namespace, name, may_get)? {
            Ok(value) => value,
            Err(reason) => return Ok(Err(format!("secret {name:?} {reason}"))),
        };
        values.insert(name.to_owned(), value);
    }
    Ok(Ok(values))
}

/// Decrypts a secret. The inner error says why it cannot be used.
pub(crate) fn decrypt_secret(
    shared: &SharedNodeState,
    view: &impl View,
    namespace: &str,
    name: &str,
    may_get: impl Fn(&Secret) -> bool,
) -> Result<Result<Bytes, String>, StorageFault> {
    let secret = match find_secret(view, namespace, name, may_get)? {
        Ok(secret) => secret,
        Err(reason) => return Ok(Err(reason)),
    };

    let id = SecretId { namespace, name, version: secret.version };
    let key_record = state::read_cluster_key_record(view)?;
    let key = sealed::key_for_epoch(&shared.keys, &key_record, secret.value.epoch);
    let Some(plaintext) = key.and_then(|key| sealed::decrypt(&key, id, &secret.value)) else {
        let reason = "cannot be decrypted: the cluster has lost the key for it; set it again";
        return Ok(Err(reason.to_owned()));
    };

    // `from_owner` keeps the zeroizing buffer, so the plaintext is erased when the returned bytes
    // are dropped.
    Ok(Ok(Bytes::from_owner(plaintext)))
}

/// Reads a secret. If the secret cannot be used, the inner `Result` holds the reason.
pub(crate) fn find_secret(
    view: &impl View,
    namespace: &str,
    name: &str,
    may_get: impl Fn(&Secret) -> bool,
) -> Result<Result<Secret, String>, StorageFault> {
    let secret: Option<Secret> = read_record(view, &Key::Secret(namespace, name))?;
    Ok(match secret {
        Some(secret) if may_get(&secret) => Ok(secret),
        Some(secret) => Err(format!(
            "is only for http tasks to {}, without a header Host, X-Forwarded-Host or Forwarded; \
             a host alone means HTTPS on port 443",
            secret.hosts
        )),
        None => Err(format!(
            "does not exist in namespace {namespace:?}; create it with `schedcli secret set`"
        )),
    })
}

/// Whether the action may use the secret. A secret that is restricted to certain hosts may be used
/// only in HTTP requests to these hosts.
pub(crate) fn may_use_secret(secret: &Secret, action: &Action) -> bool {
    // Do not allow headers that override the host. A proxy in front of the allowed host could
    // follow such a header and forward the secret to another site.
    if let Action::Http(http) = action
        && !http.headers.iter().any(|header| overrides_host(&header.name))
        && !http.secret_headers.keys().any(|name| overrides_host(name))
    {
        return sealed::may_send_to(&secret.hosts, &http.url);
    }

    secret.hosts.is_any()
}

fn overrides_host(header_name: &str) -> bool {
    let normalized = header_name.to_ascii_lowercase().replace('_', "-");
    matches!(normalized.as_str(), "host" | "x-forwarded-host" | "forwarded")
}
