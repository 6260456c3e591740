"""Runs a worker's session with the cluster.

The worker repeats one request, the *poll* (see docs/reference/http-workers.md). A poll
lists every attempt that the worker *holds*: one that waits for a slot, one that runs,
or one whose report the cluster has not recorded yet. The response says which attempts
to start, to stop and to forget. So a lost poll needs no repair, only another poll. The
attempts run in the child processes of a :class:`Pool`.

The worker also tells the cluster which jobs its application has. It first *announces*
their version, a hash of their descriptions, in the labels of a poll. Once that poll is
answered, it *publishes* the jobs themselves, and repeats that periodically.

A signal, a reload or a permanent error begins the shutdown:

1. The worker *drains* (``drain``). Its polls offer no slots, it refuses the attempts
   that have not started, and a running job snoozes before its next step.
2. When the grace period ends, it stops the jobs that still run
   (``_stop_for_shutdown``). SIGINT during a shutdown ends the grace period at once.
3. When it holds no attempt, a last poll *leaves* the cluster (``_poll_until_left``). If
   it cannot deliver its reports in time, it gives up on them.
4. It stops whatever still runs, and lets the child processes exit (``run``).
"""

import asyncio
import hashlib
import json
import math
import os
import random
import re
import signal
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from queue import SimpleQueue
from typing import Any
from urllib.parse import urlencode

from pydantic_core import to_json

from ..client import Client
from ..errors import Denied, Invalid, NameTaken, Refused, SchedError, Untrusted
from .access import internals_of
from .hooks import FAILURE_JOB
from .process.messages import JobDescriptions
from .process.pool import CONTACT_AGE_MAX, KILL_DELAY, RELAY_PLACE, Pool, Settings, log
from .process.supervisor import now
from .protocol import PollRequest, PollResponse, Report, RunningAttempt
from .step_batches import StepBatches
from .transport import NODE_TIMEOUT, PAUSE_MIN, Transport

#: Interval between checks of the attempts' limits, in seconds.
TICK = 0.1
#: With more attempts than this, the interval grows with the time that a check takes.
TICK_ATTEMPTS = 2500
#: Poll timeouts for an idle and a busy worker. A node holds a poll open for 2 s, or for
#: 1 s if the worker has attempts. If a poll times out, the worker can still try two
#: more nodes before the lease of its attempts expires.
POLL_TIMEOUT_IDLE = 3.5
POLL_TIMEOUT_BUSY = 2.2
#: Maximum pause before the next poll after all nodes have failed. A new leader gives
#: workers a full lease of 10 s to reconnect, so the pause must be well below that.
POLL_PAUSE_MAX = 2.0
#: After starting jobs, the worker waits this long before its next poll. Short jobs can
#: end in the meantime, so that the poll carries their results.
LINGER = 0.002
#: Each poll with results costs syncs, which steps must wait for. So while steps are
#: stored, and no slot would stand idle, results are collected for this long.
LINGER_BESIDE_STEPS = 0.025
#: A prefetched attempt waits in the worker, so that it starts as soon as a slot is
#: free. By default, the worker prefetches as many as it completed quickly in the last
#: `PREFETCH_WINDOW` seconds. That number is rounded down to a value in
#: `PREFETCH_STEPS`, because the cluster must commit each change to the prefetch count.
PREFETCH_WINDOW = 0.25
PREFETCH_STEPS = (0, 16, 64, 256)
#: A request takes no further results or output once it has this many bytes of them. The
#: last result can add 1 MiB, so the request stays well below the nodes' limit of 4 MiB.
REPORT_BYTES_MAX = 512 * 1024
#: Timeout for delivering the last results at a shutdown. It equals the default lease,
#: after which the runs go to other workers.
DELIVERY_TIMEOUT = 10.0
#: How long the worker must be without contact before it logs a warning, and the
#: interval between further warnings. A leader election is too short to cause a warning.
WARNING_DELAY = 3.0
WARNING_INTERVAL = 30.0
#: How often the worker publishes its jobs. It uses the shorter interval after an error,
#: and while other workers hold up a change.
PUBLISH_INTERVAL = 10.0
PUBLISH_RETRY = 2.0


class Worker:
    """A worker's main loop.

    It runs on one event loop, and only its requests use other threads.
    """

    _client: Client
    _transport: Transport

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._steps = StepBatches(self._post_steps)
        self._pool = Pool(settings, self._steps, self._on_pool_change)

        # The content of the next poll.
        self._instance = os.urandom(16).hex()
        self._queues: list[str] = []
        self._labels: dict[str, str] = {}
        self._seq = 0
        self._prefetch = settings.prefetch or 0
        self._output_wanted_for: list[str] = []

        # The jobs whose version the cluster has seen in the labels of a poll. Only
        # these may be published. It is `None` until the first poll is answered.
        self._announced: JobDescriptions | None = None
        self._must_publish = asyncio.Event()

        # Done once the open poll no longer states the truth, because an attempt has
        # ended, the jobs have changed or a shutdown has begun. Each poll gets its own.
        self._poll_outdated: asyncio.Future[None] = asyncio.Future()
        self._idle = asyncio.Event()

        # The warnings about the current loss of contact.
        self._has_warned = False
        self._next_warning_at = 0.0

        self._is_draining = False
        # When running jobs are stopped. It is infinite until a shutdown begins.
        self._grace_ends_at = math.inf
        self._has_failed = False
        self.has_got_signal = False

    async def run(self) -> int:
        """Runs until a signal or a permanent error, and returns the exit code."""
        self._handle_signals()

        async with asyncio.TaskGroup() as group:
            # Each of these tasks keeps one child process running.
            keepers = [
                group.create_task(self._keep_place_filled(place))
                for place in range(self._settings.processes)
            ]
            helpers = [
                group.create_task(self._tick()),
                group.create_task(self._drain_on_error(self._publish_jobs())),
            ]
            if self._settings.prefetch is None:
                helpers.append(group.create_task(self._adapt_prefetch()))

            # Wait until the processes have imported the application, or a shutdown
            # begins. Nothing else completes `_poll_outdated` before the first poll.
            await _first_of(self._pool.app, self._poll_outdated)
            if not self._is_draining:
                if self._pool.app.result()["has_outbox"]:
                    relay = group.create_task(self._keep_place_filled(RELAY_PLACE))
                    keepers.append(relay)
                await self._drain_on_error(self._serve())

            # Attempts can still be running if the cluster has rejected the worker or is
            # unreachable. End the grace period, so that `_tick` stops them.
            self._is_draining = True
            self._grace_ends_at = now()
            if not self._pool.is_idle:
                self._idle.clear()
                await self._idle.wait()

            self._pool.close()
            await asyncio.wait(keepers, timeout=KILL_DELAY)
            await self._pool.template.close()
            for task in keepers + helpers:
                task.cancel()

        return 1 if self._has_failed else 0

    def _handle_signals(self) -> None:
        numbers = [signal.SIGTERM, signal.SIGINT]
        is_under_nohup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
        if not is_under_nohup:
            numbers.append(signal.SIGHUP)

        loop = asyncio.get_running_loop()
        for number in numbers:
            loop.add_signal_handler(number, self._on_signal, number)

    async def _keep_place_filled(self, place: int) -> None:
        await self._drain_on_error(self._pool.keep_place_filled(place))

    @property
    def _has_ever_connected(self) -> bool:
        return self._announced is not None

    async def _serve(self) -> None:
        """Connects with the settings of the application's client, and polls."""
        self._client = Client(**self._pool.app.result()["client"])
        self._transport = internals_of(self._client)
        self._update_identity()

        tasks = [job["task"] for job in self._pool.jobs.values()]
        names = [
            task["name"] for task in tasks if task["action"]["queue"] in self._queues
        ]
        log.info(
            "namespace: %s; slots: %d; jobs: %s",
            self._client.namespace,
            self._settings.slots,
            ", ".join(sorted(names)) or "none",
        )

        await self._poll_until_left()

    def _update_identity(self) -> None:
        """Derives the queues and labels of the next polls from the current jobs."""
        app = self._pool.app.result()
        jobs = self._pool.jobs

        queues = set(app["queues"])
        for name, job in jobs.items():
            if name != FAILURE_JOB and not app["has_fixed_queues"]:
                queues.add(job["task"]["action"]["queue"])
        self._queues = self._settings.queue or sorted(queues)

        self._labels = dict(self._settings.label) | {
            **app["labels"],
            "app": app["name"],
            "app-namespace": self._client.namespace,
            "app-version": _version_of(jobs),
        }

    async def _poll_until_left(self) -> None:
        """Polls until the worker has left the cluster, or gives up on a shutdown.

        Raises the last error if no node belongs to the token's cluster, or if most
        nodes refuse the worker.
        """
        node_count = len(self._transport.addresses)
        failures = 0
        untrusted_nodes: set[str] = set()
        refusing_nodes: set[str] = set()

        # In a shutdown, allow for the time to kill the jobs and to report them.
        while now() < self._grace_ends_at + KILL_DELAY + DELIVERY_TIMEOUT:
            address = self._transport.preferred
            is_leaving = self._is_draining and not self._pool.held
            try:
                await self._poll(address, is_leaving, failures)
            except SchedError as error:
                failures += 1
                if isinstance(error, Untrusted) and not self._has_ever_connected:
                    untrusted_nodes.add(address)
                if _is_lasting(error):
                    # Try the other nodes before giving up, because the node at
                    # `address` may lag behind and not know the worker's token yet.
                    refusing_nodes.add(address)
                    self._transport.prefer_next(address)

                is_refused = 2 * len(refusing_nodes) > node_count
                if len(untrusted_nodes) == node_count or is_refused:
                    raise
                self._warn_if_due(address, error)

                if is_leaving and failures >= node_count:
                    return
                await _pause_after_round(failures, node_count)
            else:
                if is_leaving:
                    return
                failures = 0
                refusing_nodes.clear()

        log.warning(
            "results that the cluster has not recorded: %d; their jobs may run again",
            len(self._pool.held),
        )

    async def _poll(self, address: str, is_leaving: bool, failures: int) -> None:
        """Sends one poll, and applies its response.

        ``failures`` counts the polls that have failed since the last successful one.

        A node holds a poll open until it has something to say. If the poll becomes
        outdated meanwhile, this returns without the response, and the caller sends a
        new poll.
        """
        if not failures and self._may_postpone_poll:
            await asyncio.sleep(LINGER_BESIDE_STEPS)

        jobs = self._pool.jobs
        has_new_jobs = jobs is not self._announced
        if has_new_jobs:
            self._update_identity()
        request = self._build_request(is_leaving)

        contact_age = now() - self._pool.contact_at
        is_reconnecting = failures > 0 or contact_age > CONTACT_AGE_MAX
        needs_prompt_response = has_new_jobs or is_reconnecting

        self._poll_outdated = asyncio.Future()
        sent_at = now()
        pending = self._send_poll(address, request, needs_prompt_response, failures)

        # Never abandon a poll that carries results. The node responds as soon as it has
        # committed them, and results that arrive meanwhile go into the next poll.
        may_abandon = not (request["ended"] or is_leaving or needs_prompt_response)
        if may_abandon:
            await _first_of(pending, self._poll_outdated)
            if not pending.done():
                pending.cancel()
                return

        # The protocol forbids acting on a late response, whose attempts may have gone
        # to other workers by now.
        response = await pending
        if is_leaving or now() - sent_at > CONTACT_AGE_MAX:
            return

        self._record_contact(address, sent_at)
        # The cluster forgets a version that has no workers. So after a gap in contact,
        # even unchanged jobs must be published again.
        if has_new_jobs or is_reconnecting:
            self._announced = jobs
            self._must_publish.set()
        self._apply_response(response)

        # Give short jobs time to end, so that the next poll carries their results.
        has_new_attempts = bool(response["start"])
        if has_new_attempts and not self._pool.is_idle:
            self._idle.clear()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._idle.wait(), LINGER)

    @property
    def _may_postpone_poll(self) -> bool:
        """Whether steps are being stored, and the slots have work in reserve."""
        has_reserve = 0 < self._prefetch <= 2 * self._pool.waiting_count
        return has_reserve and self._steps.is_busy

    def _send_poll(
        self,
        address: str,
        request: PollRequest,
        needs_prompt_response: bool,
        failures: int,
    ) -> asyncio.Future[PollResponse]:
        # Use a longer timeout after three failures, because the cluster may just be
        # slow, and abandoned requests add to its load.
        if failures >= 3:
            timeout = CONTACT_AGE_MAX
        elif self._pool.held:
            timeout = POLL_TIMEOUT_BUSY
        else:
            timeout = POLL_TIMEOUT_IDLE

        path = "/v1/poll?wait=0s" if needs_prompt_response else "/v1/poll"
        body = to_json(request)
        return _in_thread(self._transport.send, address, "POST", path, body, timeout)

    def _post_steps(self, body: bytes) -> asyncio.Future[Any]:
        send = self._transport.send
        address = self._transport.preferred
        return _in_thread(send, address, "POST", "/v1/steps", body, NODE_TIMEOUT)

    def _record_contact(self, address: str, sent_at: float) -> None:
        """Notes a successful poll, and logs it if it is the first or ends a warning."""
        if self._has_warned or not self._has_ever_connected:
            log.info(
                "worker %s is connected to %s, and serves %s",
                self._settings.name,
                address,
                ", ".join(self._queues),
            )

        self._pool.contact_at = sent_at
        self._has_warned = False
        self._next_warning_at = 0

    def _build_request(self, is_leaving: bool) -> PollRequest:
        running, ended = self._list_attempts()
        slots = 0 if self._is_draining else self._pool.slots
        self._seq += 1

        return {
            "worker": self._settings.name,
            "instance": self._instance,
            "queues": self._queues,
            "labels": self._labels,
            "seq": self._seq,
            "slots": slots,
            "prefetch": self._prefetch if slots else 0,
            "running": running,
            "ended": ended,
            "leave": is_leaving,
        }

    def _list_attempts(self) -> tuple[list[RunningAttempt], list[Report]]:
        """Lists the held attempts. One whose report does not fit counts as running."""
        running = []
        ended = []
        space = REPORT_BYTES_MAX

        for attempt in self._pool.held.values():
            if attempt.report and space > 0:
                ended.append(attempt.report)
                space -= len(to_json(attempt.report))
                continue

            entry: RunningAttempt = {"attempt": attempt.id}
            if attempt.progress:
                entry["progress"] = attempt.progress.percent
                entry["message"] = attempt.progress.message
            if attempt.id in self._output_wanted_for and space > 0:
                entry = {**entry, **attempt.output_tail()}
                space -= len(to_json(entry))
            running.append(entry)

        return running, ended

    def _apply_response(self, response: PollResponse) -> None:
        """Makes the changes that the cluster asks for in its response to a poll.

        - ``start``: new attempts, which wait in the pool until a slot is free.
        - ``stop``: attempts to end, whether they have started or not.
        - ``recall``: attempts to hand back, unless they have started.
        - ``recorded``: attempts whose reports are committed, and can be forgotten.
        - ``send_output``: running attempts whose output the next poll must carry.

        Nothing starts before the end, because the same response or a shutdown may take
        a waiting attempt away.
        """
        pool = self._pool
        for assignment in response["start"]:
            pool.add(assignment)

        for id in response["stop"]:
            pool.stop(pool.find_or_add(id), "the cluster has asked for its end")

        for id in response["recall"]:
            attempt = pool.find_or_add(id)
            if not attempt.has_started:
                reason = "it was prefetched, and its job was paused or changed"
                pool.stop(attempt, reason)

        for id in response["recorded"]:
            if id in pool.held and pool.held[id].report:
                del pool.held[id]

        self._output_wanted_for = response["send_output"]
        self._stop_for_shutdown()
        pool.start_waiting()

    async def _publish_jobs(self) -> None:
        """Publishes the announced jobs again and again, until the shutdown.

        Raises ``SchedError`` if the cluster refuses them before it has ever accepted
        them.
        """
        await self._must_publish.wait()
        previous_changes = None

        while not self._is_draining:
            self._must_publish.clear()
            jobs = self._announced or {}
            tasks = [job["task"] for job in jobs.values()]
            query = urlencode(
                {"version": _version_of(jobs), "namespace": self._client.namespace}
            )
            path = f"/v1/apps/{self._labels['app']}/tasks?{query}"

            try:
                changes = await _in_thread(self._client.request, "PUT", path, tasks)
            except SchedError as error:
                was_ever_accepted = previous_changes is not None
                _handle_publish_error(error, tasks, was_ever_accepted)
                pause = PUBLISH_RETRY
            else:
                self._pool.announce_ready()
                for warning in changes.pop("warnings"):
                    log.warning("%s", warning)
                if changes != previous_changes:
                    _log_changes(changes)
                previous_changes = changes

                # The cluster names the jobs that this version lacks, but that have
                # waiting calls or that other workers know. Django can import them.
                for task_name in changes["unknown"]:
                    _app, _, job = task_name.partition(".")
                    self._pool.request_import(job)

                # `waiting_for` names workers of other versions that hold up a change.
                pause = PUBLISH_RETRY if changes["waiting_for"] else PUBLISH_INTERVAL

            with suppress(TimeoutError):
                await asyncio.wait_for(self._must_publish.wait(), pause)

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(TICK * max(1, len(self._pool.held) / TICK_ATTEMPTS))
            self._stop_for_shutdown()
            self._pool.enforce_limits()

    async def _adapt_prefetch(self) -> None:
        """Makes the prefetch count follow the number of quick jobs that just ended."""
        while True:
            count_before = self._pool.quick_count
            await asyncio.sleep(PREFETCH_WINDOW)
            quick_count = self._pool.quick_count - count_before

            slots = self._settings.slots
            self._prefetch = next_prefetch(self._prefetch, quick_count, slots)
            self._pool.refuse_beyond(self._prefetch)

    async def _drain_on_error(self, work: Coroutine[Any, Any, None]) -> None:
        """Awaits ``work``. If it fails, begins a shutdown with exit code 1."""
        try:
            await work
        except (SchedError, OSError) as error:
            log.error("%s", error)
            self._has_failed = True
            self.drain(self._settings.grace)

    def _on_signal(self, number: int) -> None:
        self.has_got_signal = True

        # Ignore a repeated SIGTERM, because one shutdown can deliver it twice: directly
        # from systemd, and forwarded by a launcher.
        if self._is_draining and number != signal.SIGINT:
            log.info("already stopping; SIGINT stops the running jobs")
            return

        grace = 0 if self._is_draining else self._settings.grace
        log.info("stopping; running jobs have %g s", grace)
        self.drain(grace)

    def drain(self, grace: float) -> None:
        """Takes no more jobs, and stops those that run after ``grace`` seconds."""
        self._is_draining = True
        self._grace_ends_at = min(self._grace_ends_at, now() + grace)
        self._pool.drain()
        self._stop_for_shutdown()
        self._mark_poll_outdated()

    def _stop_for_shutdown(self) -> None:
        """In a shutdown, refuses the attempts that have not started.

        Once the grace period has ended, it also stops those that run.
        """
        if not self._is_draining:
            return

        for attempt in self._pool.held.values():
            if not attempt.has_started or now() >= self._grace_ends_at:
                self._pool.stop(attempt, "the worker is stopping")

    def _on_pool_change(self) -> None:
        self._mark_poll_outdated()
        if self._pool.is_idle:
            self._idle.set()

    def _mark_poll_outdated(self) -> None:
        if not self._poll_outdated.done():
            self._poll_outdated.set_result(None)

    def _warn_if_due(self, address: str, error: SchedError) -> None:
        if now() >= max(self._next_warning_at, self._pool.contact_at + WARNING_DELAY):
            self._has_warned = True
            self._next_warning_at = now() + WARNING_INTERVAL
            log.warning(
                "no contact with %s, still trying: %s: %s",
                self._transport.cluster_phrase,
                address,
                error,
            )


def next_prefetch(prefetch: int, quick_count: int, slots: int) -> int:
    """Returns the prefetch count after a window with ``quick_count`` short jobs.

    The count rises at once, but falls only when less than half of it is used.
    """
    # With fewer ends than slots, the jobs are slow or slots are idle, and a reserve
    # gains nothing. A change would make the cluster check all attempts of the worker.
    useful_count = quick_count if quick_count >= slots else 0
    step = max(step for step in PREFETCH_STEPS if step <= useful_count)

    if step > prefetch or quick_count < max(prefetch, slots) / 2:
        return step
    return prefetch


def _version_of(jobs: JobDescriptions) -> str:
    text = json.dumps(jobs, sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _log_changes(changes: dict[str, list[str]]) -> None:
    names_by_change = {change: names for change, names in changes.items() if names}
    if names_by_change:
        log.info("jobs: %s", names_by_change)


def _handle_publish_error(
    error: SchedError, tasks: list[Any], was_ever_accepted: bool
) -> None:
    """Logs why the jobs are not published, or raises if the worker must give up."""
    detail = str(error)

    # The path of an invalid field begins with the task's index in the request.
    if isinstance(error, Refused) and error.field_error:
        path = re.fullmatch(r"\[(\d+)\]\.(.+)", error.field)
        if path:
            index, field = path.groups()
            detail = f"{tasks[int(index)]['name']}: {field}: {error.field_error}"

    if not was_ever_accepted and isinstance(error, (Denied, Invalid, NameTaken)):
        if isinstance(error, Denied):
            detail += "; a worker needs a token with the role app"
        raise SchedError(f"the cluster refuses the jobs: {detail}") from None

    log.warning("the jobs are not published: %s", detail)


def _is_lasting(error: SchedError) -> bool:
    """Whether a node would refuse the same poll again."""
    return (
        isinstance(error, Refused)
        and error.status < 500
        and error.status not in (408, 409, 429)
    )


async def _pause_after_round(failures: int, node_count: int) -> None:
    """Pauses if the last failure has completed a round over all nodes."""
    rounds, rest = divmod(failures, node_count)
    if not rest:
        pause = min(rounds * PAUSE_MIN, POLL_PAUSE_MAX)
        await asyncio.sleep(pause * random.uniform(0.5, 1))


async def _first_of(*futures: asyncio.Future[Any]) -> None:
    await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)


#: The inboxes of the threads that wait for a request to make.
_idle_threads: list[SimpleQueue[Callable[[], None]]] = []


def _in_thread(request: Callable[..., Any], *args: object) -> asyncio.Future[Any]:
    """Makes a request in a daemon thread.

    This function avoids a ``ThreadPoolExecutor``, because an abandoned request in one
    would delay the process's exit.
    """
    loop = asyncio.get_running_loop()
    future = loop.create_future()

    def settle(set_outcome: Callable[[Any], None], outcome: object) -> None:
        if not future.done():
            set_outcome(outcome)

    def run() -> None:
        try:
            outcome = (future.set_result, request(*args))
        except Exception as error:
            outcome = (future.set_exception, error)

        # The loop is closed if the worker has ended meanwhile.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(settle, *outcome)

    inbox = _idle_threads.pop() if _idle_threads else _start_thread()
    inbox.put(run)
    return future


def _start_thread() -> SimpleQueue[Callable[[], None]]:
    inbox = SimpleQueue[Callable[[], None]]()

    def serve() -> None:
        while True:
            inbox.get()()
            _idle_threads.append(inbox)

    threading.Thread(target=serve, daemon=True).start()
    return inbox
