"""The task classes of Indico's scheduler, under the same names.

Each of them builds a task document.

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

__all__ = [
    "AlarmTask",
    "HTTPTask",
    "Instant",
    "OneShotTask",
    "PeriodicTask",
    "SampleOneShotTask",
    "SamplePeriodicTask",
    "SendMailTask",
    "Task",
    "nowutc",
]

Instant = datetime | str
"""A point in time: a ``datetime``, or a text such as ``"2027-03-01T09:00:00Z"``."""

#: The frequencies and the weekdays, in the order of dateutil's constants.
_FREQUENCIES = (
    "YEARLY",
    "MONTHLY",
    "WEEKLY",
    "DAILY",
    "HOURLY",
    "MINUTELY",
    "SECONDLY",
)
_WEEKDAYS = ("MO", "TU", "WE", "TH", "FR", "SA", "SU")
#: The arguments of dateutil's rules whose values are numbers.
_NUMERIC_PARTS = (
    r"interval|count|by(month|monthday|yearday|weekno|hour|minute|second|setpos|easter)"
)


@dataclass(eq=False)
class Task:
    """A task document as an object, for :meth:`sched_client.Client.enqueue`.

    The fields have the same form as in a task document (docs/reference/tasks.md).
    """

    action: Mapping[str, Any]
    """What the task does, such as ``{"queue": "images", "payload": {...}}``."""

    schedule: dict[str, Any] = field(default_factory=dict)
    """When the task runs, such as ``{"cron": "0 3 * * *"}``. Default: once, at once."""

    _: KW_ONLY
    name: str | None = None
    """A name that is unique in the namespace. Default: none."""

    policy: Mapping[str, Any] | None = None
    """Tries and limits, such as ``{"tries": 3}``. Default: those of the cluster."""

    owner: str = ""
    """Person or team that owns the task."""

    description: str = ""
    """Free text that describes the task."""

    labels: Mapping[str, str] | None = None
    """Labels to select the task by."""

    late_ok: bool = False
    """Whether a time in the past is accepted. The task then runs at once."""

    def __post_init__(self) -> None:
        """Adds the id, which is no field of the document."""
        self.id: int | None = None
        """Id of the task. It is ``None`` until a client has enqueued the task."""

    def document(self) -> dict[str, Any]:
        """Builds the task document.

        Returns:
            The fields that are set, by name.
        """
        values = {part.name: getattr(self, part.name) for part in fields(self)}
        return _omit_empty(values)

    # Accessors with the method names that Indico's task classes use.

    def getId(self) -> int | None:
        """Indico's name for ``id``.

        Returns:
            The id, or ``None`` until the task is enqueued.
        """
        return self.id

    def __repr__(self) -> str:
        """Shows the class, the id and the schedule."""
        id = "not enqueued" if self.id is None else self.id
        return f"<{type(self).__name__} {id} {self.schedule}>"


class OneShotTask(Task):
    """A task that runs once."""

    def __init__(
        self,
        start: Instant | None = None,
        action: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> None:
        """Creates the task.

        Args:
            start: When the task runs. By default it runs at once.
            action: What the task does, such as ``{"command": ["/bin/true"]}``.
            **options: Further fields of :class:`Task`, such as ``name``.
        """
        schedule = {} if start is None else {"at": start}
        super().__init__(action or {}, schedule, **options)

    def getStartOn(self) -> Instant | None:
        """Indico's accessor for the start.

        Returns:
            The task's start time, or ``None`` if it runs at once.
        """
        return self.schedule.get("at")


class PeriodicTask(Task):
    """A task that repeats according to a recurrence rule.

    It takes the same arguments as ``dateutil.rrule.rrule``.

    Example:
        >>> from sched_client.tasks import PeriodicTask
        >>> task = PeriodicTask("DAILY", {"command": ["/bin/true"]}, byhour=9)
        >>> task.schedule
        {'rrule': ['FREQ=DAILY;BYHOUR=9']}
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
        """Creates the task.

        Args:
            frequency: One of dateutil's constants, such as ``rrule.DAILY``, its name,
                or a whole rule as a text.
            action: What the task does, such as ``{"command": ["/bin/true"]}``.
            tz: Time zone of the rule, such as ``"Europe/Zurich"``. Default: UTC.
            dtstart: Start of the rule. Default: when the cluster accepts the task.
            **rule: Parts of the rule, such as ``byhour=9``, and further fields of
                :class:`Task`.

        Raises:
            ValueError: The frequency is unknown.
            TypeError: A keyword is neither a part of a rule nor a field of a task.
        """
        # The keyword arguments mix the fields of the task with the parts of the rule.
        options = {}
        for part in fields(self):
            if part.name in rule:
                options[part.name] = rule.pop(part.name)

        rrule = _rule_text(frequency, rule)
        schedule = _omit_empty({"rrule": [rrule], "dtstart": dtstart, "tz": tz})
        super().__init__(action or {}, schedule, **options)


class SampleOneShotTask(OneShotTask):
    """A sample task that runs once and does nothing."""

    def __init__(self, start: Instant | None = None, **options: Any) -> None:
        """Creates the task.

        Args:
            start: When the task runs. By default it runs at once.
            **options: Further fields of :class:`Task`, such as ``name``.
        """
        super().__init__(start, {"sample": "ok"}, **options)


class SamplePeriodicTask(PeriodicTask):
    """A sample task that does nothing. A recurrence rule defines its schedule."""

    def __init__(self, frequency: int | str, **options: Any) -> None:
        """Creates the task.

        Args:
            frequency: One of dateutil's constants, such as ``rrule.DAILY``, its name,
                or a whole rule as a text.
            **options: Keyword arguments of :class:`PeriodicTask`.

        Raises:
            ValueError: The frequency is unknown.
            TypeError: A keyword is neither a part of a rule nor a field of a task.
        """
        super().__init__(frequency, {"sample": "ok"}, **options)


class SendMailTask(OneShotTask):
    """A task that sends a mail through the relay that is configured on the nodes."""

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
        """Creates the task.

        Args:
            start: When the mail is sent. By default it is sent at once.
            fromAddr: Address of the sender.
            toAddr: Address of the recipient, or several addresses.
            ccAddr: Addresses that get a copy.
            subject: Subject of the mail.
            text: Body of the mail.
            **options: Further fields of :class:`Task`, such as ``name``.
        """
        mail = {"to": _to_list(toAddr), "subject": subject, "text": text}
        mail |= _omit_empty({"from": fromAddr, "cc": _to_list(ccAddr or ())})
        super().__init__(start, {"mail": mail}, **options)


class AlarmTask(SendMailTask):
    """A task that sends a mail ahead of an event.

    If the event is rescheduled, pass its new time to
    :meth:`sched_client.Client.move_task`.
    """

    def __init__(self, event: Instant, before: timedelta | str, **options: Any) -> None:
        """Creates the task.

        Args:
            event: When the event takes place.
            before: How long before the event the mail is sent, such as ``"15m"``.
            **options: Keyword arguments of :class:`SendMailTask`. ``toAddr`` and
                ``subject`` are required.
        """
        super().__init__(event, **options)
        self.schedule["before"] = before


class HTTPTask(OneShotTask):
    """A task that sends an HTTP request once."""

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
        """Creates the task.

        Args:
            url: Where the request goes.
            start: When the task runs. By default it runs at once.
            method: HTTP method.
            body: Body of the request.
            headers: Headers by name. A value is a text, or a secret such as
                ``{"secret": NAME, "prefix": "Bearer "}``.
            **options: Further fields of :class:`Task`, such as ``name``.
        """
        action = {"http": f"{method} {url}", "body": body, "headers": headers}
        super().__init__(start, _omit_empty(action), **options)


def nowutc() -> datetime:
    """Reads this machine's clock.

    Returns:
        The time, as an aware ``datetime`` in UTC.
    """
    return datetime.now(UTC)


def _omit_empty(values: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value}


def _rule_text(frequency: Any, options: Mapping[str, Any]) -> str:
    """Converts dateutil-style arguments to an RRULE string.

    ``frequency`` is one of dateutil's constants (``rrule.MINUTELY``), its name, or a
    string that is a rule already.
    """
    parts = [_frequency_text(frequency)]
    for key, value in options.items():
        if value is not None:
            name = key.replace("weekday", "day").upper()
            parts.append(f"{name}={_value_text(key, value)}")
    return ";".join(parts)


def _frequency_text(frequency: Any) -> str:
    if isinstance(frequency, int) and 0 <= frequency < len(_FREQUENCIES):
        return f"FREQ={_FREQUENCIES[frequency]}"
    if isinstance(frequency, str) and frequency.upper() in _FREQUENCIES:
        return f"FREQ={frequency.upper()}"
    if isinstance(frequency, str) and "FREQ=" in frequency.upper():
        return frequency

    names = ", ".join(_FREQUENCIES)
    raise ValueError(f"{frequency!r} is no frequency; expected one of {names}")


def _value_text(key: str, value: Any) -> str:
    """Returns the value of one of dateutil's arguments, as an RRULE writes it."""
    if key == "until":
        if value.tzinfo:
            return f"{value.astimezone(UTC):%Y%m%dT%H%M%SZ}"
        return f"{value:%Y%m%dT%H%M%S}"

    if key in ("wkst", "byweekday", "byday"):
        return ",".join(_weekday(day) for day in _to_list(value))
    if re.fullmatch(_NUMERIC_PARTS, key):
        return ",".join(str(int(number)) for number in _to_list(value))

    raise TypeError(
        f"{key} is no part of a rule; "
        "expected dateutil's arguments, for example interval=5"
    )


def _to_list(value: Any) -> list[Any]:
    if isinstance(value, Iterable) and not isinstance(value, str):
        return list(value)
    return [value]


def _weekday(value: Any) -> str:
    if isinstance(value, int):
        return _WEEKDAYS[value]
    if isinstance(value, str):
        return value.upper()

    # The value is a weekday object of dateutil, such as MO or FR(-1).
    day = _WEEKDAYS[value.weekday]
    return f"{value.n:+d}{day}" if value.n else day
