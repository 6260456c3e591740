import asyncio
import os
import sys
import time
from datetime import date
from pathlib import Path

from django.core.cache import caches
from django.tasks import signals, task
from django.utils import timezone, translation

from sched_client import GiveUp, current, steps
from sched_client.django import Backend


@task
def echo(*args, **kwargs):
    return args, kwargs


@task
async def double(number):
    return 2 * number


@task
def wait_for(file):
    while not os.path.exists(file):
        time.sleep(0.02)


@task(takes_context=True, tries=12, retry_delay="10ms", policy={"retry_factor": 1})
def flaky(context, failures, padding=0):
    if context.attempt <= failures:
        raise KeyError(f"{'x' * padding} try {context.attempt}")
    return context.attempt, len(context.task_result.errors), context.task_result.id


@task(tries=2, retry_delay="1h")
def fail(how):
    if how == "give up":
        raise GiveUp
    return {"date": date.today(), "large": "x" * 2**20}[how]


@task
def leave(is_crash):
    (os._exit if is_crash else sys.exit)(3)


@task(policy={"delivery": "at-most-once"})
def kill_worker():
    supervisor = os.getppid()
    template = parent_of(supervisor)
    os.kill(parent_of(template), 9)
    time.sleep(600)


def parent_of(pid):
    stat = Path(f"/proc/{pid}/stat").read_text()
    return int(stat.rpartition(")")[2].split()[1])


@task
def switch_locale():
    before = translation.get_language(), timezone.get_current_timezone_name()
    translation.activate("de")
    timezone.activate("Asia/Tokyo")
    caches["default"].uses = getattr(caches["default"], "uses", 0) + 1
    return *before, caches["default"].uses


@task(time_limit="1s")
async def overrun(file):
    Path(file).write_text(str(os.getpid()))
    await asyncio.sleep(600)


@task(cron="0 3 * * *")
def nightly():
    return "done"


@task
def tenant():
    return current().headers["tenant"]


@task
def sum_in_steps():
    number = steps.wait("number", int, timeout="1h")
    doubles = steps.gather("doubles", [double.prepare(1), double.prepare(number)])
    return sum(doubles)


@task(tries=2, retry_delay="10ms")
async def flaky_step():
    async def fail_once():
        if current().attempt_number == 1:
            raise KeyError("once")
        return current().attempt_number

    return await asyncio.gather(
        steps.arun("flaky", fail_once), steps.arun("other", asyncio.sleep, 0)
    )


def add_hooks(app):
    @app.around_enqueue
    def pass_tenant(_, headers):
        headers["tenant"] = "ann"
        yield


def print_and_raise(task_result, **_):
    print(f"\nsignal {task_result.status} {task_result.attempts}")
    raise RuntimeError("a faulty receiver")


for signal in (signals.task_enqueued, signals.task_started, signals.task_finished):
    signal.connect(print_and_raise, sender=Backend)
