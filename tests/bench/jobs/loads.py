"""Measures one load on one system, and prints the figures as JSON: loads.py SYSTEM
LOAD[:NUMBER…]. run.py calls it.
"""

import asyncio
import bisect
import json
import os
import re
import secrets
import shutil
import ssl
import subprocess
import sys
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import systems
from lab import Lab, family, quantile, until, usage
from systems import daily, every_ten_seconds, instant, lateness_ms, now_ms, task

from sched_client import Client, SchedError

# ---- for all systems ----


def steady(lab, start, rate=100, seconds=10, slots=16):
    """A client enqueues jobs at a fixed rate, with one call each, and a worker runs
    them.
    """
    system = start(lab)
    return feed(system, system.worker(slots), rate, seconds)


def feed(system, jobs, rate, seconds):
    """Measures the jobs that a worker starts while a client enqueues at this rate."""
    known = len(jobs)
    client = system.lab.other(*system.command("feed", rate, seconds + 60))

    # Jobs pile up while the programs start. Measure those that are enqueued three
    # seconds after the first one.
    until(lambda: jobs[-1][0] - jobs[-1][1] > jobs[known][0] + 3000, step=0.02)

    first = len(jobs)
    end = system.lab.meter()
    until(lambda: len(jobs) >= first + rate * seconds, seconds + 120, 0.02)

    lateness = [late for _, late in jobs[first:]]
    row = {
        **end(len(lateness)),
        "p50_ms": quantile(lateness, 0.5),
        "p99_ms": quantile(lateness, 0.99),
    }

    client.kill()
    return row


def ordinary(lab, start, count=10_000):
    """After a history of calls, the same servers get a backlog, then 100 and 20 jobs a
    second, and then 15 s of rest.
    """
    system = start(lab, history=0) if start is systems.Sched else start(lab)
    system.fill(systems.HISTORY + count)
    jobs = system.worker(16)
    until(lambda: len(jobs) >= systems.HISTORY, step=0.02)

    first = len(jobs)
    end = lab.meter()
    until(lambda: len(jobs) >= systems.HISTORY + count, step=0.02)
    drained = end(len(jobs) - first)

    busy = feed(system, jobs, 100, 10)
    quiet = feed(system, jobs, 20, 10)
    time.sleep(15)
    return {
        "backlog_us": drained["us"],
        "busy_us": busy["us"],
        "quiet_us": quiet["us"],
        "p50_ms": quiet["p50_ms"],
        "mib": end(0)["mib"],
    }


def backlog(lab, start, count=10_000, slots=16, prefetch=0, seconds=120):
    """A worker runs jobs that wait already. The meter starts when it is warm."""
    system = start(lab)
    system.fill(count)
    jobs = system.worker(slots, prefetch)
    until(lambda: len(jobs) >= 200, step=0.02)

    first = len(jobs)
    end = lab.meter()
    latest = time.time() + seconds
    until(lambda: len(jobs) >= count or time.time() > latest, 2 * seconds, 0.02)

    row = end(len(jobs) - first)
    starts = sorted(started for started, _ in jobs)
    tenth = len(starts) // 10
    first_ms = starts[tenth] - starts[0]
    last_ms = starts[-1] - starts[-1 - tenth]
    # By the jobs' own times, because the reports of a fast worker come in large steps.
    row["jobs_s"] = 1000 * (len(starts) - 1 - tenth) / (starts[-1] - starts[tenth])

    return {
        **row,
        "last_to_first": first_ms / max(last_ms, 1),
        "curve": [at - starts[0] for at in starts[:: max(1, len(starts) // 100)]],
    }


def prefetch(lab, start):
    """The same with one slot, and syncs that take 2 ms longer, as on a disk over the
    network.
    """
    lab.sync_delay_us = 2000
    return backlog(lab, start, count=20_000, slots=1, prefetch=100, seconds=8)


def cron(lab, start, count=20_000, lead=25):
    """Daily schedules are due in the same second, for one worker."""
    system = start(lab)
    jobs = system.worker(64, verb="poll")
    due = int(time.time()) + (lead // 2 if start is systems.Sched else lead)
    system.schedule(count, daily(due))

    wait_for(due)
    end = lab.meter()
    until(lambda: len(jobs) >= count, 300, 0.02)
    return {**end(count), "last_start_s": max(late for _, late in jobs) / 1000}


def steps(lab, start, count=5000, slots=16, seconds=20):
    """A worker runs waiting jobs of ten empty steps. The first tenth of them warms it
    up.
    """
    os.environ["BENCH_JOB"] = "steps"
    system = start(lab)
    system.fill(count)
    jobs = system.worker(slots)
    worker = [lab.others[-1].pid]
    until(lambda: len(jobs) >= count // 10, step=0.02)

    first = len(jobs)
    end = lab.meter()
    before = usage(worker)[0]
    latest = time.time() + seconds
    until(lambda: len(jobs) >= count or time.time() > latest, 2 * seconds, 0.02)

    done = 10 * (len(jobs) - first)
    row = end(done)
    worker_us = 1e6 * (usage(worker)[0] - before) / done
    return {
        "steps_s": row["jobs_s"],
        "step_us": row["us"] + worker_us,
        "servers_us": row["us"],
        "worker_us": worker_us,
    }


def application(lab, start, count=3000, processes=4):
    """A client enqueues calls one by one, and a worker then runs them."""
    system = start(lab)
    seconds = float(subprocess.check_output(system.command("enqueue", count)))

    jobs = system.worker(processes)
    until(lambda: len(jobs) >= count)
    return {"caller_us": 1e6 * seconds / count, "worker_mib": worker_mib(lab)}


def tasks(lab, start, acks_late=1, count=4000):
    """Celery code has a backlog for four processes, then 20 tasks a second."""
    if not acks_late:
        os.environ["BENCH_ACKS_EARLY"] = "1"
    system = start(lab)
    run_clients(system, "fill", count)

    jobs = system.worker(4)
    worker = [lab.others[-1].pid]
    until(lambda: len(jobs) >= count // 10, step=0.02)

    first = len(jobs)
    end = lab.meter()
    before = usage(worker)[0]
    until(lambda: len(jobs) >= count, step=0.02)

    done = len(jobs) - first
    servers_us = end(done)["us"]
    worker_us = 1e6 * (usage(worker)[0] - before) / done
    starts = sorted(started for started, _ in jobs)[count // 10 :]

    return {
        "jobs_s": 1000 * (len(starts) - 1) / (starts[-1] - starts[0]),
        "task_us": servers_us + worker_us,
        "servers_us": servers_us,
        "worker_us": worker_us,
        "p50_ms": feed(system, jobs, 20, 5)["p50_ms"],
    }


def countdowns(lab, start, count=200_000):
    """A Celery worker gets tasks that are due in half an hour, and then a plain one."""
    system = start(lab)
    jobs = system.worker(4)
    run_clients(system, "postpone", count, clients=10)

    system.fill(1)
    until(lambda: jobs, 600)
    return {"worker_mib": worker_mib(lab)}


def customers(lab, start, limit=0):
    """Three customers have backlogs of 2,000, 1,000 and 500 jobs of about 100 ms, for
    ten slots. Seven small ones send seven jobs a second together. With a `limit`, each
    customer runs only so many at once.
    """
    os.environ["BENCH_CUSTOMERS"] = "7"
    if limit:
        os.environ["BENCH_CUSTOMER_LIMIT"] = str(limit)
    system = start(lab)
    for count in (2000, 1000, 500):
        system.flood(count, f"large-{count}")

    jobs = system.worker(10)
    until(lambda: len(jobs) >= 100)
    return feed_small_customers(system, jobs, rate=7, seconds=10)


def feed_small_customers(system, jobs, rate, seconds, wait_seconds_max=10):
    """Measures how long jobs wait that are enqueued while a flood is worked off. A job
    that has not started `wait_seconds_max` after the last one counts as starved.
    """
    first = len(jobs)
    subprocess.run(system.command("feed", rate, seconds), check=True)
    starts = sorted(started for started, _ in jobs[first:])

    def lateness():
        # The jobs of a flood were due at the time 0.
        return [late for started, late in jobs[first:] if late < started / 2]

    with suppress(TimeoutError):
        until(lambda: len(lateness()) >= rate * seconds, wait_seconds_max)

    starved = rate * seconds - len(lateness())
    waits = lateness() + [1000 * wait_seconds_max] * starved
    return {
        "p50_ms": quantile(waits, 0.5),
        "p99_ms": quantile(waits, 0.99),
        "starved": starved,
        "jobs_s": 1000 * (len(starts) - 1) / (starts[-1] - starts[0]),
    }


def run_clients(system, verb, count, clients=4):
    """Shares calls among clients, because Celery sends them one by one."""
    command = system.command(verb, count // clients)
    for client in [subprocess.Popen(command) for _ in range(clients)]:
        assert client.wait() == 0


def worker_mib(lab):
    """Returns the memory of the newest worker, without the program that started it."""
    _launcher, worker, *_ = family(lab.others[-1].pid)
    return usage([worker])[1] / 1024


def wait_for(due):
    assert time.time() < due - 0.2, "the set-up took longer than its lead"
    time.sleep(due - 0.1 - time.time())


# ---- for sched ----


def watch(cluster, seconds):
    """Returns the cost of each run that finishes in this time."""
    leader = cluster.leader()
    before = cluster.metrics(leader)
    end = cluster.lab.meter()
    time.sleep(seconds)
    after = cluster.metrics(leader)

    runs = after["runs_finished"] - before["runs_finished"]
    entries = after["proposed_entries"] - before["proposed_entries"]
    row = end(runs)
    if runs:
        row["entries"] = entries / runs
    return row


def midnight(lab, start, count=100_000):
    """Daily tasks with `--missed skip` are due in the same second, and an urgent one
    half a second later.
    """
    cluster = start(lab)
    due = int(time.time()) + 3 + count // 3000
    cluster.submit([task(schedule={"cron": daily(due)}, missed="skip")] * count)
    urgent = cluster.submit(
        [task(schedule={"at": instant(1000 * due + 500)}, priority=100)]
    )[0]["id"]

    term = cluster.status()["term"]
    wait_for(due)
    end = lab.meter()

    def is_over():
        status = cluster.status()
        ended = status["finished"] - systems.HISTORY + status["missed"]
        return ended > count and status

    status = until(is_over, 900)

    # A missed occurrence is cheaper than a run, so only runs count.
    row = end(count - status["missed"])
    run = cluster.client.request("GET", f"/v1/runs/{urgent}:1")
    return {
        **row,
        "missed": status["missed"],
        "urgent_ms": lateness_ms(run),
        "elections": status["term"] - term,
    }


def burst(lab, start, count=30_000):
    """Like `midnight`, but it has no deadline that a slow machine could miss. It trains
    the compiler.
    """
    cluster = start(lab, history=0)
    cluster.submit([task(schedule={"cron": "*/20 * * * * *"})] * count)
    end = lab.meter()
    until(lambda: cluster.finished() >= 2 * count, 900)
    return end(cluster.finished())


def recurring(lab, start, rate=300):
    """Tasks recur every 10 s, with due times that are spread over all milliseconds."""
    cluster = start(lab)
    cluster.submit(
        task(schedule=every_ten_seconds(1000 * n // rate)) for n in range(10 * rate)
    )

    time.sleep(3)
    row = watch(cluster, 10)
    runs = cluster.client.request("GET", "/v1/runs?state=finished&limit=1000")["runs"]
    return {**row, "p99_ms": quantile([lateness_ms(run) for run in runs], 0.99)}


def history(lab, start, count=20_000, keep=3):
    """Tasks recur every 10 s. The meter starts when each run deletes an old one."""
    cluster = start(lab)
    cluster.submit(
        task(
            schedule=every_ten_seconds(n % 10 * 1000),
            keep_finished=keep,
            overlap="queue-all",
        )
        for n in range(count)
    )
    time.sleep(10 * keep + 1.7 - time.time() % 1)
    return watch(cluster, 10)


def unserved(lab, start, queues=1000):
    """Queues without a worker have runs. Three runs go to a worker that is free; each
    is given up after 3 s.
    """
    cluster = start(lab)
    cluster.submit(task(f"q{n}") for n in range(queues))
    jobs = cluster.worker(1, verb="poll")
    waits = []
    until(lambda: cluster.status()["workers"] == 4)

    for _ in range(3):
        begin = time.time()
        known = len(jobs)
        cluster.submit([task("t")])
        until(
            lambda known=known, begin=begin: (
                len(jobs) > known or time.time() > begin + 3
            ),
            step=0.02,
        )
        waits.append(jobs[known][1] if len(jobs) > known else 3000)
    return {"wait_ms": max(waits)}


def expiry(lab, start):
    """Runs with `--keep-for 2s` follow the history. The wait ends after a minute."""
    cluster = start(lab)
    cluster.submit([task(keep_for="2s")] * 100)

    until(lambda: cluster.finished() > 0, step=0.02)
    begin = time.time()
    until(lambda: cluster.finished() == 0 or time.time() > begin + 60)
    return {"deleted_s": time.time() - begin}


def keys(lab, start, count=3_000_000):
    """One namespace enqueues under its own request keys. Then another tries a key."""
    cluster = start(lab)
    accepted = 0
    spec = task(schedule={"at": instant(now_ms() + 86_400_000)})

    for first in range(0, count, 10_000):
        results = cluster.submit(
            {**spec, "request_id": f"order-{n}"}
            for n in range(first, min(first + 10_000, count))
        )
        accepted += sum("id" in result for result in results)

    foreign = {**task(), "namespace": "other", "request_id": "order-0"}
    if "id" in cluster.submit([foreign])[0]:
        accepted += 1
    return {"refused": count + 1 - accepted}


def disk(lab, start, count=50_000, slots=0):
    """Calls wait, or finish if there are slots. They finish in small rounds, so that
    few outdated records reach the files.
    """
    cluster = start(lab, history=0)
    before = cluster.table_bytes()
    if slots:
        cluster.worker(slots)

    for first in range(0, count, 1000):
        cluster.fill(min(1000, count - first))
        total = min(first + 1000, count)
        until(lambda total=total: cluster.finished() >= total or not slots, step=0.05)
    return {"bytes": (cluster.table_bytes() - before) / count}


def gather(lab, start, count=1000, rounds=7):
    """Plain calls take turns with a job that gathers as many subtasks. Each time lasts
    from the enqueue until the last end is stored.
    """
    os.environ["BENCH_JOB"] = "gather"
    cluster = start(lab)
    args = {"due": 0, "pad": systems.PAD}
    request = cluster.client.request
    cluster.worker(16)

    def milliseconds(calls):
        # After this rest, the worker has stopped prefetching, so all turns begin alike.
        time.sleep(1)
        before = cluster.finished()
        begin = time.time()
        last = request("POST", "/v1/calls", calls)["runs"][-1]
        until(
            lambda: request("GET", f"/v1/runs/{last}?wait=5s")["state"] == "FINISHED",
            step=0.002,
        )
        until(lambda: cluster.finished() >= before + len(calls), step=0.002)
        return 1000 * (time.time() - begin)

    turns = (
        [{"job": "t.t", "args": args}] * count,
        [{"job": "t.gather", "args": {"count": count, "args": args}}],
    )
    _warm_up, *times = (
        [milliseconds(calls) for calls in turns] for _ in range(1 + rounds)
    )

    plain_ms, gather_ms = (
        quantile(column, 0.5) for column in zip(*times, strict=False)
    )
    return {
        "plain_ms": plain_ms,
        "gather_ms": gather_ms,
        "gather_to_plain": gather_ms / plain_ms,
    }


def wake(lab, start, count=1000, rounds=9):
    """Runs with one and with many stored steps wait. Each time lasts from the answer
    until the run's end is stored.
    """
    os.environ["BENCH_JOB"] = "wake"
    cluster = start(lab)
    request = cluster.client.request
    cluster.worker(1)

    def milliseconds(steps):
        call = {"job": "t.t", "args": {"count": steps}}
        (run,) = request("POST", "/v1/calls", [call])["runs"]
        until(lambda: request("GET", f"/v1/runs/{run}")["pending"] == "suspended")
        time.sleep(0.5)

        begin = time.time()
        request("POST", f"/v1/runs/{run}/answer", {"name": "go", "value": True})
        assert request("GET", f"/v1/runs/{run}?wait=5s")["state"] == "FINISHED"
        return 1000 * (time.time() - begin)

    times = [(milliseconds(1), milliseconds(count)) for _ in range(rounds)]
    one_ms, many_ms = (quantile(column, 0.5) for column in zip(*times, strict=True))
    return {"one_ms": one_ms, "many_ms": many_ms, "many_to_one": many_ms / one_ms}


def naps(lab, start, seconds=1, count=60_000, slots=10_000):
    """One worker runs a backlog of async jobs that only wait."""
    os.environ.update(BENCH_JOB="nap", BENCH_NAP=str(seconds))
    system = start(lab)
    system.fill(count)
    jobs = system.worker(slots)
    until(lambda: jobs)

    memory_mib = 0
    while len(jobs) < count:
        time.sleep(1)
        memory_mib = max(memory_mib, worker_mib(lab))

    starts = sorted(started for started, _ in jobs)
    at_once = max(
        bisect.bisect_left(starts, started + 1000 * seconds) - index
        for index, started in enumerate(starts)
    )
    jobs_s = 1000 * len(starts) / (starts[-1] - starts[0])
    return {"at_once": at_once, "jobs_s": jobs_s, "worker_mib": memory_mib}


def sleepers(lab, start, count=20_000):
    """A cluster with a history and a worker rests, before and after runs have begun to
    sleep for a month.
    """
    os.environ["BENCH_JOB"] = "sleepers"
    cluster = start(lab)
    cluster.cli("namespace", "set", "default", "--backlog-max", "100GiB")
    jobs = cluster.worker(64)

    def rest():
        time.sleep(15)
        core_percent = watch(cluster, 10)["core_percent"]
        node_mib = max(usage([node.pid])[1] for node in lab.servers) >> 10
        return core_percent, node_mib

    before_percent, before_mib = rest()

    for first in range(0, count, 20_000):
        cluster.fill(min(20_000, count - first))
        total = min(first + 20_000, count)
        until(lambda total=total: len(jobs) >= total, 600)

    core_percent, node_mib = rest()
    job = cluster.client.request("GET", "/v1/tasks/t.t")["job"]
    assert job["failed"] == job["finished"] == 0, f"some runs do not sleep: {job}"
    return {
        "before_percent": before_percent,
        "before_mib": before_mib,
        "core_percent": core_percent,
        "node_mib": node_mib,
        "slots": job["running"],
    }


def small_calls(cluster):
    """Starts another application with 20 small calls a second. Returns a function for
    the lateness of those that were due since now.
    """
    jobs = cluster.worker(16, app="small")
    cluster.lab.other(*cluster.command("feed", 20, 300, app="small"))
    until(lambda: len(jobs) >= 40)
    begin = now_ms()

    def lateness():
        end = now_ms()
        until(lambda: jobs[-1][0] - jobs[-1][1] > end + 1000)
        return [late for started, late in jobs if begin <= started - late <= end + 20]

    return lateness


def deep(lab, start, count=100_000):
    """One job has a deep backlog. A part is drained; then come a pause, a rate, a
    failover, a new node, and a cancel of the rest.
    """
    cluster = start(lab)
    row = {}
    request = cluster.client.request
    job = "/v1/tasks/t.t"

    def enqueue(numbers):
        due = now_ms()
        request(
            "POST",
            "/v1/calls",
            [{"job": "t.t", "args": {"due": due, "order": n}} for n in numbers],
        )

    def enqueue_all():
        for first in range(0, count, 1000):
            enqueue(range(count)[first : first + 1000])

    def seconds(*steps):
        begin = time.time()
        for step in steps:
            step()
        return time.time() - begin

    def holds_after_ms(gap_ms, *change):
        """Changes the job. Returns the time until the last start that follows the one
        before within the gap.
        """
        begin = now_ms()
        request(*change)
        time.sleep(3)

        delays = [
            at - begin
            for (before, _), (at, _) in zip(jobs, jobs[1:], strict=False)
            if at - before < gap_ms
        ]
        return max([0, *delays])

    cluster.cli("namespace", "set", "default", "--backlog-max", "100GiB")
    row["enqueued_s"] = count / seconds(enqueue_all)

    jobs = cluster.worker(16)
    part = min(count // 2, 50_000)
    until(lambda: len(jobs) >= part, step=0.02)
    row["jobs_s"] = 900 * part / (jobs[part - 1][0] - jobs[part // 10][0])

    row["pause_ms"] = holds_after_ms(float("inf"), "POST", f"{job}/pause", {})
    row["node_mib"] = max(usage([node.pid])[1] for node in lab.servers) >> 10

    known = len(jobs)
    request("POST", f"{job}/resume")
    until(lambda: len(jobs) > known + part // 10, step=0.02)
    row["rate_ms"] = holds_after_ms(500, "PATCH", job, {"policy": {"rate": "1/s"}})

    row["failover_s"] = seconds(
        lab.servers[cluster.addresses.index(cluster.leader())].kill,
        lambda: enqueue([count]),
    )
    row["join_s"] = seconds(cluster.add_node)

    lateness = small_calls(cluster)
    begin = time.time()
    sweep = request("POST", f"{job}/calls/cancel")
    while not sweep["done"] and time.time() < begin + 15:
        time.sleep(0.1)
        sweep = request("GET", job)["job"]["sweeps"][-1]
    return {
        **row,
        "cancelled_s": sweep["changed"] / (time.time() - begin),
        "wait_ms": max(lateness()),
    }


def newcomer(lab, start, count=100_000, slots=16):
    """Ten group keys have a deep backlog of calls of 100 ms. Each further call has a
    new key.
    """
    os.environ["BENCH_CUSTOMERS"] = "1000000"
    cluster = start(lab)
    cluster.cli("namespace", "set", "default", "--backlog-max", "100GiB")
    cluster.spread(count, keys=10)

    jobs = cluster.worker(slots)
    until(lambda: len(jobs) >= 200)
    return feed_small_customers(cluster, jobs, rate=13, seconds=15)


def spread(lab, start, keys=100_000, count=200_000, part=120_000):
    """A part of a backlog is drained, whose calls have so many group keys, or none. The
    cost of a call includes that of its enqueue.
    """
    cluster = start(lab)
    cluster.cli("namespace", "set", "default", "--backlog-max", "100GiB")
    end = lab.meter()
    cluster.spread(count, keys)
    enqueue_us = end(count)["us"]

    jobs = cluster.worker(16)
    end = lab.meter()
    until(lambda: len(jobs) >= part, step=0.02)
    row = end(len(jobs))

    return {
        "jobs_s": row["jobs_s"],
        "us": enqueue_us + row["us"],
        "enqueue_us": enqueue_us,
        "node_mib": max(usage([node.pid])[1] for node in lab.servers) >> 10,
    }


def throttled(lab, start, keys=100_000):
    """Each group key has used up its rate, and has another call that waits. The cluster
    rests, and then gets calls with new keys.
    """
    cluster = start(lab)
    cluster.cli("namespace", "set", "default", "--backlog-max", "100GiB")
    jobs = cluster.worker(16)

    def rest_and_feed():
        time.sleep(10)
        core_percent = watch(cluster, 5)["core_percent"]

        first = len(jobs)
        for _ in range(100):
            args = {"due": 1000 * time.time()}
            call = {"job": "t.t", "args": args, "group_key": secrets.token_hex(8)}
            cluster.client.request("POST", "/v1/calls", [call])
            time.sleep(0.03)
        until(lambda: len(jobs) == first + 100)
        return core_percent, quantile([late for _, late in jobs[first:]], 0.5)

    until(lambda: cluster.client.request("GET", "/v1/tasks/t.t"))
    cluster.cli("update", "t.t", "--group-key-rate", "1/1d")
    before_percent, before_ms = rest_and_feed()

    known = len(jobs)
    cluster.spread(2 * keys, keys)
    until(lambda: len(jobs) == known + keys, 600)

    core_percent, p50_ms = rest_and_feed()
    return {
        "before_percent": before_percent,
        "core_percent": core_percent,
        "before_ms": before_ms,
        "p50_ms": p50_ms,
    }


def large(lab, start, rate=20, seconds=30):
    """Calls with almost 1 MiB of random text each arrive and run, beside small calls.
    If `jobs_s` is below the rate, it was too much.
    """
    system = start(lab)

    def term():
        return system.status()["term"] if start is systems.Sched else 0

    before = term()
    jobs = system.worker(16)
    lateness = small_calls(system)
    end = lab.meter()
    feeder = lab.other(*system.command("feed", rate, seconds, 2**20 - 64))
    assert feeder.wait(seconds + 120) == 0

    row = end(len(jobs))
    late = lateness()
    return {
        **row,
        "p50_ms": quantile(late, 0.5),
        "p99_ms": quantile(late, 0.99),
        "elections": term() - before,
    }


def outbox(lab, start, count=20_000):
    """Calls pass through an outbox in PostgreSQL: first a backlog, and then one in each
    transaction.
    """
    os.environ["BENCH_DATABASE"] = (
        f"postgresql://postgres@127.0.0.1:{systems.Graphile(lab, standbys=0).ports[0]}"
    )
    cluster = start(lab)
    direct, relayed = map(
        float, subprocess.check_output(cluster.command("race", count)).split()
    )

    cluster.cli("cancel", "t.t", "--all", "--yes")
    return {
        **steady(lab, lambda _: cluster, 17, 10, 4),
        "enqueued_s": count / direct,
        "relayed_s": count / relayed,
    }


def small_disks(lab, start, rounds=8):
    """On disks of 700 MiB, calls with 30 KiB of random text fill the quota and are
    worked off, again and again. Needs root.
    """
    for n in range(3):
        lab.mount_disk(f"n{n}", "700m")

    cluster = start(lab, history=0)
    row = {"refused": 0, "free_mib": 700}
    caller = Client(deadline=2)
    jobs = cluster.worker(16)
    accepted = 0

    def is_accepted(namespace, count, size):
        calls = [
            {
                "job": "t.t",
                "args": {"due": 0, "pad": secrets.token_urlsafe(3 * size // 4)},
            }
            for _ in range(count)
        ]
        row["free_mib"] = min(
            row["free_mib"], *(shutil.disk_usage(disk).free >> 20 for disk in lab.disks)
        )
        with suppress(SchedError):
            return caller.request("POST", f"/v1/calls?namespace={namespace}", calls)

    for _ in range(rounds):
        until(lambda: caller.request("POST", "/v1/tasks/t.t/pause", {}))
        while is_accepted("default", 20, 30 << 10):
            accepted += 20
        if not is_accepted("other", 1, 0):
            row["refused"] += 1

        cluster.client.request("POST", "/v1/tasks/t.t/resume")
        until(lambda accepted=accepted: len(jobs) >= accepted)
    return {**row, "accepted": accepted / rounds}


def distant(lab, start, seconds=600, count=30_000):
    """The nodes are 30 ms apart. They get 20 jobs a second, and then calls in batches
    of ten from 32 callers.
    """
    cluster = start(lab, history=0, round_trip_ms=30)
    term = cluster.status()["term"]
    row = feed(cluster, cluster.worker(16), 20, seconds)

    calls = [{"job": "other.t", "args": {"pad": systems.PAD}}] * 10
    end = lab.meter()
    with ThreadPoolExecutor(32) as callers:
        list(
            callers.map(
                lambda _: cluster.client.request("POST", "/v1/calls", calls),
                range(count // len(calls)),
            )
        )

    return {
        **row,
        "enqueued_s": end(count)["jobs_s"],
        "elections": cluster.status()["term"] - term,
    }


def failover(lab, start):
    """The leader is killed during 100 jobs a second. The figure is the longest time
    without a start.
    """
    cluster = start(lab, history=0)
    jobs = cluster.worker(16)
    leader = lab.servers[cluster.addresses.index(cluster.leader())]
    lab.other(*cluster.command("feed", 100, 60))
    until(lambda: len(jobs) >= 400, step=0.02)

    leader.kill()
    until(lambda: len(jobs) >= 500, step=0.02)

    pairs = zip(jobs[300:], jobs[301:], strict=False)
    return {"gap_ms": max(at - before for (before, _), (at, _) in pairs)}


def idle(lab, start, count=200):
    """A cluster has nothing to do; then it gets library workers that have nothing to
    do. Traffic is that of the whole loopback device.
    """
    cluster = start(lab, history=0)
    counter = Path("/sys/class/net/lo/statistics/tx_bytes")

    time.sleep(5)
    before = int(counter.read_text())
    end = lab.meter()
    time.sleep(10)
    row = end(0)
    sent = int(counter.read_text()) - before

    cluster.worker(count, verb="idle")
    until(lambda: cluster.status()["workers"] == 3 + count, 600, 1)
    time.sleep(3)
    with_workers = watch(cluster, 10)["core_percent"]
    return {
        **row,
        "mb_day": sent / row["seconds"] * 0.0864,
        "workers_percent": with_workers - row["core_percent"],
    }


def idle_workers(lab, start, count=500):
    """Workers of a queue without runs poll, each on a connection of its own."""
    cluster = start(lab)
    answered = set()
    address = cluster.leader()
    token = cluster.client.request(
        "POST", "/v1/tokens", {"name": "idle", "role": "worker"}
    )["token"]

    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    trusted = opener.open(f"http://{address}/trust").read()
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.load_verify_locations(cadata=trusted.decode())
    head = (
        "POST /v1/poll HTTP/1.1\r\n"
        "Host: sched.internal\r\n"
        f"Authorization: Bearer {token}\r\n"
    )

    async def worker(n):
        await asyncio.sleep(n / 250)
        reader, writer = await asyncio.open_connection(
            *address.split(":"), ssl=tls, server_hostname="sched.internal"
        )

        poll = {
            "worker": f"w{n}",
            "instance": secrets.token_hex(16),
            "queues": ["none"],
            "slots": 4,
        }

        for seq in range(60):
            body = json.dumps({**poll, "seq": seq})
            writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())
            answer = await reader.readuntil(b"\r\n\r\n")
            await reader.readexactly(
                int(re.search(rb"content-length: (\d+)", answer)[1])
            )
            if answer.startswith(b"HTTP/1.1 200"):
                answered.add(n)

    async def all_workers():
        await asyncio.gather(*map(worker, range(count)), return_exceptions=True)

    threading.Thread(target=asyncio.run, args=[all_workers()], daemon=True).start()
    until(lambda: len(answered) == count)
    time.sleep(2)
    return watch(cluster, 8)


if __name__ == "__main__":
    name, *numbers = sys.argv[2].split(":")
    with Lab() as lab:
        load = globals()[name]
        start = getattr(systems, sys.argv[1].capitalize())
        print(json.dumps(load(lab, start, *map(int, numbers))), flush=True)
