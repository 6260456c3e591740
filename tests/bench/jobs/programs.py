"""Client and worker in Python, as programs.js. A slot is a process, and each system has
its default prefetch.
"""

import asyncio
import atexit
import os
import subprocess
import sys
import threading
import time

SYSTEM = os.environ["BENCH_SYSTEM"]
PORT = os.environ["BENCH_PORT"]
PAD = "x" * 256
jobs = []
reporter = None


def report():
    with open(os.environ["BENCH_STARTS"], "ab", buffering=0) as starts:
        while True:
            time.sleep(0.1)
            count = len(jobs)
            starts.write(
                "".join(
                    f"{started:.2f} {started - due:.2f}\n"
                    for started, due in jobs[:count]
                ).encode()
            )
            del jobs[:count]


def t(due: float, pad: str) -> None:
    global reporter
    jobs.append((1000 * time.time(), due))
    if not reporter:
        reporter = threading.Thread(target=report, daemon=True)
        reporter.start()


def ten_steps(due: float, pad: str) -> None:
    for n in range(10):
        steps.run(f"step-{n}", int)
    t(due, pad)


def waker(count: int) -> None:
    for n in range(count):
        steps.run(f"step-{n}", int)
    steps.wait("go", bool, timeout="1h")
    steps.run("last", int)


async def nap(due: float, pad: str) -> None:
    t(due, pad)
    await asyncio.sleep(float(os.environ["BENCH_NAP"]))


if SYSTEM == "python":
    from sched_client import App, steps

    app = App("t")
    functions = {"steps": ten_steps, "wake": waker, "nap": nap}
    job = app.job(name="t")(functions.get(os.environ.get("BENCH_JOB"), t))
    add = job.enqueue

    def add_many(calls):
        app.enqueue_many(job.prepare(**call) for call in calls)

    def workers(slots):
        flags = "--processes 2 --slots" if "BENCH_NAP" in os.environ else "--processes"
        return [f"sched_client worker programs:app {flags} {slots}"]

    if "BENCH_DATABASE" in os.environ:
        import sqlalchemy

        from sched_client.outbox import Outbox

        engine = sqlalchemy.create_engine(os.environ["BENCH_DATABASE"])
        outbox = Outbox(app, engine, sqlalchemy.MetaData())

        def add(count=1, **call):
            with engine.begin() as connection:
                outbox.add(connection, *[job.prepare(**call)] * count)

elif SYSTEM in ("celery", "layer"):
    from celery import Celery

    if SYSTEM == "layer":
        import sched_client.celery  # noqa: F401

    app = Celery(
        broker="sched://t" if SYSTEM == "layer" else f"redis://127.0.0.1:{PORT}"
    )
    acks_late = "BENCH_ACKS_EARLY" not in os.environ
    task = app.task(t, name="t", acks_late=acks_late, ignore_result=True)
    add = task.delay

    def postpone(count):
        for _ in range(count):
            task.apply_async((0.0, PAD), countdown=1800)

    def add_many(calls):
        for call in calls:
            add(**call)

    def workers(slots):
        if SYSTEM == "layer":
            return [f"sched_client celery -A programs -c {slots}"]
        return [
            f"celery -q -A programs worker -c {slots} "
            "--without-gossip --without-mingle --without-heartbeat"
        ]

elif SYSTEM == "dramatiq":
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker

    dramatiq.set_broker(RedisBroker(host="127.0.0.1", port=int(PORT)))
    add = dramatiq.actor(t).send

    def add_many(calls):
        for call in calls:
            add(**call)

    def workers(slots):
        return [
            f"dramatiq programs --processes {slots} --threads 1 --log-file /dev/null"
        ]

else:
    from procrastinate import App, PsycopgConnector

    app = App(
        connector=PsycopgConnector(
            conninfo=f"postgres://postgres@127.0.0.1:{PORT}/postgres"
        )
    )
    job = app.task(name="t")(t)
    add = job.defer
    if __name__ == "__main__":
        atexit.register(app.open().close)

    def add_many(calls):
        job.batch_defer(*calls)

    def workers(slots):
        return ["procrastinate --log-level error --app programs.app worker"] * slots


def work(slots, _prefetch):
    for worker in [
        subprocess.Popen([sys.executable, "-m", *line.split()])
        for line in workers(slots)
    ]:
        worker.wait()


def fill(count):
    for first in range(0, count, 500):
        add_many([{"due": 1000 * time.time(), "pad": PAD}] * min(500, count - first))


def feed(rate, seconds):
    begin = time.time()
    for n in range(rate * seconds):
        time.sleep(max(0, begin + n / rate - time.time()))
        add(due=1000 * time.time(), pad=PAD)


def enqueue(count):
    """Prints this process's processor seconds for single enqueues, once it is warm."""
    for _ in range(count // 10):
        add(due=0.0, pad=PAD)

    begin = time.process_time()
    for _ in range(count):
        add(due=0.0, pad=PAD)
    print(time.process_time() - begin)


def race(count):
    """Prints the seconds that `enqueue_many` and the relay need for the same calls, in
    ten turns.
    """
    outbox.table.create(engine)
    direct = 0
    relayed = 0
    for _ in range(10):
        add(count // 10, due=0, pad=PAD)

        begin = time.time()
        fill(count // 10)
        middle = time.time()
        while outbox.flush():
            pass

        direct = direct + middle - begin
        relayed = relayed + time.time() - middle
    print(direct, relayed)


def migrate():
    app.schema_manager.apply_schema()


if __name__ == "__main__":
    globals()[sys.argv[1]](*map(int, sys.argv[2:]))
