"""Makes a periodic job of each entry of ``beat_schedule``.

The job only sends the entry's task, as ``celery beat`` does. So its occurrences are
ordinary calls of that task, and may overlap.
"""

import uuid
import zlib
from collections.abc import Collection, Mapping
from datetime import UTC, tzinfo
from typing import Any

from celery.beat import ScheduleEntry, Scheduler
from celery.schedules import crontab, schedule

from ...app import App
from ...job import Job, JobOptions, current
from ..definition import JobDefinition
from ..encoding import format_duration

#: The beginning of the jobs' names, which the entries' names follow.
JOB_PREFIX = "beat:"
#: Sending is cheap, and must not wait behind a backlog.
_PRIORITY = 100
_TRIES = 5
#: This leaves room for the name of the app in that of the job.
_NAME_BYTES_MAX = 150
_WEEKDAYS = ("SU", "MO", "TU", "WE", "TH", "FR", "SA")


def add_jobs(app: App, celery_app: Any) -> None:
    """Adds the jobs. Raises ``ValueError`` for a schedule that only beat can read."""
    scheduler = Scheduler(celery_app, lazy=True)
    scheduler.update_from_dict(celery_app.conf.beat_schedule)
    scheduler.install_default_entries(scheduler.schedule)

    for entry in scheduler.schedule.values():
        job = _EntryJob(app, scheduler, entry, convert_schedule(entry))
        app.jobs[job.name] = job


class _EntryJob(Job[..., Any, Any]):
    """The job that sends the task of one entry."""

    def __init__(
        self,
        app: App,
        scheduler: Scheduler,
        entry: ScheduleEntry,
        times: Mapping[str, Any],
    ) -> None:
        def send() -> str:
            return _send_once(app, scheduler, entry)

        self._times = times
        name = _name_job(str(entry.name), entry.task)
        super().__init__(
            app, send, {"name": name, "tries": _TRIES, "priority": _PRIORITY}
        )

    def _define(self, options: JobOptions) -> JobDefinition:
        definition = super()._define(options)
        definition.schedule = dict(self._times)
        return definition


def _name_job(entry_name: str, task: str) -> str:
    """Returns a name that a node takes, and that every viewer may see."""
    # Celery names an entry without a name after its call, with all the arguments.
    is_default = entry_name.startswith(f"{task}(")
    name = task if is_default else entry_name

    name = " ".join(name.replace(",", " ").split())
    name = name.encode()[:_NAME_BYTES_MAX].decode(errors="ignore").strip()

    if name != entry_name:
        name += f"~{zlib.crc32(entry_name.encode()):08x}"
    return JOB_PREFIX + name


def _send_once(app: App, scheduler: Scheduler, entry: ScheduleEntry) -> str:
    """Sends an occurrence's task, unless an earlier attempt has. Returns its id."""
    context = current()
    occurrence = f"{app.name}/{context.run}/{context.scheduled_at.isoformat()}"
    id = str(uuid.uuid5(uuid.NAMESPACE_URL, occurrence))
    if context.attempt_number > 1 and app.client.find_run(external_id=id):
        return id

    options = {"task_id": id, **entry.options}
    with_id = ScheduleEntry(**dict(entry, options=options))
    scheduler.apply_async(with_id, advance=False)
    return str(options["task_id"])


def convert_schedule(entry: ScheduleEntry) -> dict[str, Any]:
    """Returns an entry's times as the ``schedule`` of a task document."""
    times = entry.schedule
    kind = type(times)

    if kind is crontab and not times.nowfun:
        return _convert_crontab(times) | {"tz": _name_zone(entry.app.timezone)}
    if kind is schedule and not (times.nowfun or times.relative):
        return {"every": format_duration(times.run_every)}

    what = f"the class {kind.__name__}"
    if kind in (crontab, schedule):
        what = "nowfun or relative"
    raise ValueError(
        f"the entry {entry.name!r} of beat_schedule uses {what}, which sched does not "
        "support; pass --no-beat, and keep `celery beat` running"
    )


def _name_zone(zone: tzinfo) -> str:
    """Returns the name of a zone from zoneinfo or pytz."""
    name = getattr(zone, "key", None) or getattr(zone, "zone", None)
    if name:
        return str(name)
    if zone == UTC:
        return "UTC"

    raise ValueError(
        f"the time zone {zone!r} of beat_schedule has no name; set timezone to one "
        "such as 'Europe/Berlin'"
    )


def _convert_crontab(times: crontab) -> dict[str, Any]:
    days = _format_field(times.day_of_month, 31)
    weekdays = _format_field(times.day_of_week, 7)

    # If both are restricted, cron takes a day that matches either, and Celery one that
    # matches both.
    if "*" not in (days, weekdays):
        rule = (
            f"FREQ=DAILY;BYMONTH={_join(times.month_of_year)};BYMONTHDAY={days};"
            f"BYDAY={','.join(_WEEKDAYS[day] for day in sorted(times.day_of_week))};"
            f"BYHOUR={_join(times.hour)};BYMINUTE={_join(times.minute)};BYSECOND=0"
        )
        return {"rrule": [rule], "dtstart": "2020-01-01T00:00:00"}

    minutes = _format_field(times.minute, 60)
    hours = _format_field(times.hour, 24)
    months = _format_field(times.month_of_year, 12)
    return {"cron": f"{minutes} {hours} {days} {months} {weekdays}"}


def _format_field(values: Collection[int], count_of_all: int) -> str:
    return "*" if len(values) == count_of_all else _join(values)


def _join(values: Collection[int]) -> str:
    return ",".join(map(str, sorted(values)))
