"""The task classes of Indico's scheduler, under the same names. Each of them builds a
task document.

>>> from datetime import datetime, timedelta, timezone
>>> from sched_client.tasks import SampleOneShotTask, SamplePeriodicTask
>>> SampleOneShotTask(datetime(2027, 3, 1, tzinfo=timezone.utc)).document()["action"]
{'sample': 'ok'}
>>> SamplePeriodicTask("MINUTELY", bysecond=(40,)).document()["schedule"]
{'rrule': ['FREQ=MINUTELY;BYSECOND=40']}

A task's action is described as data and not as a method, because the cluster runs the
task long after this process has ended. To run your own code, use a command, or a job of
an :class:`~sched_client.App`.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, fields
from datetime import UTC, datetime, timedelta
from typing import Any

Instant = datetime | str


@dataclass(eq=False)
class Task:
    """A task document, as an object. ``id`` is set by :meth:`Client.enqueue
    <sched_client.Client.enqueue>`.

    ``action`` and ``policy`` have the same form as in a task document
    (docs/reference/tasks.md):
    ``{"queue": "images", "payload": {...}}``,     ``{"tries": 3}``. ``name`` is unique
    in the namespace.
    """

    action: Mapping[str, Any]
    schedule: dict[str, Any] = field(default_factory=dict)
    _: KW_ONLY
    name: str | None = None
    policy: Mapping[str, Any] | None = None
    owner: str = ""
    description: str = ""
    labels: Mapping[str, str] | None = None
    late_ok: bool = False

    def __post_init__(self) -> None:
        self.id: int | None = None

    def document(self) -> dict[str, Any]:
        """Returns the task document; fields that are not set are left out."""
        return _omit_empty(
            {part.name: getattr(self, part.name) for part in fields(self)}
        )

    # Accessors with the method names that Indico's task classes use.

    def getId(self) -> int | None:
        """Returns the id, once the task is enqueued."""
        return self.id

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id if self.id is not None else 'not enqueued'} {self.schedule}>"


class OneShotTask(Task):
    """Runs once, at ``start``. If ``start`` is omitted, the task runs immediately."""

    def __init__(
        self,
        start: Instant | None = None,
        action: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> None:
        super().__init__(
            action or {}, {} if start is None else {"at": start}, **options
        )

    def getStartOn(self) -> Instant | None:
        """Returns the task's start time, or ``None`` if it runs immediately."""
        return self.schedule.get("at")


class PeriodicTask(Task):
    """A task that repeats according to a recurrence rule. It takes the same arguments
    as ``dateutil.rrule.rrule``:     ``PeriodicTask(rrule.DAILY, byhour=9, action=…)``.

    ``dtstart`` defaults to the time at which the cluster accepts the task. Times are in
    UTC unless ``tz`` names a zone.
    """

    def __init__(
        self,
        frequency: int | str,
        action: Mapping[str, Any] | None = None,
        *,
        tz: str | None = None,
        dtstart: Instant | None = None,
        **rule: Any,
    ) -> None:
        options = {
            part.name: rule.pop(part.name) for part in fields(self) if part.name in rule
        }
        super().__init__(
            action or {},
            _omit_empty(
                {"rrule": [_rule_text(frequency, rule)], "dtstart": dtstart, "tz": tz}
            ),
            **options,
        )


class SampleOneShotTask(OneShotTask):
    """A sample task that runs once and does nothing."""

    def __init__(self, start: Instant | None = None, **options: Any) -> None:
        super().__init__(start, {"sample": "ok"}, **options)


class SamplePeriodicTask(PeriodicTask):
    """A sample task that does nothing. A recurrence rule defines its schedule."""

    def __init__(self, frequency: int | str, **options: Any) -> None:
        super().__init__(frequency, {"sample": "ok"}, **options)


class SendMailTask(OneShotTask):
    """Sends a mail through the mail relay that is configured on the nodes. The mail is
    sent at ``start``, or at once if ``start`` is omitted.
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
        mail = {"to": _to_list(toAddr), "subject": subject, "text": text} | _omit_empty(
            {"from": fromAddr, "cc": _to_list(ccAddr or ())}
        )
        super().__init__(start, {"mail": mail}, **options)


class AlarmTask(SendMailTask):
    """Sends a mail ahead of an event, with ``before`` as the lead time. If the event is
    rescheduled, pass its new time to
    :meth:`Client.move_task <sched_client.Client.move_task>`.
    """

    def __init__(self, event: Instant, before: timedelta | str, **options: Any) -> None:
        super().__init__(event, **options)
        self.schedule["before"] = before


class HTTPTask(OneShotTask):
    """Sends an HTTP request at the time ``start``, or immediately if ``start`` is not
    given.

    Values of
    ``headers`` are strings, or secrets: ``{"secret": NAME, "prefix": "Bearer "}``.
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
        super().__init__(
            start,
            _omit_empty({"http": f"{method} {url}", "body": body, "headers": headers}),
            **options,
        )


def nowutc() -> datetime:
    """Returns this machine's time as an aware ``datetime`` in UTC."""
    return datetime.now(UTC)


def _omit_empty(values: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value}


def _rule_text(frequency: Any, options: Mapping[str, Any]) -> str:
    """Converts dateutil-style arguments to an RRULE string.

    ``frequency`` is one of dateutil's constants (``rrule.MINUTELY``), its name, or a
    string that is a rule already.
    """
    names = ("YEARLY", "MONTHLY", "WEEKLY", "DAILY", "HOURLY", "MINUTELY", "SECONDLY")
    if isinstance(frequency, int) and 0 <= frequency < len(names):
        parts = [f"FREQ={names[frequency]}"]
    elif isinstance(frequency, str) and frequency.upper() in names:
        parts = [f"FREQ={frequency.upper()}"]
    elif isinstance(frequency, str) and "FREQ=" in frequency.upper():
        parts = [frequency]
    else:
        raise ValueError(
            f"{frequency!r} is no frequency; expected one of {', '.join(names)}"
        )
    for key, value in options.items():
        if value is None:
            continue
        if key == "until":
            text = (
                f"{value.astimezone(UTC):%Y%m%dT%H%M%SZ}"
                if value.tzinfo
                else f"{value:%Y%m%dT%H%M%S}"
            )
        elif key in ("wkst", "byweekday", "byday"):
            text = ",".join(map(_weekday, _to_list(value)))
        elif re.fullmatch(
            r"interval|count|by(month|monthday|yearday|weekno|hour|minute|second|setpos|easter)",
            key,
        ):
            text = ",".join(str(int(number)) for number in _to_list(value))
        else:
            raise TypeError(
                f"{key} is no part of a rule; expected dateutil's arguments, for example interval=5"
            )
        parts.append(f"{key.replace('weekday', 'day').upper()}={text}")
    return ";".join(parts)


def _to_list(value: Any) -> list[Any]:
    return (
        list(value)
        if isinstance(value, Iterable) and not isinstance(value, str)
        else [value]
    )


def _weekday(value: Any) -> str:
    days = ("MO", "TU", "WE", "TH", "FR", "SA", "SU")
    if isinstance(value, int):
        return days[value]
    if isinstance(value, str):
        return value.upper()
    # The value is a weekday object of dateutil, such as MO or FR(-1).
    return f"{value.n:+d}{days[value.weekday]}" if value.n else days[value.weekday]
