"""Task documents, as ``schedcli enqueue -f`` takes them.

A document is a mapping with ``schedule``, ``action``, ``policy`` and a few fields beside them; docs/tasks.md lists every field.
The cluster reads it, so it means the same as in a file. Instants may also be ``datetime`` objects, durations ``timedelta`` objects, and
contents ``bytes``.
"""

from __future__ import annotations

import json
import re
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from typing import Any, Callable, Mapping, Optional, Sequence, Tuple, Union

from ._proto import scheduler_pb2 as pb
from .errors import invalid

Document = Mapping[str, Any]
Instant = Union[datetime, str]
Duration = Union[timedelta, int, float, str]

_UNITS = {"w": 604_800_000, "d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}
_EXPECTED_DURATION = "expected a duration such as 500ms, 1s, 90m, 1h30m, 2d, 1w or PT5M"
_OMITTED = object()
_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)


def duration_ms(field: str, value: Duration) -> int:
    """Returns a duration in milliseconds."""
    if isinstance(value, bool):
        raise invalid(field, f"{value!r} is not a duration; {_EXPECTED_DURATION}")
    if isinstance(value, (int, float)):
        value = timedelta(seconds=value)
    if isinstance(value, timedelta):
        if value < timedelta(0):
            raise invalid(field, f"{value} is negative; {_EXPECTED_DURATION}")
        return value // timedelta(milliseconds=1)
    text = str(value).strip().lower()
    milliseconds = _iso_duration(text[1:]) if text.startswith("p") else _units(text)
    if milliseconds is None:
        raise invalid(field, f"{value!r} is not a duration; {_EXPECTED_DURATION}")
    return milliseconds


def _units(text: str) -> Optional[int]:
    parts = re.findall(r"(\d+(?:\.\d+)?)(ms|[wdhms])", text)
    units = [unit for _, unit in parts]
    in_order = sorted(set(units), key=list(_UNITS).index) == units
    if not parts or not in_order or "".join(number + unit for number, unit in parts) != text:
        return None
    total = sum(Decimal(number) * _UNITS[unit] for number, unit in parts)
    return int(total) if total == int(total) else None


def _iso_duration(text: str) -> Optional[int]:
    found = re.fullmatch(r"(?:(\d+)w)?(?:(\d+)d)?(?:t(?:(\d+)h)?(?:(\d+)m)?(?:(\d+(?:\.\d+)?)s)?)?", text)
    if found is None or not any(found.groups()):
        return None
    total = sum(Decimal(number) * _UNITS[unit] for number, unit in zip(found.groups(), "wdhms") if number)
    return int(total) if total == int(total) else None


def instant_ms(field: str, value: Instant) -> int:
    """Returns an instant in milliseconds since 1970 UTC. A time without an offset is refused: a guess would start tasks hours off."""
    if isinstance(value, str):
        text = value.strip()
        text = text[:-1] + "+00:00" if text[-1:] in ("Z", "z") else text
        try:
            value = datetime.fromisoformat(_padded(text))
        except ValueError:
            raise invalid(
                field, f"{value!r} is not an instant; expected RFC 3339, for example 2027-03-01T09:00:00Z"
            ) from None
    if not isinstance(value, datetime):
        raise invalid(field, f"{value!r} is not an instant; expected a datetime, or RFC 3339 such as 2027-03-01T09:00:00Z")
    if value.tzinfo is None:
        raise invalid(field, f"{value} has no time zone; give it one, for example datetime.now(timezone.utc), or write {value.isoformat()}Z")
    return (value - _EPOCH) // timedelta(milliseconds=1)


def _padded(text: str) -> str:
    """Older Pythons read fractions of three or six digits only."""
    return re.sub(r"\.(\d{1,6})\d*", lambda found: "." + found.group(1).ljust(6, "0"), text)


def to_message(document: Document, namespace: str) -> Tuple[pb.TaskDocument, Optional[str]]:
    """Returns a document as the cluster reads it, and its own request id. ``namespace`` is for a document that names none."""
    if not isinstance(document, Mapping):
        raise invalid("document", f"{document!r} is not a mapping")
    message = pb.TaskDocument()

    def convert(field: str, value: Any) -> Any:
        if isinstance(value, (bytes, bytearray)):
            message.contents[field] = bytes(value)
            return _OMITTED
        # These are JSON of the caller's own.
        if field in ("action.payload", "action.kubernetes"):
            return json.loads(json_bytes(field, value))
        if isinstance(value, datetime):
            return value.isoformat()
        if isinstance(value, timedelta):
            return f"{duration_ms(field, value)}ms"
        if isinstance(value, Mapping):
            entries = {key: convert(f"{field}.{key}".lstrip("."), item) for key, item in value.items()}
            return {key: item for key, item in entries.items() if item is not _OMITTED}
        if isinstance(value, (list, tuple)):
            return [convert(field, item) for item in value]
        return value

    fields = convert("", document)
    request_id = fields.pop("request_id", None)
    if fields.get("namespace") is None:
        fields["namespace"] = namespace
    message.json = json_bytes("document", fields).decode()
    return message, request_id


def task_ref(task: Union[int, str], namespace: str) -> pb.TaskRef:
    """Returns how a task is named: a number, or digits, are an id."""
    if isinstance(task, int) or task.isdigit():
        return pb.TaskRef(id=int(task))
    return pb.TaskRef(named=pb.NamedTask(namespace=namespace, name=task))


def json_bytes(field: str, value: Any) -> bytes:
    """Returns a payload: bytes as they are, anything else as normalized JSON."""
    if isinstance(value, (bytes, bytearray)):
        return bytes(value)
    try:
        text = json.dumps(value, separators=(",", ":"), sort_keys=True, ensure_ascii=False, allow_nan=False)
    except (TypeError, ValueError) as error:
        raise invalid(field, f"cannot be written as JSON: {error}") from None
    return text.encode()


def rule_text(frequency: Any, options: Mapping[str, Any]) -> Tuple[str, Optional[Instant]]:
    """Returns the RRULE of dateutil's arguments, and its dtstart.

    ``frequency`` is one of dateutil's constants (``rrule.MINUTELY``), its name, or a text that is a rule already.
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
        raise invalid("schedule.rrule", f"{frequency!r} is no frequency; expected one of {', '.join(names)}")
    for key, value in options.items():
        if key == "until":
            at = datetime.fromtimestamp(instant_ms("until", value) / 1000, timezone.utc)
            parts.append(f"UNTIL={at:%Y%m%dT%H%M%SZ}")
        elif key == "wkst":
            parts.append(f"WKST={_weekday(value)}")
        elif key in ("byweekday", "byday"):
            parts.append(f"BYDAY={_list(value, _weekday)}")
        elif key in ("interval", "count"):
            parts.append(f"{key.upper()}={int(value)}")
        elif re.fullmatch(r"by(month|monthday|yearday|weekno|hour|minute|second|setpos|easter)", key):
            parts.append(f"{key.upper()}={_list(value, lambda number: str(int(number)))}")
        else:
            raise invalid(f"schedule.{key}", "is no part of a rule; expected dateutil's arguments, for example interval=5")
    return ";".join(parts), dtstart


def _list(value: Any, text: Callable[[Any], str]) -> str:
    return ",".join(text(item) for item in (value if isinstance(value, (list, tuple, set)) else [value]))


def _weekday(value: Any) -> str:
    days = ("MO", "TU", "WE", "TH", "FR", "SA", "SU")
    if isinstance(value, int):
        return days[value]
    if isinstance(value, str):
        return value.upper()
    # One of dateutil's: MO, FR(-1).
    return f"{value.n:+d}{days[value.weekday]}" if value.n else days[value.weekday]
