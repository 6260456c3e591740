"""The task classes of Indico's scheduler, under the same names. Each of them builds a task document.

>>> from datetime import datetime, timedelta, timezone
>>> from sched_client.tasks import SampleOneShotTask, SamplePeriodicTask
>>> SampleOneShotTask(datetime(2027, 3, 1, tzinfo=timezone.utc)).document()["action"]
{'sample': 'ok'}
>>> SamplePeriodicTask("MINUTELY", bysecond=(40,)).document()["schedule"]
{'rrule': ['FREQ=MINUTELY;BYSECOND=40']}

A task's action is described as data and not as a method, because the cluster runs the task long after this process has ended. To run your
own code, use a command, or a job of an :class:`~sched_client.App`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

Instant = datetime | str


class Task:
    """A task document, as an object. ``id`` is set by :meth:`Client.enqueue <sched_client.Client.enqueue>`.

    ``action`` and ``policy`` have the same form as in a task document (docs/reference/tasks.md): ``{"queue": "images", "payload": {...}}``,
    ``{"tries": 3}``. ``name`` is unique in the namespace.
    """

    def __init__(
        self,
        action: Mapping[str, Any],
        schedule: Mapping[str, Any] | None = None,
        *,
        name: str | None = None,
        policy: Mapping[str, Any] | None = None,
        owner: str = "",
        description: str = "",
        labels: Mapping[str, str] | None = None,
        late_ok: bool = False,
    ) -> None:
        self.id: int | None = None
        self.schedule: dict[str, Any] = dict(schedule or {})
        self.action: dict[str, Any] = dict(action)
        self.policy: dict[str, Any] = dict(policy or {})
        self.name = name
        self.owner = owner
        self.description = description
        self.labels: dict[str, str] = dict(labels or {})
        self.late_ok = late_ok

    def document(self) -> dict[str, Any]:
        """Returns the task document; fields that are not set are left out."""
        fields = {
            "name": self.name,
            "schedule": self.schedule,
            "action": self.action,
            "policy": self.policy,
            "owner": self.owner,
            "description": self.description,
            "labels": self.labels,
            "late_ok": self.late_ok,
        }
        return {field: value for field, value in fields.items() if value}

    # Accessors with the method names that Indico's task classes use.

    def getId(self) -> int | None:
        """Returns the id, once the task is enqueued."""
        return self.id

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id if self.id is not None else 'not enqueued'} {self.schedule}>"


class OneShotTask(Task):
    """Runs once, at ``start``. If ``start`` is omitted, the task runs immediately."""

    def __init__(self, start: Instant | None = None, action: Mapping[str, Any] | None = None, **options: Any) -> None:
        super().__init__(action or {}, {} if start is None else {"at": start}, **options)

    def getStartOn(self) -> Instant | None:
        """Returns the task's start time, or ``None`` if it runs immediately."""
        return self.schedule.get("at")


class PeriodicTask(Task):
    """A task that repeats according to a recurrence rule. It takes the same arguments as ``dateutil.rrule.rrule``:
    ``PeriodicTask(rrule.DAILY, byhour=9, action=…)``.

    ``dtstart`` defaults to the time at which the cluster accepts the task. Times are in UTC unless ``tz`` names a zone.
    """

    def __init__(
        self,
        frequency: int | str,
        action: Mapping[str, Any] | None = None,
        *,
        tz: str | None = None,
        name: str | None = None,
        policy: Mapping[str, Any] | None = None,
        owner: str = "",
        description: str = "",
        labels: Mapping[str, str] | None = None,
        **rule: Any,
    ) -> None:
        text, dtstart = _rule_text(frequency, rule)
        schedule: dict[str, Any] = {"rrule": [text]}
        if dtstart is not None:
            schedule["dtstart"] = dtstart
        if tz is not None:
            schedule["tz"] = tz
        super().__init__(action or {}, schedule, name=name, policy=policy, owner=owner, description=description, labels=labels)


class SampleOneShotTask(OneShotTask):
    """A sample task that runs once and does nothing."""

    def __init__(self, start: Instant | None = None, **options: Any) -> None:
        super().__init__(start, {"sample": "ok"}, **options)


class SamplePeriodicTask(PeriodicTask):
    """A sample task that does nothing. A recurrence rule defines its schedule."""

    def __init__(self, frequency: int | str, **options: Any) -> None:
        super().__init__(frequency, {"sample": "ok"}, **options)


class SendMailTask(OneShotTask):
    """Sends a mail through the mail relay that is configured on the nodes. The mail is sent at ``start``, or at once if ``start`` is
    omitted.
    """

    def __init__(
        self,
        start: Instant | None = None,
        *,
        fromAddr: str | None = None,
        toAddr: str | Sequence[str],
        ccAddr: Iterable[str] = (),
        subject: str,
        text: str = "",
        **options: Any,
    ) -> None:
        mail = {"to": _to_list(toAddr), "subject": subject, "text": text}
        if fromAddr is not None:
            mail["from"] = fromAddr
        if ccAddr:
            mail["cc"] = _to_list(ccAddr)
        super().__init__(start, {"mail": mail}, **options)


class AlarmTask(SendMailTask):
    """Sends a mail ahead of an event, with ``before`` as the lead time. If the event is rescheduled, pass its new time to
    :meth:`Client.move_task <sched_client.Client.move_task>`.
    """

    def __init__(self, event: Instant, before: timedelta | str, **options: Any) -> None:
        super().__init__(event, **options)
        self.schedule["before"] = before


class HTTPTask(OneShotTask):
    """Sends an HTTP request at the time ``start``, or immediately if ``start`` is not given.

    Values of ``headers`` are strings, or secrets: ``{"secret": NAME, "prefix": "Bearer "}``.
    """

    def __init__(
        self,
        url: str,
        start: Instant | None = None,
        *,
        method: str = "GET",
        body: str = "",
        headers: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> None:
        action: dict[str, Any] = {"http": f"{method} {url}"}
        if body:
            action["body"] = body
        if headers:
            action["headers"] = headers
        super().__init__(start, action, **options)


def now() -> datetime:
    """Returns this machine's time as an aware ``datetime`` in UTC, like Indico's ``nowutc``."""
    return datetime.now(UTC)


nowutc = now


def _rule_text(frequency: Any, options: Mapping[str, Any]) -> tuple[str, Instant | None]:
    """Converts dateutil-style arguments to an RRULE string. Returns that string and ``dtstart``.

    ``frequency`` is one of dateutil's constants (``rrule.MINUTELY``), its name, or a string that is a rule already.
    """
    names: Sequence[str] = ("YEARLY", "MONTHLY", "WEEKLY", "DAILY", "HOURLY", "MINUTELY", "SECONDLY")
    options = {key: value for key, value in options.items() if value is not None}
    dtstart = options.pop("dtstart", None)
    if isinstance(frequency, int) and 0 <= frequency < len(names):
        parts = [f"FREQ={names[frequency]}"]
    elif isinstance(frequency, str) and frequency.upper() in names:
        parts = [f"FREQ={frequency.upper()}"]
    elif isinstance(frequency, str) and "FREQ=" in frequency.upper():
        parts = [frequency]
    else:
        raise ValueError(f"{frequency!r} is no frequency; expected one of {', '.join(names)}")
    for key, value in options.items():
        if key == "until":
            parts.append(f"UNTIL={value.astimezone(UTC):%Y%m%dT%H%M%SZ}" if value.tzinfo else f"UNTIL={value:%Y%m%dT%H%M%S}")
        elif key == "wkst":
            parts.append(f"WKST={_weekday(value)}")
        elif key in ("byweekday", "byday"):
            parts.append(f"BYDAY={_list(value, _weekday)}")
        elif key in ("interval", "count"):
            parts.append(f"{key.upper()}={int(value)}")
        elif re.fullmatch(r"by(month|monthday|yearday|weekno|hour|minute|second|setpos|easter)", key):
            parts.append(f"{key.upper()}={_list(value, lambda number: str(int(number)))}")
        else:
            raise TypeError(f"{key} is no part of a rule; expected dateutil's arguments, for example interval=5")
    return ";".join(parts), dtstart


def _list(value: Any, text: Callable[[Any], str]) -> str:
    return ",".join(map(text, _to_list(value)))


def _to_list(value: Any) -> list[Any]:
    return list(value) if isinstance(value, Iterable) and not isinstance(value, str) else [value]


def _weekday(value: Any) -> str:
    days = ("MO", "TU", "WE", "TH", "FR", "SA", "SU")
    if isinstance(value, int):
        return days[value]
    if isinstance(value, str):
        return value.upper()
    # The value is a weekday object of dateutil, such as MO or FR(-1).
    return f"{value.n:+d}{days[value.weekday]}" if value.n else days[value.weekday]
