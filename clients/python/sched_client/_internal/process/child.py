"""A worker's child process.

It runs one plain (synchronous) job or several ``async`` jobs at a time. Jobs run in the
main thread, and this module starts no other thread. So jobs may fork, handle signals,
and use gevent. Only with ``--threads`` do plain jobs share a process, each in a thread
that a task of the event loop waits for.

While a plain job runs, the child reads the parent's messages only before a step, so the
parent stops such a job with a signal.
"""

import asyncio
import codecs
import contextvars
import gc
import inspect
import io
import itertools
import json
import os
import pkgutil
import re
import select
import signal
import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager, suppress
from queue import Empty, SimpleQueue
from types import CoroutineType
from typing import Any, cast

from ...app import App
from ...context import OCCURRENCE_HEADER, Context, GiveUp, Retry, Snooze, Stopped
from ...errors import WrongArguments
from ...job import Job
from .. import transactions
from ..access import internals_of
from ..attempt import CURRENT, AttemptState
from ..definition import JobDefinition
from ..encoding import to_json
from ..failures import (
    Discard,
    cause_of,
    describe_error,
    shorten,
    type_of_error,
    unwrap_decision,
)
from ..hooks import FAILURE_JOB, around
from ..protocol import Assignment, Outcome
from ..replay import ClusterReplay, Handover, Replay, Suspension
from .inheritance import uses_gevent
from .leftovers import Leftovers
from .messages import (
    Announce,
    AppDescription,
    CeleryFlags,
    ChildMessage,
    Drain,
    Ended,
    ImportJob,
    JobDescriptions,
    JobsFound,
    Lingering,
    Message,
    MessageReader,
    Output,
    Progress,
    Ready,
    RelayOutbox,
    Start,
    StepStored,
    Stop,
    StoreStep,
    TimeLimits,
    encode_message,
)
from .threads import OwnedExecutor, ThreadedCall

_FOLDER = os.path.dirname(__file__)

STOP_SIGNAL = signal.SIGUSR2
#: Stands for the channel's descriptor in the template, and in a process that a job has
#: forked. Such a process must not talk to the worker.
NO_CHANNEL = -1
#: Nodes keep this much of an attempt's output.
OUTPUT_BYTES_MAX = 16 * 1024
#: Delay in seconds before a stopped job with busy threads is reported as lingering.
LINGER_DELAY = 0.25
#: Timeout in seconds for the parent's reply, after which a thread sends its step
#: itself. The event loop, which receives the reply, may be blocked.
STEP_REPLY_TIMEOUT = 1.0
#: About this many objects are alive for each running job that only waits.
OBJECTS_PER_JOB = 40


class Unfit(Exception):
    """This version of the application cannot run the call.

    During a deployment, another version may be able to.
    """


class OutputTee(io.FileIO):
    """Standard output or standard error, with a callback for each write.

    The callback gets the text and its size in bytes.
    """

    def __init__(self, descriptor: int, copy: Callable[[str, int], None]) -> None:
        super().__init__(descriptor, "w", closefd=False)
        self._copy = copy
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    def write(self, data: Any) -> int:
        data = bytes(data)
        with suppress(OSError):
            super().write(data)

        text = self._decoder.decode(data[-OUTPUT_BYTES_MAX:])
        self._copy(text, len(data))
        return len(data)

    def close(self) -> None:
        """Does nothing, so that the stream stays open for the next job."""


class Runner:
    """Runs jobs. The template creates it, and each of its forks calls ``serve``."""

    def __init__(self, worker: str, bytes_max: float, threads: int) -> None:
        self._worker = worker
        self._bytes_max = bytes_max
        self._thread_count = threads

        self._channel = NO_CHANNEL
        self._reader = MessageReader()
        self._inbox = deque[Message]()

        # The running plain job, or the running `async` jobs by the id of their attempt.
        self._plain_attempt: AttemptState | None = None
        self._tasks: dict[str, asyncio.Task[None]] = {}

        self._is_draining = False

        # The steps that the parent is storing, by their numbers.
        self._step_numbers = itertools.count()
        self._pending_steps: dict[int, Callable[[bool], None]] = {}

        # `STOP_SIGNAL` has an effect only while a plain job runs, and only once. It
        # raises `Stopped`, unless `_run_coroutine` has replaced that way of stopping.
        self._is_stoppable = False
        self._stop_plain_job: Callable[[], object] = self._raise_stopped
        self._handle_signals()

        # Replace the streams before the application is imported, because logging
        # handlers keep the stream that was current when they were created.
        sys.stdout = self._open_stream(1)
        sys.stderr = self._open_stream(2)

    def load(self, target: str, celery_flags: CeleryFlags | None) -> None:
        """Imports the application."""
        if celery_flags:
            from ..celery.worker import load

            self._app = load(target, celery_flags)
        else:
            self._app = load_app(target)

        self._app_state = internals_of(self._app)
        self._description = _describe_app(self._app)

    def serve(self, channel: int) -> None:
        """Runs the jobs that arrive on a socket, until the parent closes it."""
        self._channel = channel

        # Enter the hooks before the state of the process is recorded, so that their
        # threads and files count as no job's leftovers.
        with around(self._app_state.hooks.process):
            self._set_up()
            self._send(Ready(os.getpid(), self._description))

            try:
                while True:
                    while not self._inbox:
                        self._receive()
                    self._handle_next_message()
            except (EOFError, ConnectionError):
                self._asyncio.close()

    def _set_up(self) -> None:
        Replay.is_in_worker = True

        # Record the state that each job should leave behind.
        self._streams = (sys.stdout, sys.stderr)
        self._folder = os.open(".", os.O_RDONLY) if os.access(".", os.R_OK) else None
        self._leftovers = Leftovers()

        # Create the lock and the runner after importing the application, because gevent
        # may monkey-patch their modules during that import.
        self._lock = threading.RLock()
        self._asyncio = asyncio.Runner()
        self._job_threads = OwnedExecutor("job", self._thread_count)
        self._default_executor: OwnedExecutor | None = None

    @property
    def _is_fork(self) -> bool:
        """Whether a job has forked this process from the worker's child."""
        return self._channel == NO_CHANNEL

    def _open_stream(self, descriptor: int) -> io.TextIOWrapper:
        tee = OutputTee(descriptor, self._send_output)
        return io.TextIOWrapper(tee, "utf-8", "backslashreplace", write_through=True)

    def _handle_next_message(self) -> None:
        message = self._inbox[0]
        if isinstance(message, Start) and message.mode != "plain":
            # The event loop takes this message, and the following ones, from the inbox.
            self._asyncio.run(self._serve_async())
            return

        self._inbox.popleft()
        if isinstance(message, Start):
            contextvars.copy_context().run(self._run_plain, message)
        elif isinstance(message, ImportJob):
            self._import_and_describe_job(message.name)
        elif isinstance(message, Announce):
            self._app_state.on_announcement(message.event)
        elif isinstance(message, RelayOutbox) and self._app_state.relay:
            self._app_state.relay(self._has_input)

    def _import_and_describe_job(self, name: str) -> None:
        """Describes a job to the parent, if the application can import it."""
        try:
            job = self._find_or_import_job(name)
            if job:
                self._send(JobsFound(_describe_jobs([job])))
        except (Exception, SystemExit):
            traceback.print_exc()

    def _find_or_import_job(self, name: str) -> Job[..., Any, Any] | None:
        if name not in self._app.jobs and self._app_state.import_job:
            self._app_state.import_job(name)
        return self._app.jobs.get(name)

    async def _serve_async(self) -> None:
        """Runs ``async`` jobs until a plain job arrives.

        All jobs use the same event loop, so they can share connection pools.
        """
        loop = asyncio.get_running_loop()
        loop.set_task_factory(loop.get_task_factory() or self._leftovers.create_task)

        if self._default_executor is None:
            self._default_executor = OwnedExecutor("asyncio")
            loop.set_default_executor(self._default_executor)

        done: asyncio.Future[None] = loop.create_future()
        loop.add_reader(self._channel, self._on_readable, done)
        self._dispatch_async(done)
        await done

    def _on_readable(self, done: asyncio.Future[None]) -> None:
        try:
            self._receive()
        except (EOFError, ConnectionError) as error:
            done.set_exception(error)
            done.get_loop().remove_reader(self._channel)

        self._dispatch_async(done)

    def _dispatch_async(self, done: asyncio.Future[None]) -> None:
        """Starts and stops ``async`` jobs. Sets ``done`` if a plain job is next."""
        loop = done.get_loop()
        while self._inbox:
            message = self._inbox[0]
            if isinstance(message, Start) and message.mode == "plain":
                done.set_result(None)
                loop.remove_reader(self._channel)
                return

            self._inbox.popleft()
            if isinstance(message, Start):
                task = loop.create_task(self._run_async(message))
                self._tasks[message.assignment["attempt"]] = task
                _delay_collections(len(self._tasks))
            elif isinstance(message, Stop) and message.attempt in self._tasks:
                # Defer the cancellation until the asyncio task has begun to run,
                # because a task that is cancelled earlier would report nothing.
                loop.call_soon(self._tasks[message.attempt].cancel, message.reason)

    def _run_plain(self, start: Start) -> None:
        """Runs a plain job, or the run of a schedule, in the main thread."""
        attempt = self._create_attempt(start)
        with self._reporting(start, attempt) as outcome:
            self._plain_attempt = attempt
            replay = self._create_replay(attempt)
            Replay.of_process = replay

            try:
                outcome["result"] = self._call_plain(start, replay)
            finally:
                Replay.of_process = None

    def _call_plain(self, start: Start, replay: ClusterReplay) -> Any:
        """Calls a plain job inside its hooks, and returns its encoded result."""
        attempt = replay.attempt
        if not start.job:
            self._enqueue_occurrence(start.assignment, replay)
            return None

        definition, function = self._bind(start, attempt)
        try:
            self._is_stoppable = start.mode == "plain"
            with around(self._app_state.hooks.attempt, attempt.context), replay:
                value = function()
                # The function can still return a coroutine, because a decorator can
                # make an `async` function look synchronous.
                if type(value) is CoroutineType:
                    value = self._run_coroutine(attempt.await_job(value))
        finally:
            self._is_stoppable = False

        return definition.encode_result(value)

    def _enqueue_occurrence(
        self, assignment: Assignment, replay: ClusterReplay
    ) -> None:
        """Enqueues the call of a schedule.

        The call is a subtask, so that the schedule's run lasts as long as the call. The
        schedule then skips occurrences, as that of a job does.

        The task's name selects the job, because a token can be limited to certain
        names.
        """
        app = self._app
        task_name = assignment.get("name", "")
        match = re.match(f"{app.name}/([^/]+)/", task_name)
        if not match:
            raise GiveUp(f"the task is neither a job nor a schedule of {app.name}")

        call = json.loads(assignment["payload"]["call"])
        call.pop("request_id", None)
        call["job"] = f"{app.name}.{match[1]}"
        occurrence = {OCCURRENCE_HEADER: str(int(assignment["scheduled_at_ms"]))}
        call["headers"] = call.get("headers", {}) | occurrence

        with replay:
            step = replay.submit({"name": "call", "calls": [call]})
        if step["state"] == "open":
            raise Suspension(0, "awaits its call")
        if step["state"] == "failed":
            raise GiveUp(f"its call has failed: {step['subtasks'][0]['error']}")

    def _run_coroutine(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Runs a coroutine on the event loop of the ``async`` jobs.

        Their connection pools are bound to that loop.
        """
        loop = self._asyncio.get_loop()
        if loop.is_running():
            future = asyncio.run_coroutine_threadsafe(coroutine, loop)
            return future.result()

        task = loop.create_task(coroutine)

        # To stop this job, cancel its asyncio task instead of raising `Stopped`. The
        # exception would hit whatever code the loop is running at that moment, and the
        # task would keep running.
        self._stop_plain_job = lambda: loop.call_soon_threadsafe(task.cancel)
        try:
            return loop.run_until_complete(task)
        finally:
            self._stop_plain_job = self._raise_stopped

    async def _run_async(self, start: Start) -> None:
        attempt = self._create_attempt(start)
        replay = self._create_replay(attempt)

        with self._reporting(start, attempt) as outcome:
            try:
                if start.mode == "thread":
                    call = ThreadedCall(lambda: self._call_plain(start, replay))
                    outcome["result"] = await call.run(self._job_threads)
                else:
                    outcome["result"] = await self._call_async(start, replay)
            finally:
                if self._tasks[attempt.context.attempt].cancelling():
                    await self._wait_for_threads(attempt)

    async def _call_async(self, start: Start, replay: ClusterReplay) -> Any:
        """Awaits an ``async`` job inside its hooks, and returns its encoded result."""
        attempt = replay.attempt
        definition, function = self._bind(start, attempt)

        with around(self._app_state.hooks.attempt, attempt.context), replay:
            value = await attempt.await_job(function())
        return definition.encode_result(value)

    async def _wait_for_threads(self, attempt: AttemptState) -> None:
        """Waits until a stopped attempt's work in threads has ended."""
        work = [asyncio.wrap_future(future) for future in list(attempt.work_in_threads)]
        if not work:
            return

        all_work = asyncio.gather(*work, return_exceptions=True)
        await asyncio.wait([all_work], timeout=LINGER_DELAY)
        if not all_work.done():
            self._send(Lingering(attempt.context.attempt))
            await all_work

    def _create_replay(self, attempt: AttemptState) -> ClusterReplay:
        return ClusterReplay(attempt, self._must_stop, self._app, self)

    def store_step(self, attempt: str, step: str) -> bool:
        """Has the parent store a step, and waits. Returns whether it is stored."""
        if self._is_fork:
            return False

        if threading.current_thread() is threading.main_thread():
            # The event loop or a greenlet may have other things to do meanwhile.
            if self._plain_attempt is None or uses_gevent():
                return False

            replies: list[bool] = []
            self._request_storing(attempt, step, replies.append)
            while not replies:
                self._receive()
            return replies[0]

        # Only the event loop reads the channel for another thread.
        if self._plain_attempt:
            return False

        reply = SimpleQueue[bool]()
        self._request_storing(attempt, step, reply.put)
        with suppress(Empty):
            return reply.get(timeout=STEP_REPLY_TIMEOUT)
        return False

    async def astore_step(self, attempt: str, step: str) -> bool:
        """Async version of :meth:`store_step`."""
        is_main_thread = threading.current_thread() is threading.main_thread()
        if self._is_fork or self._plain_attempt or not is_main_thread:
            return False

        reply = asyncio.Future[bool]()

        def receive(is_stored: bool) -> None:
            if not reply.done():
                reply.set_result(is_stored)

        self._request_storing(attempt, step, receive)
        return await reply

    def _request_storing(
        self, attempt: str, step: str, receiver: Callable[[bool], None]
    ) -> None:
        number = next(self._step_numbers)
        self._pending_steps[number] = receiver
        self._send(StoreStep(attempt, number, step))

    def _create_attempt(self, start: Start) -> AttemptState:
        def send_progress(percent: int, message: str) -> None:
            self._send(Progress(start.assignment["attempt"], percent, shorten(message)))

        def send_time_limits(alarm: float | None, time_limit: float | None) -> None:
            self._send(TimeLimits(start.assignment["attempt"], alarm, time_limit))

        context = Context(start.assignment, start.job, self._worker, send_progress)
        return AttemptState(context, send_time_limits)

    @contextmanager
    def _reporting(self, start: Start, attempt: AttemptState) -> Iterator[Outcome]:
        """Makes an attempt current for a block, and sends its outcome to the parent.

        The block puts its result into the yielded outcome. An exception does not leave
        the block, but becomes the outcome.
        """
        CURRENT.set(attempt)
        transactions.watch()
        outcome: Outcome = {"outcome": "finished"}
        try:
            yield outcome
        except BaseException as error:
            # If this process was forked by the job, re-raise the exception, so that
            # `sys.exit` still ends the process.
            if self._is_fork:
                raise
            outcome = _outcome_of(error, attempt, self._app.jobs.get(start.job))
            if attempt.result_for_next_try is not None:
                outcome["result"] = attempt.result_for_next_try

        CURRENT.set(None)
        self._plain_attempt = None
        attempt_id = start.assignment["attempt"]
        task = self._tasks.pop(attempt_id, None)

        replace_reason = self._clean_up(start.job, attempt, task, outcome)
        if not replace_reason:
            replace_reason = self._leftovers.find_excess(self._bytes_max)
        has_threads = self._leftovers.has_threads()
        self._send(Ended(attempt_id, outcome, replace_reason, has_threads))

    def _clean_up(
        self,
        job: str,
        attempt: AttemptState,
        task: asyncio.Task[None] | None,
        outcome: Outcome,
    ) -> str:
        """Cleans up after a job. Returns why the process must be replaced, if so."""
        # While other jobs run, the process cannot be reset.
        if self._tasks:
            is_stopped = task is not None and task.cancelling()
            if is_stopped and self._leftovers.may_still_work(attempt):
                return "a stopped job may have left work behind"
            return ""

        if outcome["outcome"] == "failed" and self._leftovers.has_processes():
            return "a failed job has left processes behind"
        return self._restore_process() or self._leftovers.find_leak(job)

    def _restore_process(self) -> str:
        """Resets the streams, alarm and working folder for the next job.

        Returns an error message, or an empty string on success.
        """
        sys.stdout, sys.stderr = self._streams
        signal.alarm(0)

        try:
            if self._folder is not None:
                os.fchdir(self._folder)
            for stream in self._streams:
                stream.flush()
        except Exception as error:
            return f"its folder or output is broken: {error}"
        return ""

    def _bind(
        self, start: Start, attempt: AttemptState
    ) -> tuple[JobDefinition, Callable[[], Any]]:
        """Returns the attempt's job, and its function with the call's arguments."""
        # A published job can be missing if this process was started after the code on
        # disk had changed.
        job = self._find_or_import_job(start.job)
        if job is None:
            raise Unfit(f"the worker's code no longer has the job {start.job!r}")

        definition = internals_of(job)
        attempt.retry_on = definition.retry_on

        # Arguments that are not JSON arrive as a text in Base64. They must be rejected,
        # and not be taken for no arguments.
        assignment = start.assignment
        arguments = assignment.get("payload", assignment.get("payload_base64"))
        try:
            return definition, definition.bind(arguments)
        except WrongArguments as error:
            raise Unfit(f"wrong arguments for {error}") from None

    def _must_stop(self) -> bool:
        """Whether the worker is shutting down."""
        with self._lock, suppress(OSError, EOFError):
            # For `async` jobs, the event loop reads the channel.
            if self._plain_attempt and self._has_input(0):
                self._receive()
        return self._is_draining

    def _raise_stopped(self) -> None:
        # The parent has sent the reason before the signal. Read it without `select`,
        # which gevent replaces with a function that a signal handler must not call.
        os.set_blocking(self._channel, False)
        with suppress(OSError, EOFError):
            self._receive()
        os.set_blocking(self._channel, True)

        reasons = [stop.reason for stop in self._inbox if isinstance(stop, Stop)]
        raise Stopped(*reasons)

    def _has_input(self, timeout: float) -> bool:
        readable, _, _ = select.select([self._channel], [], [], timeout)
        return bool(readable)

    def _receive(self) -> None:
        """Reads from the channel into the inbox. Raises ``EOFError`` at its end."""
        data = b"" if self._is_fork else os.read(self._channel, 65536)
        if not data:
            raise EOFError

        for message in self._reader.feed(data):
            if isinstance(message, StepStored):
                self._pending_steps.pop(message.number)(message.is_stored)
            elif isinstance(message, Drain):
                self._is_draining = True
            else:
                self._inbox.append(message)

    def _send(self, message: ChildMessage) -> None:
        if self._is_fork:
            return

        data = encode_message(message)
        with self._lock:
            while data:
                written = os.write(self._channel, data)
                data = data[written:]

    def _send_output(self, text: str, size: int) -> None:
        # Prefer `_plain_attempt`, because threads that a plain job starts do not
        # inherit `CURRENT`.
        attempt = self._plain_attempt or CURRENT.get()
        if attempt:
            attempt.last_output = text
            self._send(Output(attempt.context.attempt, text, size))

    def _handle_signals(self) -> None:
        signal.signal(STOP_SIGNAL, self._on_stop_signal)

        # Ignore these signals: systemd sends them to every process, but only the parent
        # decides when jobs end. Use an empty handler instead of SIG_IGN. With SIG_IGN,
        # the programs that a job starts would ignore the signals too.
        for number in (signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, lambda *_: None)

        # Block SIGTERM during a fork, until the new process has restored the default
        # handler. If SIGTERM were not blocked, the inherited empty handler could
        # swallow the signal, and `multiprocessing` would wait forever for the process
        # to exit.
        os.register_at_fork(
            before=_block_sigterm,
            after_in_parent=_unblock_sigterm,
            after_in_child=self._detach_fork,
        )

    def _on_stop_signal(self, *_: object) -> None:
        # Ignore a signal that arrives before the job has begun. This is safe, because
        # the parent repeats the signal.
        if self._is_stoppable:
            self._is_stoppable = False
            self._stop_plain_job()

    def _detach_fork(self) -> None:
        """Cuts a process that a job has forked off from the worker."""
        if not self._is_fork:
            os.close(self._channel)
            self._channel = NO_CHANNEL
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

        _unblock_sigterm()


def _delay_collections(job_count: int) -> None:
    """Lets the garbage collector wait for as many new objects as the jobs have.

    With its usual threshold, it would visit the objects of thousands of waiting jobs
    again and again, which took half of the process's time.
    """
    threshold = gc.get_threshold()[0]
    wanted = OBJECTS_PER_JOB * job_count

    # An application switches the collector off with the threshold 0.
    if 0 < threshold < wanted:
        gc.set_threshold(wanted)


def _block_sigterm() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _unblock_sigterm() -> None:
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])


def _outcome_of(
    error: BaseException, attempt: AttemptState, job: Job[..., Any, Any] | None
) -> Outcome:
    """Returns the outcome for an exception, and prints the traceback of a failure."""
    if isinstance(error, Unfit):
        return {"outcome": "unfit", "reason": shorten(error)}

    if isinstance(error, Discard):
        return {"outcome": "terminated", "reason": shorten(error)}

    error = unwrap_decision(error)
    if isinstance(error, Handover):
        return {"outcome": "stopped", "reason": shorten(error)}
    if isinstance(error, Snooze):
        return {"outcome": "snoozed", "delay": error.delay, "reason": shorten(error)}

    outcome: Outcome = {"outcome": "failed", "retry": attempt.may_retry(error)}
    if isinstance(error, Retry):
        outcome["delay"] = error.delay
        error = cause_of(error)

    _print_traceback(error, attempt.last_output)

    module = getattr(job, "__module__", None) or ""
    place = _find_place(error, module)
    outcome["reason"] = describe_error(error, place)
    outcome["error_type"] = type_of_error(error)
    outcome["error_place"] = place
    return outcome


def _print_traceback(error: BaseException, last_output: str) -> None:
    """Prints a job's error without the leading frames of the worker."""
    frames = error.__traceback__
    while frames and frames.tb_frame.f_code.co_filename.startswith(_FOLDER):
        frames = frames.tb_next

    # Ignore errors while printing, because the job may have replaced or broken standard
    # error.
    with suppress(Exception):
        # A logger, such as Django's, may just have printed the same traceback.
        if "Traceback" in last_output:
            last_lines = "".join(traceback.format_exception_only(error))
            if last_output.endswith(last_lines):
                return

        traceback.print_exception(error.with_traceback(frames))


def _find_place(error: BaseException, module: str) -> str:
    """Names the innermost frame in the application's own code.

    The cluster groups failures by that place. The application's code is the package of
    the job's ``module``, and all that is not installed as a library.
    """
    job_package = module.partition(".")[0]
    frames = list(traceback.walk_tb(error.__traceback__))

    for frame, line in reversed(frames):
        file = frame.f_code.co_filename
        if file.startswith("<"):
            continue

        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package == job_package or not _is_library(package, file):
            return shorten(f"{frame.f_code.co_name} ({os.path.basename(file)}:{line})")
    return ""


def _is_library(package: str, file: str) -> bool:
    is_this_library = package == "sched_client" or file.startswith(_FOLDER)
    return is_this_library or package in sys.stdlib_module_names or "-packages/" in file


def load_app(target: str) -> App:
    """Imports the app that ``MODULE:NAME`` names. Exits if that is something else."""
    app = pkgutil.resolve_name(target)
    if inspect.isfunction(app):
        app = app()

    if not isinstance(app, App):
        sys.exit(
            f"{target} is a {type(app).__name__}; "
            "expected MODULE:NAME of an App, or of a function that returns one"
        )
    return app


def _describe_jobs(jobs: Iterable[Job[..., Any, Any]]) -> JobDescriptions:
    """Describes jobs in plain JSON values. Their options may hold a ``timedelta``."""
    descriptions = {job.name: internals_of(job).describe() for job in jobs}
    return cast(JobDescriptions, json.loads(to_json(descriptions)))


def _describe_app(app: App) -> AppDescription:
    state = internals_of(app)
    jobs = app.jobs.values()
    client = app.client
    transport = internals_of(client)
    job_queues = {job.queue for job in jobs if job.name != FAILURE_JOB} or {app.name}

    return {
        "name": app.name,
        "queues": sorted(state.only_queues or job_queues | state.extra_queues),
        "has_fixed_queues": state.only_queues is not None,
        "labels": state.labels,
        "async_jobs": [job.name for job in jobs if job.is_async],
        "jobs": _describe_jobs(jobs),
        "imports_jobs": state.import_job is not None,
        "has_outbox": state.relay is not None,
        "client": {
            "endpoints": transport.endpoints,
            "token": transport.given_token,
            "namespace": client.namespace,
        },
    }
