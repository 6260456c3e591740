"""Runs plain jobs in threads, and knows which job each other thread works for."""

import asyncio
import contextvars
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from ...context import Stopped
from ..attempt import CURRENT

#: The beginning of the names of threads whose work has a known owner.
THREAD_PREFIX = "sched-"


class OwnedExecutor(ThreadPoolExecutor):
    """An executor that lists unfinished work in the attempt which has submitted it."""

    def __init__(self, name: str, threads: int | None = None) -> None:
        super().__init__(threads, THREAD_PREFIX + name)

    def submit(self, function: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        future = super().submit(function, *args, **kwargs)

        attempt = CURRENT.get()
        if attempt:
            attempt.work_in_threads.add(future)
            future.add_done_callback(attempt.work_in_threads.discard)
        return future


class ThreadedCall:
    """A call of a plain function in a thread, which a cancel interrupts."""

    def __init__(self, function: Callable[[], Any]) -> None:
        self._function = function
        self._lock = threading.Lock()
        self._thread: int | None = None
        self._is_stopped = False

    async def run(self, executor: OwnedExecutor) -> Any:
        """Returns the function's value. The function may outlast a cancel."""
        future = executor.submit(contextvars.copy_context().run, self._call)
        try:
            value, error = await asyncio.wrap_future(future)
        except asyncio.CancelledError:
            self._interrupt()
            raise

        if error is not None:
            raise error
        return value

    def _call(self) -> tuple[Any, BaseException | None]:
        """Returns a value or an error, because a future cannot carry every error."""
        try:
            try:
                with self._lock:
                    if self._is_stopped:
                        raise Stopped
                    self._thread = threading.get_ident()
                return self._function(), None
            finally:
                with self._lock:
                    self._thread = None
                    if self._is_stopped:
                        _raise_in_thread(threading.get_ident(), None)
        except BaseException as error:
            return None, error

    def _interrupt(self) -> None:
        with self._lock:
            self._is_stopped = True
            if self._thread is not None:
                _raise_in_thread(self._thread, Stopped)


def _raise_in_thread(thread: int, error: type[BaseException] | None) -> None:
    """Makes a thread raise an error at its next line of Python. ``None`` revokes it."""
    import ctypes

    argument = ctypes.py_object(error) if error else None
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), argument)
