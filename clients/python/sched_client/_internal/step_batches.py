"""Stores the steps of a worker's attempts in batches, which share a request and a sync.

One batch is on its way at a time. An attempt waits for its step, so steps are still
stored one after the other. An attempt whose step a batch has not stored sends it again
alone, and handles all errors there.
"""

import asyncio
from collections.abc import Callable
from typing import Any

from ..errors import SchedError

#: Limits of a batch. The first is that of the nodes.
STEPS_MAX = 100
BYTES_MAX = 256 * 1024
#: After a batch, the next waits this many seconds for the attempts that have just got
#: their replies. Otherwise the attempts would split into ever smaller groups.
LINGER = 0.002

#: A callback whose argument says whether the step is stored.
Receiver = Callable[[bool], None]


class StepBatches:
    """Collects steps. ``post`` sends the body of ``POST /v1/steps``."""

    def __init__(self, post: Callable[[bytes], asyncio.Future[Any]]) -> None:
        self._post = post
        self._waiting: list[tuple[str, str, Receiver]] = []
        self._is_sending = False

        # The attempts that may be about to bring their next steps, and the timer that
        # ends the wait for them.
        self._expected: set[str] = set()
        self._linger: asyncio.TimerHandle | None = None

    @property
    def is_busy(self) -> bool:
        """Whether a batch is on its way, or the next one is being collected."""
        return self._is_sending or bool(self._expected)

    def add(self, attempt: str, step: str, receiver: Receiver) -> None:
        """Queues a step, which is an item of the request in JSON."""
        self._waiting.append((attempt, step, receiver))
        self.forget(attempt)

    def forget(self, attempt: str) -> None:
        """Stops waiting for the next step of an attempt."""
        self._expected.discard(attempt)
        if self._waiting and not (self._expected or self._is_sending):
            self._send()

    def _send(self) -> None:
        self._expected.clear()
        if self._linger:
            self._linger.cancel()
        if not self._waiting:
            return

        batch = self._take_batch()
        body = ",".join(step for _, step, _ in batch)

        self._is_sending = True
        response = self._post(f"[{body}]".encode())
        response.add_done_callback(lambda _: self._deliver(batch, response))

    def _take_batch(self) -> list[tuple[str, str, Receiver]]:
        count = 0
        size = 0
        for _, step, _ in self._waiting[:STEPS_MAX]:
            count += 1
            size += len(step)
            if size >= BYTES_MAX:
                break

        batch = self._waiting[:count]
        del self._waiting[:count]
        return batch

    def _deliver(
        self, batch: list[tuple[str, str, Receiver]], response: asyncio.Future[Any]
    ) -> None:
        self._is_sending = False
        try:
            stored = response.result()["stored"]
        except (SchedError, KeyError, TypeError):
            # The cluster is in trouble, so no step waits for a further batch to fail.
            batch += self._waiting
            self._waiting = []
            stored = [False] * len(batch)

        for (attempt, _, receiver), is_stored in zip(batch, stored, strict=True):
            receiver(is_stored)
            if is_stored:
                self._expected.add(attempt)

        if self._expected and len(self._waiting) < STEPS_MAX:
            self._linger = response.get_loop().call_later(LINGER, self._send)
        else:
            self._send()
