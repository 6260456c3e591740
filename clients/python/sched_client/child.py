"""A worker's child process. It imports the application, and runs one plain job or several ``async`` jobs at a time.

Jobs run in the main thread, and this module starts no other. So jobs may fork, handle signals, and use gevent.

Messages are lines of JSON, ``[KIND, ATTEMPT, VALUE]``. The parent sends ``start`` and ``stop``. The child sends ``ready``, ``output``,
``progress`` and ``ended``, and its supervisor adds ``exited`` or ``killed``. A plain job reads no messages, so a signal stops it.
"""

import asyncio
import codecs
import contextvars
import faulthandler
import fcntl
import inspect
import io
import json
import os
import pkgutil
import signal
import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pydantic_core

from .app import App
from .context import CURRENT, Context, FailureWithResult, GiveUp, Snooze, Stopped, unwrap_decision
from .encoding import to_json
from .errors import WrongArguments
from .job import Job
from .leftovers import Leftovers

STOP_SIGNAL = signal.SIGUSR2
#: Nodes keep this much of an attempt's output.
OUTPUT_BYTES_MAX = 16 * 1024
#: Longest reason or message. The output has the whole traceback.
TEXT_BYTES_MAX = 1000
#: Delay of a job that this worker does not know. During a deployment, a newer worker may know it.
UNKNOWN_JOB_DELAY = "5s"


def encode_message(kind: str, attempt: str, value: Any) -> bytes:
    # The first line break ends a message that `Stopped` has cut off.
    return b"\n%b\n" % pydantic_core.to_json([kind, attempt, value])


class MessageReader:
    """Splits a stream into messages."""

    def __init__(self) -> None:
        self._rest = b""

    def feed(self, data: bytes) -> list[Any]:
        *lines, self._rest = (self._rest + data).split(b"\n")
        messages = []
        for line in filter(None, lines):
            with suppress(ValueError):
                messages.append(pydantic_core.from_json(line))
        return messages


class OutputTee(io.FileIO):
    """Standard output or error, which also passes its text and size to a function."""

    def __init__(self, descriptor: int, copy: Callable[[str, int], None]) -> None:
        super().__init__(descriptor, "w", closefd=False)
        self._copy = copy
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    def write(self, data: Any) -> int:
        data = bytes(data)
        with suppress(OSError):
            super().write(data)
        self._copy(self._decoder.decode(data[-OUTPUT_BYTES_MAX:]), len(data))
        return len(data)

    def close(self) -> None:
        """Stays open for the next job."""


class Runner:
    """Runs the jobs that arrive on ``channel``, a socket to the parent."""

    def __init__(self, target: str, worker: str, channel: int) -> None:
        self._worker = worker
        self._channel = channel
        self._reader = MessageReader()
        self._inbox = deque[Any]()
        self._plain: Context | None = None
        self._is_stoppable = False
        self._interrupt: Callable[[], object] = _raise_stopped
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._handle_signals()
        # Replace the streams before the application is imported, because logging handlers keep the stream that they find.
        sys.stdout, sys.stderr = (
            io.TextIOWrapper(OutputTee(number, self._send_output), "utf-8", "backslashreplace", write_through=True) for number in (1, 2)
        )
        self._app = _load_app(target)
        self._streams = sys.stdout, sys.stderr
        self._folder = os.open(".", os.O_RDONLY) if os.access(".", os.R_OK) else None
        self._leftovers = Leftovers()
        # Create these after the import, because the application may patch their modules for gevent.
        self._lock = threading.RLock()
        self._asyncio = asyncio.Runner()

    def serve(self) -> None:
        """Returns when the parent closes the channel."""
        self._send("ready", "", [os.getpid(), _describe_app(self._app)])
        try:
            while True:
                while not self._inbox:
                    self._receive()
                kind, _, start = self._inbox[0]
                if kind == "start" and start["is_async"]:
                    self._asyncio.run(self._serve_async())
                    continue
                self._inbox.popleft()
                if kind == "start":
                    contextvars.copy_context().run(self._run_plain, start)
        except (EOFError, ConnectionError):
            self._asyncio.close()

    async def _serve_async(self) -> None:
        """Runs ``async`` jobs until a plain one arrives. The loop stays the same, so jobs can share pools of connections."""
        loop = asyncio.get_running_loop()
        loop.set_task_factory(loop.get_task_factory() or self._leftovers.create_task)
        done = loop.create_future()

        def dispatch() -> None:
            while self._inbox:
                kind, attempt, start = self._inbox[0]
                if kind == "start" and not start["is_async"]:
                    done.set_result(None)
                    loop.remove_reader(self._channel)
                    return
                self._inbox.popleft()
                if kind == "start":
                    self._tasks[attempt] = loop.create_task(self._run_async(start))
                elif attempt in self._tasks:
                    # Cancel the task only after it has begun to run. Otherwise it would report nothing.
                    loop.call_soon(self._tasks[attempt].cancel)

        def on_readable() -> None:
            try:
                self._receive()
            except (EOFError, ConnectionError) as error:
                done.set_exception(error)
                loop.remove_reader(self._channel)
            dispatch()

        loop.add_reader(self._channel, on_readable)
        dispatch()
        await done

    def _run_plain(self, start: dict[str, Any]) -> None:
        with self._reporting(start) as report:
            self._plain = CURRENT.get()
            job, call = self._bind(start.get("payload"))
            try:
                self._is_stoppable = True
                value = call()
                # A decorator can hide that a function is `async`.
                if inspect.iscoroutine(value):
                    value = self._run_coroutine(value)
            finally:
                self._is_stoppable = False
            report["result"] = job._encode_result(value)

    def _run_coroutine(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Uses the loop of the ``async`` jobs, to which their pools of connections are bound."""
        loop = self._asyncio.get_loop()
        task = loop.create_task(coroutine)
        # Stop by cancelling the task. `Stopped` would be raised in whatever the loop runs at that moment, and the task would live on.
        self._interrupt = lambda: loop.call_soon_threadsafe(task.cancel)
        try:
            return loop.run_until_complete(task)
        finally:
            self._interrupt = _raise_stopped

    async def _run_async(self, start: dict[str, Any]) -> None:
        with self._reporting(start) as report:
            job, call = self._bind(start["payload"])
            report["result"] = job._encode_result(await call())

    @contextmanager
    def _reporting(self, start: dict[str, Any]) -> Iterator[dict[str, Any]]:
        """Makes an attempt the current one, and reports how the block ends."""
        attempt = start["attempt"]
        context = Context(start, self._worker, lambda percent, text: self._send("progress", attempt, [percent, _shorten(text)]))
        CURRENT.set(context)
        report = {"outcome": "finished"}
        try:
            yield report
        except BaseException as error:
            # In a process that the job has forked, `sys.exit` must still exit.
            if self._channel < 0:
                raise
            report = _report_error(error)
        CURRENT.set(None)
        self._plain = None
        task = self._tasks.pop(attempt, None)
        if self._tasks:
            is_stopped = task is not None and task.cancelling()
            damage = "a stopped job may have left work behind" if is_stopped and self._leftovers.may_still_work(context) else ""
        elif report["outcome"] == "failed" and self._leftovers.has_processes():
            damage = "a failed job has left processes behind"
        else:
            damage = self._restore_process() or self._leftovers.find_leak(job_name(start.get("payload")))
        self._send("ended", attempt, [report, damage, self._leftovers.has_threads()])

    def _restore_process(self) -> str:
        """Resets the streams, alarm and working folder for the next job. Returns why that failed, or an empty string."""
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

    def _bind(self, payload: Any) -> tuple[Job[..., Any, Any], Callable[[], Any]]:
        name = job_name(payload)
        if not name:
            raise GiveUp('the payload names no job; expected {"job": NAME, "args": {…}}')
        job = self._app._find_job(name)
        if job is None:
            raise Snooze(UNKNOWN_JOB_DELAY, f"worker {self._worker} does not know the job {name!r}")
        try:
            return job, job._bind(payload.get("args"))
        except WrongArguments as error:
            raise GiveUp(f"wrong arguments for {error}") from None

    def _receive(self) -> None:
        data = os.read(self._channel, 65536) if self._channel >= 0 else b""
        if not data:
            raise EOFError
        self._inbox += self._reader.feed(data)

    def _send(self, kind: str, attempt: str, value: Any) -> None:
        if self._channel >= 0:
            data = encode_message(kind, attempt, value)
            with self._lock:
                while data:
                    data = data[os.write(self._channel, data) :]

    def _send_output(self, text: str, size: int) -> None:
        # Threads of a plain job do not inherit its context.
        if context := self._plain or CURRENT.get():
            self._send("output", context.attempt, [text, size])

    def _handle_signals(self) -> None:
        def stop(*_: object) -> None:
            # The parent repeats the signal, because the first one can come before the job has begun.
            if self._is_stoppable:
                self._is_stoppable = False
                self._interrupt()

        def detach() -> None:
            if self._channel >= 0:
                os.close(self._channel)
                self._channel = -1
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
            unblock()

        def unblock() -> None:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

        signal.signal(STOP_SIGNAL, stop)
        # systemd signals every process, but the parent decides when jobs end. Unlike SIG_IGN, other programs do not inherit a handler.
        for number in (signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, lambda *_: None)
        # A forked process must not lose a SIGTERM to that handler: `multiprocessing` would wait for it for ever.
        os.register_at_fork(
            before=lambda: signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM]), after_in_parent=unblock, after_in_child=detach
        )


def job_name(payload: object) -> str:
    """Returns the job that a payload names, or an empty string."""
    name = payload.get("job") if isinstance(payload, dict) else None
    return name if isinstance(name, str) else ""


def _raise_stopped() -> None:
    raise Stopped


def _report_error(error: BaseException) -> dict[str, Any]:
    if isinstance(error, FailureWithResult) and error.__cause__:
        return {**_report_error(error.__cause__), "result": error.result}
    error = unwrap_decision(error)
    if isinstance(error, Snooze):
        return {"outcome": "snoozed", "delay": error.delay, "reason": _shorten(error)}
    frames = error.__traceback__
    while frames and frames.tb_frame.f_code.co_filename == __file__:
        frames = frames.tb_next
    # The job may have replaced or broken the stream.
    with suppress(Exception):
        traceback.print_exception(error.with_traceback(frames))
    if isinstance(error, GiveUp):
        return {"outcome": "failed", "retry": False, "reason": _shorten(error)}
    return {"outcome": "failed", "reason": _shorten(traceback.format_exception_only(error)[0].strip())}


def _shorten(text: object) -> str:
    return str(text).encode(errors="backslashreplace")[:TEXT_BYTES_MAX].decode(errors="ignore")


def _load_app(target: str) -> App:
    found = pkgutil.resolve_name(target)
    app = found() if inspect.isfunction(found) else found
    if not isinstance(app, App):
        sys.exit(f"{target} is a {type(app).__name__}; expected MODULE:NAME of an App, or of a function that returns one")
    return app


def _describe_app(app: App) -> dict[str, Any]:
    jobs, client = [app.jobs[name] for name in sorted(app.jobs)], app.client
    for job in jobs:
        # Read the type hints now, so that one which JSON cannot represent fails the worker's start instead of a later job.
        job._signature()
    return {
        "name": app.name,
        "queues": sorted(app._queues()),
        "async_jobs": [job.name for job in jobs if job.is_async],
        "periodic": json.loads(to_json([document for job in jobs if (document := job._periodic_document())])),
        "client": {"endpoints": client._transport.addresses, "token": client._token, "namespace": client.namespace},
    }


def _die_with_parent(lifeline: int) -> None:
    """Lets the kernel kill this process group when the supervisor's end of a pipe closes. On Linux, that needs no interpreter lock."""
    if hasattr(fcntl, "F_SETSIG"):
        fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
    else:
        signal.signal(signal.SIGIO, lambda *_: os.killpg(0, signal.SIGKILL))
    fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpid())
    fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)


def main(target: str, worker: str, channel: int, lifeline: int) -> None:
    for descriptor in (channel, lifeline):
        os.set_inheritable(descriptor, False)
    _die_with_parent(lifeline)
    faulthandler.enable()
    Runner(target, worker, channel).serve()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
