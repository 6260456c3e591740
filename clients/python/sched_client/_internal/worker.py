"""Runs a worker's session with the cluster. It calls ``POST /v1/poll`` in a loop (see
docs/reference/http-workers.md), publishes the application's jobs, and handles the
shutdown.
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
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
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
from .transport import PAUSE_MIN

#: Interval between checks of the attempts' limits, in seconds.
TICK = 0.1
#: Poll timeouts for an idle and a busy worker. A node holds a poll open for 2 s, or for
#: 1 s if the worker has attempts. If a poll times out, the worker can still try two
#: more nodes before the lease of its attempts expires.
POLL_TIMEOUT_IDLE, POLL_TIMEOUT_BUSY = 3.5, 2.2
#: Maximum pause before the next poll after all nodes have failed. It is a fifth of the
#: time that a new leader gives workers to reconnect.
POLL_PAUSE_MAX = 2.0
#: After starting jobs, the worker waits this long before its next poll. Short jobs can
#: end in the meantime, so that the poll carries their results.
LINGER = 0.002
#: By default, the worker prefetches as many jobs as it completed in the last
#: `PREFETCH_WINDOW` seconds. That number is rounded down to a value in
#: `PREFETCH_STEPS`, because the cluster must commit each change to the prefetch count.
PREFETCH_WINDOW, PREFETCH_STEPS = 0.25, (0, 16, 64, 256)
#: A request takes no further results or output once it has this many bytes of them. The
#: last result can add 1 MiB, so the request stays well below the nodes' limit of 4 MiB.
REPORT_BYTES_MAX = 512 * 1024
#: Timeout for delivering the last results at a shutdown. It equals the default lease,
#: after which the runs go to other workers.
DELIVERY_TIMEOUT = 10.0
#: How long the worker must be without contact before it logs a warning, and the
#: interval between further warnings. A leader election is too short to cause a warning.
WARNING_DELAY, WARNING_INTERVAL = 3.0, 30.0
#: How often the worker publishes its jobs. It uses the shorter interval after an error,
#: and while other workers hold up a change.
PUBLISH_INTERVAL, PUBLISH_RETRY = 10.0, 2.0


class Worker:
    """A worker's main loop. It runs on one event loop, and only its requests use other
    threads.
    """

    _client: Client

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._pool = Pool(settings, self._on_news)
        self._instance = os.urandom(16).hex()
        self._queues: list[str] = []
        self._labels: dict[str, str] = {}
        # The jobs whose version the cluster has seen in the labels of a poll. Only
        # these may be published.
        self._announced: JobDescriptions | None = None
        self._must_publish = asyncio.Event()
        self._seq = 0
        self._prefetch = settings.prefetch or 0
        self._send_output: list[str] = []
        self._news: asyncio.Future[None] = asyncio.Future()
        self._idle = asyncio.Event()
        self._stop_at = math.inf
        self._warn_at = 0.0
        self._has_failed = self.has_got_signal = False

    async def run(self) -> int:
        """Runs the worker until a signal or a permanent error stops it, and returns the
        exit code.
        """
        is_under_nohup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
        for number in (
            signal.SIGTERM,
            signal.SIGINT,
            *([] if is_under_nohup else [signal.SIGHUP]),
        ):
            asyncio.get_running_loop().add_signal_handler(
                number, self._on_signal, number
            )
        async with asyncio.TaskGroup() as group:
            children = [
                group.create_task(self._drain_on_error(self._pool.keep_child(n)))
                for n in range(self._settings.processes)
            ]
            helpers = [
                group.create_task(self._tick()),
                group.create_task(self._drain_on_error(self._publish_jobs())),
            ]
            if self._settings.prefetch is None:
                helpers.append(group.create_task(self._adapt_prefetch()))
            await _first_of(self._pool.app, self._news)
            if not self._is_draining:
                if self._pool.app.result()["has_outbox"]:
                    children.append(
                        group.create_task(
                            self._drain_on_error(self._pool.keep_child(RELAY_PLACE))
                        )
                    )
                await self._drain_on_error(self._serve())
            # Stop any attempts that are still running. Such attempts exist only if the
            # cluster has rejected the worker or is unreachable.
            self._stop_at = now()
            if not self._pool.is_idle:
                self._idle.clear()
                await self._idle.wait()
            self._pool.close()
            await asyncio.wait(children, timeout=KILL_DELAY)
            for task in children + helpers:
                task.cancel()
        return int(self._has_failed)

    @property
    def _is_draining(self) -> bool:
        return self._stop_at < math.inf

    async def _serve(self) -> None:
        self._client = Client(**self._pool.app.result()["client"])
        self._update_identity()
        tasks = [job["task"] for job in self._pool.jobs.values()]
        names = ", ".join(
            sorted(
                task["name"]
                for task in tasks
                if task["action"]["queue"] in self._queues
            )
        )
        log.info(
            "namespace: %s; slots: %d; jobs: %s",
            self._client.namespace,
            self._settings.slots,
            names or "none",
        )
        await self._poll_until_left()

    def _update_identity(self) -> None:
        """Derives the queues and labels of the next polls from the current jobs."""
        app = self._pool.app.result()
        jobs = self._pool.jobs

        queues = set(app["queues"])
        for name, job in jobs.items():
            if name != FAILURE_JOB:
                queues.add(job["task"]["action"]["queue"])
        self._queues = self._settings.queue or sorted(queues)

        self._labels = dict(self._settings.label) | {
            "app": app["name"],
            "app-namespace": self._client.namespace,
            "app-version": _version_of(jobs),
        }

    async def _poll_until_left(self) -> None:
        transport, failures = internals_of(self._client), 0
        strangers, refusers = set[str](), set[str]()
        while now() < self._stop_at + KILL_DELAY + DELIVERY_TIMEOUT:
            address = transport.preferred
            is_leaving = self._is_draining and not self._pool.held
            try:
                await self._poll(address, is_leaving, failures)
                if is_leaving:
                    return
                failures = 0
                refusers.clear()
            except SchedError as error:
                failures += 1
                if isinstance(error, Untrusted) and self._announced is None:
                    strangers.add(address)
                if _is_lasting(error):
                    # Try the other nodes before giving up, because the node at
                    # `address` may lag behind and not know the worker's token yet.
                    refusers.add(address)
                    transport.prefer_next(address)
                is_refused = 2 * len(refusers) > len(transport.addresses)
                if len(strangers) == len(transport.addresses) or is_refused:
                    raise
                self._warn(address, error)
                rounds, rest = divmod(failures, len(transport.addresses))
                if is_leaving and rounds:
                    return
                if not rest:
                    await asyncio.sleep(
                        min(rounds * PAUSE_MIN, POLL_PAUSE_MAX) * random.uniform(0.5, 1)
                    )
        log.warning(
            "results that the cluster has not recorded: %d; their jobs may run again",
            len(self._pool.held),
        )

    async def _poll(self, address: str, is_leaving: bool, failures: int) -> None:
        """Sends one poll, and applies its response. A waiting poll is abandoned if an
        attempt ends or a shutdown begins.
        """
        if (jobs := self._pool.jobs) is not self._announced:
            self._update_identity()
        request = self._build_request(is_leaving)
        is_urgent = (
            failures > 0
            or jobs is not self._announced
            or now() - self._pool.contact_at > CONTACT_AGE_MAX
        )
        # Use a longer timeout after three failures, because the cluster may just be
        # slow, and abandoned requests add to its load.
        timeout = (
            CONTACT_AGE_MAX
            if failures >= 3
            else POLL_TIMEOUT_BUSY
            if self._pool.held
            else POLL_TIMEOUT_IDLE
        )
        path = "/v1/poll?wait=0s" if is_urgent else "/v1/poll"
        self._news, sent_at = asyncio.Future(), now()
        answer = _in_thread(
            partial(
                internals_of(self._client).send,
                address,
                "POST",
                path,
                to_json(request),
                timeout,
            )
        )
        # Never abandon a poll that carries results. The node responds as soon as it has
        # committed them, and results that arrive meanwhile go into the next poll.
        if not (request["ended"] or is_leaving or is_urgent):
            await _first_of(answer, self._news)
            if answer.cancel():
                return
        changes = await answer
        if is_leaving or now() - sent_at > CONTACT_AGE_MAX:
            return
        if self._warn_at or self._announced is None:
            log.info(
                "worker %s is connected to %s, and serves %s",
                self._settings.name,
                address,
                ", ".join(request["queues"]),
            )
        # Publish after a gap in contact too, because the cluster forgets a version that
        # has no workers.
        if is_urgent:
            self._announced = jobs
            self._must_publish.set()
        self._pool.contact_at, self._warn_at = sent_at, 0
        self._apply_response(changes)
        if changes["start"] and not self._pool.is_idle:
            self._idle.clear()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._idle.wait(), LINGER)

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
            if attempt.id in self._send_output and space > 0:
                entry = {**entry, **attempt.output_tail()}
                space -= len(to_json(entry))
            running.append(entry)

        return running, ended

    def _apply_response(self, response: PollResponse) -> None:
        pool = self._pool
        for assignment in response["start"]:
            pool.add(assignment)

        for id in response["stop"]:
            pool.stop(pool.find_or_add(id), "the cluster has asked for its end")

        for id in response["recall"]:
            attempt = pool.find_or_add(id)
            if attempt.child is None:
                reason = "it was prefetched, and its job was paused or changed"
                pool.stop(attempt, reason)

        for id in response["recorded"]:
            if id in pool.held and pool.held[id].report:
                del pool.held[id]

        self._send_output = response["send_output"]
        self._stop_for_shutdown()
        pool.start_waiting()

    async def _publish_jobs(self) -> None:
        await self._must_publish.wait()
        previous = None
        while not self._is_draining:
            self._must_publish.clear()
            jobs, pause = self._announced or {}, PUBLISH_RETRY
            tasks = [job["task"] for job in jobs.values()]
            path = f"/v1/apps/{self._labels['app']}/tasks?version={_version_of(jobs)}&{urlencode({'namespace': self._client.namespace})}"
            try:
                answer = await _in_thread(
                    partial(self._client.request, "PUT", path, tasks)
                )
                for warning in answer.pop("warnings"):
                    log.warning("%s", warning)
                if answer != previous and any(answer.values()):
                    log.info(
                        "jobs: %s",
                        {key: names for key, names in answer.items() if names},
                    )
                previous, pause = (
                    answer,
                    PUBLISH_RETRY if answer["waiting_for"] else PUBLISH_INTERVAL,
                )
                for name in answer["unknown"]:
                    self._pool.find_job(name.partition(".")[2])
            except SchedError as error:
                index = re.match(r"\[(\d+)\]\.", detail := str(error))
                detail = (
                    f"{tasks[int(index[1])]['name']}: {detail[index.end() :]}"
                    if index
                    else detail
                )
                if isinstance(error, (Denied, Invalid, NameTaken)) and previous is None:
                    hint = (
                        "; a worker needs a token with the role app"
                        if isinstance(error, Denied)
                        else ""
                    )
                    raise SchedError(
                        f"the cluster refuses the jobs: {detail}{hint}"
                    ) from None
                log.warning("the jobs are not published: %s", detail)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._must_publish.wait(), pause)

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(TICK)
            self._stop_for_shutdown()
            self._pool.enforce_limits()

    async def _adapt_prefetch(self) -> None:
        while True:
            before = self._pool.done_count
            await asyncio.sleep(PREFETCH_WINDOW)
            done = self._pool.done_count - before
            step = max(step for step in PREFETCH_STEPS if step <= done)
            if step > self._prefetch or done < self._prefetch / 2:
                self._prefetch = step
            self._pool.refuse_beyond(self._prefetch)

    async def _drain_on_error(self, work: Coroutine[Any, Any, None]) -> None:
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
        """Takes no more jobs, and stops those that still run after ``grace`` seconds."""
        self._stop_at = min(self._stop_at, now() + grace)
        self._pool.drain()
        self._stop_for_shutdown()
        self._interrupt_poll()

    def _stop_for_shutdown(self) -> None:
        if self._is_draining:
            for attempt in self._pool.held.values():
                if attempt.child is None or now() >= self._stop_at:
                    self._pool.stop(attempt, "the worker is stopping")

    def _on_news(self) -> None:
        self._interrupt_poll()
        if self._pool.is_idle:
            self._idle.set()

    def _interrupt_poll(self) -> None:
        if not self._news.done():
            self._news.set_result(None)

    def _warn(self, address: str, error: SchedError) -> None:
        if now() >= max(self._warn_at, self._pool.contact_at + WARNING_DELAY):
            self._warn_at = now() + WARNING_INTERVAL
            log.warning(
                "no contact with %s, still trying: %s: %s",
                internals_of(self._client).cluster,
                address,
                error,
            )


def _version_of(jobs: JobDescriptions) -> str:
    return hashlib.sha256(json.dumps(jobs, sort_keys=True).encode()).hexdigest()[:16]


def _is_lasting(error: SchedError) -> bool:
    return (
        isinstance(error, Refused)
        and error.status < 500
        and error.status not in (408, 409, 429)
    )


async def _first_of(*futures: asyncio.Future[Any]) -> None:
    await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)


def _in_thread(request: Callable[[], Any]) -> asyncio.Future[Any]:
    """Makes a request in a daemon thread. This function avoids a thread pool, because
    an abandoned request in a pool would delay the process's exit.
    """
    future = Future[Any]()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(request())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return asyncio.wrap_future(future)
