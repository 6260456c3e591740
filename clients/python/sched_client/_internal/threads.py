"""Runs the blocking requests of coroutines in threads."""

import asyncio
import contextvars
import functools
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

R = TypeVar("R")

#: Number of threads that send requests on behalf of coroutines. They form a separate
#: pool, so that a cluster outage does not use up asyncio's own threads.
ASYNC_REQUESTS_MAX = 32


async def offload(function: Callable[[], R]) -> R:
    """Runs a blocking function in a thread pool, and awaits its result."""
    pool = _thread_pool(os.getpid())
    future = pool.submit(contextvars.copy_context().run, function)
    return await asyncio.wrap_future(future)


@functools.cache
def _thread_pool(process: int) -> ThreadPoolExecutor:
    """Returns the thread pool for the given process id.

    Each process needs its own pool, because threads do not survive a fork.
    """
    return ThreadPoolExecutor(ASYNC_REQUESTS_MAX, f"sched-{process}")
