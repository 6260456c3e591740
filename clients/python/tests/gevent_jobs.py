"""An application under gevent. As a program, it calls its jobs from greenlets."""

from gevent import monkey

monkey.patch_all()

import time  # noqa: E402

import gevent  # noqa: E402

from sched_client import App, JobCancelled, JobFailed  # noqa: E402

app = App("green")


@app.job()
def double(number: int) -> int:
    assert gevent.spawn(app.client.get_status).get().confirmed
    return sum(gevent.spawn_later(0.01, lambda: number).get() for _ in range(2))


@app.job(time_limit=0.3)
def sleep() -> None:
    try:
        time.sleep(600)
    finally:
        print("cleaned up")


if __name__ == "__main__":
    # Ends only if the other greenlets run while it waits.
    never = double.options(delay="1d").enqueue(0)
    waiter = gevent.spawn(never.result)
    calls = [gevent.spawn(lambda n: double.enqueue(n).result(), n) for n in range(8)]
    assert [call.get() for call in calls] == list(range(0, 16, 2))
    never.cancel()
    sleeper = gevent.spawn(sleep.enqueue().result)
    gevent.joinall([waiter, sleeper])
    assert isinstance(waiter.exception, JobCancelled)
    assert (
        isinstance(sleeper.exception, JobFailed)
        and "cleaned up\n" in sleeper.exception.__notes__[0]
    )
