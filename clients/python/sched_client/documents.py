"""Task documents, as ``schedcli enqueue -f`` takes them, and the messages they stand for.

A document is a mapping with ``schedule``, ``action``, ``policy`` and a few fields beside them; docs/tasks.md lists every field.
Instants may be aware ``datetime`` objects, durations ``timedelta`` objects or numbers of seconds. The cluster reads the policies, so
that a new one needs no new client: there a duration is a ``timedelta`` or a text.
"""

from __future__ import annotations

import json
import re
from datetime import datetime, timedelta, timezone, tzinfo
from decimal import Decimal
from typing import Any, Callable, Dict, List, Mapping, Optional, Sequence, Tuple, Union

from ._proto import scheduler_pb2 as pb
from ._proto import task_pb2 as task_pb
from .errors import invalid

Document = Mapping[str, Any]
Instant = Union[datetime, str]
Duration = Union[timedelta, int, float, str]

_UNITS = {"w": 604_800_000, "d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}
_EXPECTED_DURATION = "expected a duration such as 500ms, 1s, 90m, 1h30m, 2d, 1w or PT5M"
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


def instant_ms(field: str, value: Instant, zone: Optional[tzinfo] = None) -> int:
    """Returns an instant in milliseconds since 1970 UTC. A time without an offset is a local time in ``zone``, and refused without one: a
    guess would start tasks hours off."""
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
        if zone is None:
            raise invalid(field, f"{value} has no time zone; give it one, for example datetime.now(timezone.utc), or write {value.isoformat()}Z")
        value = value.replace(tzinfo=zone)
    return (value - _EPOCH) // timedelta(milliseconds=1)


def _padded(text: str) -> str:
    """Older Pythons read fractions of three or six digits only."""
    return re.sub(r"\.(\d{1,6})\d*", lambda found: "." + found.group(1).ljust(6, "0"), text)


def _zone(name: Optional[str]) -> Optional[tzinfo]:
    if name is None:
        return None
    if name.upper() == "UTC":
        return timezone.utc
    from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError):
        raise invalid("schedule.tz", f"{name!r} is not a known time zone; expected an IANA name such as Europe/Zurich") from None


class _Fields:
    """Takes fields out of a mapping, and refuses those that are left."""

    def __init__(self, part: str, fields: Mapping[str, Any]) -> None:
        if not isinstance(fields, Mapping):
            raise invalid(part, f"{fields!r} is not a mapping")
        self.part = part
        self._fields = dict(fields)

    def name(self, field: str) -> str:
        return f"{self.part}.{field}" if self.part else field

    def take(self, field: str, default: Any = None) -> Any:
        value = self._fields.pop(field, None)
        return default if value is None else value

    def many(self, field: str) -> List[Any]:
        value = self.take(field, [])
        return list(value) if isinstance(value, (list, tuple)) else [value]

    def pairs(self, field: str) -> Dict[str, str]:
        value = self.take(field, {})
        if not isinstance(value, Mapping):
            raise invalid(self.name(field), f"{value!r} is not a mapping of texts to texts")
        return {str(key): str(text) for key, text in value.items()}

    def duration(self, field: str) -> Optional[int]:
        value = self.take(field)
        return None if value is None else duration_ms(self.name(field), value)

    def word(self, field: str, words: Mapping[str, int]) -> int:
        value = self.take(field)
        if value is None:
            return 0
        if value not in words:
            raise invalid(self.name(field), f"{value!r} is not one of {', '.join(words)}")
        return words[value]

    def end(self) -> None:
        for field in self._fields:
            raise invalid(self.name(field), "is no field of a task document, or means nothing together with the others")


def spec_of(document: Document, namespace: str = "default") -> Tuple[pb.TaskSpec, bool, Optional[str]]:
    """Returns the task that a document describes, its ``late_ok``, and its own request id."""
    fields = _Fields("", document)
    namespace = fields.take("namespace", namespace)
    schedule, bounds, zone = _schedule(_Fields("schedule", fields.take("schedule", {})), namespace)
    spec = pb.TaskSpec(
        namespace=namespace,
        labels=fields.pairs("labels"),
        owner=fields.take("owner", ""),
        description=fields.take("description", ""),
        schedule=schedule,
        action=_action(_Fields("action", fields.take("action", {}))),
        policy=_policy(fields.take("policy", {})),
        bounds=bounds,
        zone=zone,
    )
    name = fields.take("name")
    if name is not None:
        spec.name = name
    late_ok, request_id = bool(fields.take("late_ok", False)), fields.take("request_id")
    fields.end()
    return spec, late_ok, request_id


def task_ref(task: Union[int, str], namespace: str) -> pb.TaskRef:
    """Returns how a task is named: a number, or digits, are an id."""
    if isinstance(task, int) or task.isdigit():
        return pb.TaskRef(id=int(task))
    return pb.TaskRef(named=pb.NamedTask(namespace=namespace, name=task))


_FORMS = ("at", "in", "every", "cron", "rrule", "manual", "after", "after_each")
_DST = {name[len("DST_POLICY_"):].lower().replace("_", "-"): dst for name, dst in pb.DstPolicy.items() if dst}
_ON_CLOSED = {"skip": pb.ON_CLOSED_SKIP, "before": pb.ON_CLOSED_BEFORE, "after": pb.ON_CLOSED_AFTER}


def _schedule(fields: _Fields, namespace: str) -> Tuple[pb.Schedule, pb.Bounds, Optional[str]]:
    """Returns the schedule, its bounds, and the task's zone if the schedule has none of its own."""
    given = {form: fields.take(form) for form in _FORMS}
    forms = [form for form, value in given.items() if value not in (None, False, [], ())]
    if len(forms) > 1:
        raise invalid(f"schedule.{forms[1]}", f"schedule.{forms[0]} is given too; a task has one schedule")
    form = forms[0] if forms else "now"
    value = given.get(form)
    zone_name = fields.take("tz")
    zone = _zone(zone_name)

    def instant(field: str, value: Any) -> int:
        return instant_ms(f"schedule.{field}", value, zone)

    def instants(field: str) -> List[int]:
        return [instant(field, value) for value in fields.many(field)]

    schedule = pb.Schedule()
    if form == "now":
        schedule.now.SetInParent()
    elif form == "at":
        before = fields.duration("before")
        if before is None:
            schedule.at.at_unix_ms = instant("at", value)
        else:
            schedule.before.event_unix_ms = instant("at", value)
            schedule.before.before_ms = before
    elif form == "in":
        schedule.__getattribute__("in").delay_ms = duration_ms("schedule.in", value)
    elif form == "every":
        schedule.every.every_ms = duration_ms("schedule.every", value)
        anchor = fields.take("anchor")
        schedule.every.anchor_unix_ms = 0 if anchor is None else instant("anchor", anchor)
    elif form == "cron":
        schedule.cron.CopyFrom(pb.CronSchedule(expr=value, zone=zone_name or "UTC", dst=fields.word("dst", _DST)))
    elif form == "rrule":
        rules = [str(rule) for rule in (value if isinstance(value, (list, tuple)) else [value])]
        rule = pb.RruleSchedule(rules=rules, zone=zone_name or "UTC", dst=fields.word("dst", _DST))
        rule.rdates_unix_ms.extend(instants("rdate"))
        rule.exdates_unix_ms.extend(instants("exdate"))
        dtstart = fields.take("dtstart")
        if dtstart is not None:
            rule.dtstart_unix_ms = instant("dtstart", dtstart)
        schedule.rrule.CopyFrom(rule)
    elif form == "manual":
        schedule.manual.SetInParent()
    else:
        parents = value if isinstance(value, (list, tuple)) else [value]
        endings = {"success": pb.ENDING_SUCCESS, "failure": pb.ENDING_FAILURE, "any": pb.ENDING_ANY}
        after = pb.AfterSchedule(on=fields.word("on", endings), each=form == "after_each")
        after.tasks.extend(task_ref(parent, namespace) for parent in parents)
        schedule.after.CopyFrom(after)
    bounds = pb.Bounds()
    for field in ("not_before", "until", "expires"):
        at = fields.take(field)
        if at is not None:
            setattr(bounds, f"{field}_unix_ms", instant(field, at))
    bounds.calendars.extend(fields.many("calendars") or fields.many("calendar"))
    if form in ("cron", "rrule"):
        bounds.on_closed = fields.word("on_closed", _ON_CLOSED)  # type: ignore[assignment]
    count, jitter = fields.take("count"), fields.duration("jitter")
    if count is not None:
        bounds.count = count
    if jitter is not None:
        bounds.jitter_ms = jitter
    fields.end()
    return schedule, bounds, zone_name if form in ("at", "every") else None


def json_bytes(field: str, value: Any) -> bytes:
    """Returns a payload: bytes as they are, anything else as normalized JSON."""
    if isinstance(value, (bytes, bytearray)):
        return bytes(value)
    try:
        text = json.dumps(value, separators=(",", ":"), sort_keys=True, ensure_ascii=False, allow_nan=False)
    except (TypeError, ValueError) as error:
        raise invalid(field, f"cannot be written as JSON: {error}") from None
    return text.encode()


def _bytes(value: Union[str, bytes]) -> bytes:
    return value if isinstance(value, bytes) else value.encode()


def _action(fields: _Fields) -> task_pb.Action:
    kinds: Dict[str, Callable[[Any, _Fields], task_pb.Action]] = {
        "image": _container,
        "command": _command,
        "http": _http,
        "kubernetes": _kubernetes,
        "mail": _mail,
        "queue": _worker,
        "sample": _sample,
    }
    given = {kind: fields.take(kind) for kind in kinds}
    chosen = [kind for kind, value in given.items() if value not in (None, [])]
    command = given["command"] if "image" in chosen else None
    chosen = [kind for kind in chosen if kind != "command" or "image" not in chosen]
    if not chosen:
        raise invalid("action", f"is missing; expected one of {', '.join(kinds)}")
    if len(chosen) > 1:
        raise invalid(f"action.{chosen[1]}", f"action.{chosen[0]} is given too; a task has one action")
    action = kinds[chosen[0]](given[chosen[0]], fields)
    # It belongs to the container.
    if command:
        action.container.command.extend(_argv(command))
    fields.end()
    return action


def _argv(argv: Any) -> List[str]:
    if isinstance(argv, str):
        raise invalid("action.command", f"{argv!r} is a text; expected a list of a program and its arguments")
    return [str(word) for word in argv]


def _secret(name: str, reference: Any, message: Any) -> None:
    """Writes a reference to a secret into its message: ``{"secret": NAME}``, and with ``prefix`` a text before the value."""
    fields = _Fields(name, reference)
    message.name, message.prefix = str(fields.take("secret", "")), str(fields.take("prefix", ""))
    if not message.name:
        raise invalid(name, f'{reference!r} names no secret; expected for example {{"secret": "api"}}')
    fields.end()


def _texts(fields: _Fields, field: str, message: Any, secrets: str) -> Dict[str, str]:
    """Takes a mapping, and returns its texts. References to secrets are written into the field ``secrets`` of the message."""
    given = fields.take(field, {})
    if not isinstance(given, Mapping):
        raise invalid(fields.name(field), f"{given!r} is not a mapping of texts to texts or secrets")
    references = {str(key): value for key, value in given.items() if isinstance(value, Mapping)}
    for key, reference in references.items():
        _secret(f"{fields.name(field)}.{key}", reference, getattr(message, secrets)[key])
    return {str(key): str(value) for key, value in given.items() if str(key) not in references}


def _secret_input(fields: _Fields, message: Any) -> None:
    reference = fields.take("input")
    if reference is not None:
        _secret("action.input", reference, message.secret_input)


_PULL = {"missing": task_pb.PULL_POLICY_UNSPECIFIED, "always": task_pb.PULL_POLICY_ALWAYS, "never": task_pb.PULL_POLICY_NEVER}


def _container(image: Any, fields: _Fields) -> task_pb.Action:
    container = task_pb.ContainerAction(
        image=str(image),
        entrypoint=[str(word) for word in fields.many("entrypoint")],
        success_codes=fields.many("success_code"),
        privileged=bool(fields.take("privileged", False)),
        pull=fields.word("pull", _PULL),
    )
    container.env.update(_texts(fields, "env", container, "secret_env"))
    for field in ("dir", "user", "network"):
        value = fields.take(field)
        if value is not None:
            setattr(container, field, str(value))
    for volume in fields.many("volume"):
        source, *rest = str(volume).split(":")
        if len(rest) not in (1, 2) or rest[1:] not in ([], ["ro"], ["rw"]):
            raise invalid("action.volume", f"{volume!r} is not a volume; expected for example /srv/backup:/backup")
        container.volumes.add(source=source, target=rest[0], read_only=rest[1:] == ["ro"])
    memory, cpus = fields.take("limit_memory"), fields.take("cpus")
    if memory is not None:
        container.limits.memory_bytes = _size("action.limit_memory", memory)
    if cpus is not None:
        if not re.fullmatch(r"\d+(\.\d{1,3})?", str(cpus)):
            raise invalid("action.cpus", f"{cpus!r} is not a number of processors; expected for example 0.5 or 2")
        container.limits.millicpus = int(Decimal(str(cpus)) * 1000)
    return task_pb.Action(container=container)


def _kubernetes(job: Any, _: _Fields) -> task_pb.Action:
    if not isinstance(job, Mapping):
        raise invalid("action.kubernetes", f"{job!r} is not the template of a Job, a mapping with metadata and spec")
    template = {part: value for part, value in job.items() if part not in ("apiVersion", "kind", "status")}
    return task_pb.Action(kubernetes=task_pb.KubernetesAction(job=json_bytes("action.kubernetes", template)))


def _command(argv: Any, fields: _Fields) -> task_pb.Action:
    command = task_pb.CommandAction(
        argv=_argv(argv),
        stdin=_bytes(fields.take("stdin", b"")),
        success_codes=fields.many("success_code"),
        keep_processes=bool(fields.take("keep_processes", False)),
    )
    command.env.update(_texts(fields, "env", command, "secret_env"))
    _secret_input(fields, command)
    for field in ("dir", "user"):
        value = fields.take(field)
        if value is not None:
            setattr(command, field, str(value))
    cpu_ms, memory, files = fields.duration("limit_cpu"), fields.take("limit_memory"), fields.take("limit_files")
    if cpu_ms is not None:
        if cpu_ms == 0 or cpu_ms % 1000:
            raise invalid("action.limit_cpu", "is not a number of whole seconds; expected for example 90s")
        command.limits.cpu_s = cpu_ms // 1000
    if memory is not None:
        command.limits.memory_bytes = _size("action.limit_memory", memory)
    if files is not None:
        command.limits.files = files
    return task_pb.Action(command=command)


def _size(field: str, value: Union[int, str]) -> int:
    found = re.fullmatch(r"(\d+)(?:([KMGT])(?:iB)?)?", str(value))
    if found is None:
        raise invalid(field, f"{value!r} is not a size; expected for example 512M or 2G")
    return int(found.group(1)) << (10 * " KMGT".index(found.group(2) or " "))


def _http(text: Any, fields: _Fields) -> task_pb.Action:
    method, _, url = str(text).strip().partition(" ")
    if not url:
        method, url = "GET", method
    timeout = fields.duration("http_timeout")
    http = task_pb.HttpAction(
        method=method.upper(),
        url=url.strip(),
        body=_bytes(fields.take("body", b"")),
        success_statuses=fields.many("http_status"),
        timeout_ms=timeout,
    )
    for header in fields.many("header"):
        name, colon, value = str(header).partition(":")
        if not colon or not name.strip():
            raise invalid("action.header", f'{header!r} is not "Name: value"')
        http.headers.add(name=name.strip(), value=value.strip())
    for name, value in _texts(fields, "headers", http, "secret_headers").items():
        http.headers.add(name=name, value=value)
    _secret_input(fields, http)
    for header in fields.many("expect_header"):
        name, colon, value = str(header).partition(":")
        if not colon or not name.strip():
            raise invalid("action.expect_header", f'{header!r} is not "Name: RE", for example "Content-Type: json"')
        http.expect_headers.add(name=name.strip(), value=value.strip())
    expect = fields.take("expect")
    if expect is not None:
        http.expect = expect
    return task_pb.Action(http=http)


def _mail(value: Any, _: _Fields) -> task_pb.Action:
    fields = _Fields("action.mail", value)
    mail = task_pb.MailAction(to=fields.many("to"), cc=fields.many("cc"), text=fields.take("text", ""))
    subject, sender = fields.take("subject"), fields.take("from")
    if subject is None:
        raise invalid("action.mail.subject", 'is missing; a mail has one, for example "Backup is due"')
    mail.subject = subject
    if sender is not None:
        setattr(mail, "from", sender)
    fields.end()
    return task_pb.Action(mail=mail)


def _worker(queue: Any, fields: _Fields) -> task_pb.Action:
    worker = task_pb.WorkerAction(queue=str(queue), payload=json_bytes("action.payload", fields.take("payload", b"")))
    timeout = fields.duration("progress_timeout")
    if timeout is not None:
        worker.progress_timeout_ms = timeout
    return task_pb.Action(worker=worker)


def _sample(value: Any, _: _Fields) -> task_pb.Action:
    found = re.fullmatch(r"(ok|fail)(?:,\s*(\d+))?", str(value))
    if found is None:
        raise invalid("action.sample", f"{value!r} is not ok or fail, with milliseconds if any, for example ok,500")
    return task_pb.Action(sample=task_pb.SampleAction(succeed=found.group(1) == "ok", duration_ms=int(found.group(2) or 0)))


def _policy(policies: Any) -> List[task_pb.Param]:
    """Returns names and values as texts: one for each item of a list, ``KEY=VALUE`` for each pair of a mapping."""
    if not isinstance(policies, Mapping):
        raise invalid("policy", f"{policies!r} is not a mapping")
    pairs = []
    for name, value in policies.items():
        if isinstance(value, Mapping):
            value = [f"{key}={text}" for key, text in value.items()]
        for item in value if isinstance(value, (list, tuple)) else [value]:
            if isinstance(item, timedelta):
                item = f"{duration_ms(f'policy.{name}', item)}ms"
            if item is not None:
                pairs.append(task_pb.Param(key=str(name), value=str(item)))
    return pairs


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
