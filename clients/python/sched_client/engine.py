"""The worker's side of the protocol as a state machine: no clock, no network, no threads.

It decides what the engine of ``clients/engine`` decides for a worker that has no journal on disk, and runs the same scripts. Times are
milliseconds since boot.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from itertools import islice
from typing import Any, Callable, Deque, Dict, List, Optional, Set, Tuple

from ._proto import worker_pb2 as pb
from .job import Token

PROTOCOL_VERSION = 3
WELCOME_TIMEOUT, RECORD_TIMEOUT, REPEAT_AFTER, REFUSED_PAUSE = 6_000, 3_000, 5_000, 60_000
#: Shortest and longest pause before dialling again, and the longest while attempts are at stake.
PAUSE_MIN, PAUSE_MAX, PAUSE_IN_CONTACT = 100, 2_000, 400
#: Attempts named in Hello, refusals remembered until they are recorded, and tokens remembered after that.
HELD_MAX, REFUSED_MAX, SETTLED_MAX = 10_000, 100_000, 100_000
#: A report has up to 32 KiB, and the leader accepts messages of 4 MiB.
BATCH_ATTEMPTS = 64
#: An attempt with a longer lease starts after a grant. It is stopped two margins before its lease ends, and killed one margin before.
SHORT_LEASE, MARGIN_MAX = 10_000, 10_000
#: Why an attempt is asked to stop.
CANCELLED, CONTACT_LOST, LEAVING = "cancelled", "the worker lost contact with the cluster", "the worker is stopping"


@dataclass
class Attempt:
    """An attempt from its ``Run`` until its end is recorded. It is *waiting* for a slot, *asking* for permission, *running* or *over*."""

    wire: pb.Attempt
    run: Optional[pb.Run]
    step: str = "waiting"
    report: Any = None
    told: int = -1
    #: Orders to stop that it has got for lack of contact.
    stops: int = 0


class Engine:
    """Takes events with :meth:`handle`. ``orders`` has the actions to carry out, :meth:`next_message` the messages for the leader."""

    def __init__(self, identity: pb.Hello, nodes: List[str], now: int, pause_factor: float = 1.0) -> None:
        self.orders: List[Tuple[Any, ...]] = []
        self.welcomed = False
        self.held: Dict[Token, Attempt] = {}
        self._identity, self._nodes, self._pause_factor, self._now = identity, nodes, pause_factor, now
        self._turn, self._hint, self._silent = 0, "", ""
        self._address, self._hello_at, self._dial_at, self._pause = "", 0, now, PAUSE_MIN
        #: Attempts that wait for a slot, in order, and those that have one.
        self._waiting: Dict[Token, None] = {}
        self._busy: Set[Token] = set()
        self._settled: Dict[Token, None] = {}
        #: Attempts with a pending message to the leader, in order.
        self._untold: Dict[Token, None] = {}
        self._lease, self._age = 10_000, 10
        self._contact: Optional[int] = None
        #: The same, but it stays when the session is given up.
        self._last_contact = now
        self._heartbeats: Deque[Tuple[int, int]] = deque(maxlen=64)
        self._seq, self._heartbeat_every, self._heartbeat_at, self._repeat_at = 0, 0, 0, 0
        self._heartbeat = self._goodbye = self._stopped = False
        self._stop_at: Optional[int] = None
        self._gone_by: Optional[int] = None

    def handle(self, now: int, event: str, value: Any = None) -> None:
        """Handles an event: ``connected``, ``message``, ``disconnected``, ``ended`` with the token and the result of an attempt,
        ``leave`` with the time that attempts have to end, and ``tick``, every 100 ms."""
        self._now = now
        if event != "tick":
            getattr(self, f"_on_{event}")(value)
        self._on_time()

    def count(self, *steps: str) -> int:
        """Returns how many attempts are at one of these steps."""
        return sum(attempt.step in steps for attempt in self.held.values())

    def has_left(self) -> bool:
        """Whether nothing runs any more after ``leave``, and all results are recorded or given up."""
        is_late = self._gone_by is not None and self._gone_by <= self._now
        return self._stop_at is not None and (not self.held or is_late)

    # ---- time ----

    def _lease_age(self) -> int:
        """Returns the tenths of the lease since the last acknowledged heartbeat was sent; 10 without a session."""
        return 10 if self._contact is None else min(10, 10 * (self._now - self._contact) // self._lease)

    def _on_time(self) -> None:
        now = self._now
        self._on_contact()
        self._stop_expiring()
        if not self._address and self._dial_at <= now:
            self._dial()
        elif self._hello_at and not self.welcomed and self._hello_at + WELCOME_TIMEOUT <= now:
            self._hang_up()
        elif self.welcomed and self._heartbeat_at <= now:
            self._heartbeat, self._heartbeat_at = True, now + self._heartbeat_every
        if self.welcomed and self._repeat_at <= now:
            self._repeat_at = now + REPEAT_AFTER
            self._tell_again(now - REPEAT_AFTER)
        if self._stop_at is not None:
            if self._stop_at <= now and not self._stopped:
                self._stopped = True
                self._stop_all()
            if self._gone_by is None and not self.count("running"):
                self._gone_by = now + RECORD_TIMEOUT
        if self._lease_age() < 4:
            self._begin_waiting()

    def _on_contact(self) -> None:
        self._last_contact = self._contact or self._last_contact
        before, self._age = self._age, self._lease_age()
        passed = [age for age in (4, 6, 8, 10) if before < age <= self._age]
        # The leader may be cut off or frozen. Others are asked while there is time for attempts to continue.
        if passed and self.welcomed and (self._age >= 6 or any(node != self._address for node in self._nodes)):
            self._silent, self._hint = self._address, ""
            self._hang_up(0)
        if 10 in passed:
            self._contact = None
            self._refuse_waiting("contact was lost before the start")

    # ---- the stream ----

    def _dial(self) -> None:
        address, self._hint = self._hint, ""
        while not address:
            address, self._turn = self._nodes[self._turn % len(self._nodes)], self._turn + 1
            if address == self._silent and len(self._nodes) > 1:
                address = ""
            self._silent = ""
        self._address = address
        self.orders.append(("dial", address))

    def _hang_up(self, pause: Optional[int] = None) -> None:
        """Ends the stream. Without a pause, it grows with each failure."""
        if pause is None:
            pause = int(self._next_pause(PAUSE_IN_CONTACT if self._age < 10 else PAUSE_MAX) * self._pause_factor)
        self._address, self._hello_at, self.welcomed, self._dial_at = "", 0, False, self._now + pause
        # Everything that is unanswered is sent again after the next Welcome.
        self._untold.clear()
        self._heartbeat = self._goodbye = False
        self.orders.append(("hang up",))

    def _next_pause(self, longest: int) -> int:
        pause = min(self._pause, longest)
        self._pause = min(2 * pause, longest)
        return pause

    def _on_disconnected(self, _: Any) -> None:
        self._hang_up()

    def _on_connected(self, _: Any) -> None:
        self._hello_at = self._now
        hello = pb.Hello()
        hello.CopyFrom(self._identity)
        hello.protocol_version, hello.draining = PROTOCOL_VERSION, self._stop_at is not None
        # If there are too many, refused ones are left out: the leader sends their Run again.
        held = sorted(self.held.items(), key=lambda item: (isinstance(item[1].report, pb.Nack), item[0]))
        hello.held.extend(attempt.wire for _, attempt in held[:HELD_MAX])
        self.orders.append(("hello", hello))

    def _on_message(self, message: pb.ToWorker) -> None:
        if message.HasField("welcome") and not self.welcomed:
            self._on_welcome(message.welcome)
        if message.HasField("redirect"):
            leader = message.redirect.leader if message.redirect.leader != self._address else ""
            self._hang_up(min(self._next_pause(PAUSE_MAX), PAUSE_MIN) if leader else None)
            self._hint = leader
        elif message.HasField("refused"):
            self._hang_up(min(message.refused.retry_after_ms or REFUSED_PAUSE, REFUSED_PAUSE))
        elif not self.welcomed:
            self._hang_up()
        else:
            # Contact counts from the sending of a heartbeat. One that was never sent extends nothing.
            while self._heartbeats and self._heartbeats[0][0] <= message.heartbeat_ack.seq <= self._seq:
                self._contact = max(self._heartbeats.popleft()[1], self._contact or 0)
            self._each(message.recorded, self._recorded)
            for run in message.runs:
                self._offer(run)
            self._each(message.granted, self._granted)
            self._each(message.kills, self._kill)

    def _each(self, attempts: Any, act: Callable[[Token, pb.Attempt], None]) -> None:
        """Leaves out tokens that belong to another run than the message says."""
        for wire in attempts:
            token = token_of(wire)
            if token not in self.held or self.held[token].wire == wire:
                act(token, wire)

    def _on_welcome(self, welcome: pb.Welcome) -> None:
        self._lease = min(max(welcome.lease_ms, 1_000), 600_000)
        self._contact = max(self._hello_at, self._contact or 0)
        self._heartbeats.clear()
        self._seq, self._heartbeat_every = 0, min(max(welcome.heartbeat_ms, 50), self._lease // 5)
        self._heartbeat_at, self._repeat_at, self._pause = self._now, self._now + REPEAT_AFTER, PAUSE_MIN
        self._hint, self.welcomed, self._goodbye = self._address, True, self._stop_at is not None
        self._tell_again(self._now + 1)

    def next_message(self, now: int) -> pb.FromWorker:
        """Returns the next message for the leader, empty if there is nothing to send. Call it when it can be sent."""
        message = pb.FromWorker()
        if not self.welcomed:
            return message
        for token in list(islice(self._untold, BATCH_ATTEMPTS)):
            del self._untold[token]
            attempt = self.held.get(token)
            if attempt is not None and attempt.step in ("asking", "over"):
                attempt.told = now
                reports = {pb.Nack: message.nacks, pb.Completed: message.completed}.get(type(attempt.report))
                (message.grant_requests if reports is None else reports).append(attempt.report or attempt.wire)
        if self._goodbye and not self._untold:
            self._goodbye = False
            message.goodbye.reason = "draining"
        if self._heartbeat:
            self._heartbeat, self._seq = False, self._seq + 1
            self._heartbeats.append((self._seq, now))
            message.heartbeat.seq = self._seq
        return message

    def _tell_again(self, before: int) -> None:
        """Queues everything that the leader has not answered and that was not sent since ``before``."""
        self._untold.update({token: None for token, attempt in self.held.items() if attempt.told < before})

    # ---- attempts ----

    def _offer(self, run: pb.Run) -> None:
        token, slots = token_of(run.attempt), self._identity.slots
        if token in self.held:
            # The answer may have been lost.
            self._untold[token] = None
        elif token in self._settled:
            return
        elif self._stop_at is not None:
            self._refuse(token, run.attempt, "the worker is leaving")
        elif len(self.held) >= HELD_MAX or len(self._waiting) + len(self._busy) >= 2 * slots + self._identity.prefetch:
            self._refuse(token, run.attempt, "no slot is free")
        else:
            self.held[token] = Attempt(run.attempt, run)
            self._waiting[token] = None

    def _begin_waiting(self) -> None:
        while self._waiting and len(self._busy) < self._identity.slots:
            token = next(iter(self._waiting))
            del self._waiting[token]
            self._busy.add(token)
            run = self.held[token].run
            if run is not None and (run.delivery == pb.DELIVERY_AT_MOST_ONCE or run.lease_ms > SHORT_LEASE):
                self.held[token].step = "asking"
                self._untold[token] = None
            else:
                self._start(token)

    def _start(self, token: Token) -> None:
        """Starts an attempt. From here on its token is used, whatever happens."""
        self.held[token].step = "running"
        self.orders.append(("start", token, self.held[token].run))

    def _granted(self, token: Token, wire: pb.Attempt) -> None:
        if token not in self.held or self.held[token].step != "asking":
            self._untold[token] = None
        elif self._lease_age() < 4:
            self._start(token)
        else:
            self._refuse(token, wire, "contact was lost before the start")

    def _on_ended(self, value: Tuple[Token, pb.Result]) -> None:
        token, result = value
        wire = self.held[token].wire
        self._over(token, wire, pb.Completed(attempt=wire, result=result))

    def _refuse(self, token: Token, wire: pb.Attempt, reason: str) -> None:
        """Refuses an attempt that has not started. It never will. With too many refusals, the message is ignored, and comes again."""
        if len(self.held) < REFUSED_MAX:
            self._over(token, wire, pb.Nack(attempt=wire, reason=reason))

    def _over(self, token: Token, wire: pb.Attempt, report: Any) -> None:
        self.held[token] = Attempt(wire, None, "over", report)
        self._waiting.pop(token, None)
        self._busy.discard(token)
        self._untold[token] = None

    def _refuse_waiting(self, reason: str) -> None:
        for token, attempt in list(self.held.items()):
            if attempt.step in ("waiting", "asking"):
                self._refuse(token, attempt.wire, reason)

    def _kill(self, token: Token, wire: pb.Attempt) -> None:
        step = self.held[token].step if token in self.held else ""
        if step == "running":
            self.orders.append(("stop", token, CANCELLED, False))
        elif step == "over":
            self._untold[token] = None
        elif token not in self._settled:
            self._refuse(token, wire, f"killed before it {'started' if step else 'arrived'}")

    def _recorded(self, token: Token, wire: pb.Attempt) -> None:
        if token in self.held and self.held[token].step != "over":
            # It no longer belongs to this worker.
            self._kill(token, wire)
        elif self.held.pop(token, None) is not None:
            self._settled[token] = None
            if len(self._settled) > SETTLED_MAX:
                del self._settled[next(iter(self._settled))]

    def _stop_all(self) -> None:
        self.orders += [("stop", token, LEAVING, False) for token, held in self.held.items() if held.step == "running"]

    def _stop_expiring(self) -> None:
        """Stops the at-least-once attempts whose leases are about to end."""
        silence = self._now - self._last_contact
        if silence < self._lease * 4 // 10:
            return
        for token, attempt in self.held.items():
            if attempt.step != "running" or attempt.run is None or attempt.run.delivery == pb.DELIVERY_AT_MOST_ONCE:
                continue
            lease = attempt.run.lease_ms or SHORT_LEASE
            while attempt.stops < 2 and silence >= lease - (2 - attempt.stops) * min(lease // 5, MARGIN_MAX):
                attempt.stops += 1
                self.orders.append(("stop", token, CONTACT_LOST, attempt.stops == 2))

    def _on_leave(self, patience: int) -> None:
        if self._stop_at is None:
            self._goodbye = self.welcomed
            self._refuse_waiting("the worker is leaving")
        self._stop_at = min(self._now + patience, self._stop_at or self._now + patience)


def token_of(wire: pb.Attempt) -> Token:
    """Returns the token of an attempt."""
    return Token(wire.token.index, wire.token.position)
