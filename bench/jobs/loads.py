"""Measures one load on one system, and prints the figures as JSON: loads.py SYSTEM LOAD[:NUMBER…]. run.py calls it."""

import asyncio
import json
import secrets
import sys
import threading
import time
import urllib.request

import grpc
import systems
from lab import Lab, quantile, until
from sched_client import connection
from sched_client._proto import scheduler_pb2 as pb
from sched_client._proto import worker_pb2
from sched_client.engine import PROTOCOL_VERSION
from systems import daily, now_ms, task

# ---- for all systems ----


def steady(lab, start, rate=100, seconds=10):
    """A client enqueues jobs at a fixed rate, with one call each, and a worker runs them."""
    system = start(lab)
    jobs = system.worker(16)
    lab.other(*system.command("feed", rate, seconds + 4))
    until(lambda: len(jobs) >= 3 * rate, step=0.02)
    first, end = len(jobs), lab.meter()
    until(lambda: len(jobs) >= first + rate * seconds, step=0.02)
    return {**end(len(jobs) - first), "p99_ms": quantile([late for _, late in jobs[first:]], 0.99)}


def backlog(lab, start, count=10_000, slots=16, prefetch=0, seconds=120):
    """A worker runs jobs that wait already. The meter starts when it is warm."""
    system = start(lab)
    system.fill(count)
    jobs = system.worker(slots, prefetch)
    until(lambda: len(jobs) >= 200, step=0.02)
    first, end, latest = len(jobs), lab.meter(), time.time() + seconds
    until(lambda: len(jobs) >= count or time.time() > latest, 2 * seconds, 0.02)
    row, starts = end(len(jobs) - first), sorted(started for started, _ in jobs)
    tenth = len(starts) // 10
    first_ms, last_ms = starts[tenth] - starts[0], starts[-1] - starts[-1 - tenth]
    return {**row, "last_to_first": first_ms / max(last_ms, 1), "curve": [at - starts[0] for at in starts[:: max(1, len(starts) // 100)]]}


def prefetch(lab, start):
    """The same with one slot, and syncs that take 2 ms longer, as on a disk over the network."""
    lab.sync_delay_us = 2000
    return backlog(lab, start, count=20_000, slots=1, prefetch=100, seconds=8)


def cron(lab, start, count=20_000, lead=25):
    """Daily schedules are due in the same second, for one worker."""
    system = start(lab)
    jobs, due = system.worker(64), int(time.time()) + (lead // 3 if start is systems.Sched else lead)
    system.schedule(count, daily(due))
    wait_for(due)
    end = lab.meter()
    until(lambda: len(jobs) >= count, 300, 0.02)
    return {**end(count), "last_start_s": max(late for _, late in jobs) / 1000}


def wait_for(due):
    assert time.time() < due - 0.2, "the set-up took longer than its lead"
    time.sleep(due - 0.1 - time.time())


# ---- for sched ----


def watch(cluster, seconds):
    """Returns the cost of each run that finishes in this time."""
    leader = cluster.leader()
    before, end = cluster.metrics(leader), cluster.lab.meter()
    time.sleep(seconds)
    after = cluster.metrics(leader)
    runs, entries = (after[name] - before[name] for name in ("runs_finished", "proposed_entries"))
    return {**end(runs), **({"entries": entries / runs} if runs else {})}


def midnight(lab, start, count=100_000):
    """Daily tasks with `--missed skip` are due in the same second, and an urgent one half a second later."""
    cluster = start(lab)
    due = int(time.time()) + 3 + count // 7000
    cluster.submit([task(cron=daily(due), missed="skip")] * count)
    urgent = cluster.submit([task(at=1000 * due + 500, priority=100)])[0].accepted.id
    term = cluster.status().term
    wait_for(due)
    end = lab.meter()

    def is_over():
        status = cluster.status()
        return status.finished - systems.HISTORY + status.missed > count and status

    status = until(is_over, 900)
    # A missed occurrence is cheaper than a run, so only runs count.
    row, run = end(count - status.missed), cluster.client.get_run(f"{urgent}:1")
    late = 1000 * (run.started_at - run.scheduled_at).total_seconds()
    return {**row, "missed": status.missed, "urgent_ms": late, "elections": status.term - term}


def recurring(lab, start, rate=300):
    """Tasks recur every 10 s, with due times that are spread over all milliseconds."""
    cluster = start(lab)
    cluster.submit(task(every=(10_000, 1000 * n // rate)) for n in range(10 * rate))
    time.sleep(3)
    row = watch(cluster, 10)
    runs = cluster.call("ListRuns", pb.ListRunsRequest(states=[pb.RUN_STATE_FINISHED], limit=1000)).runs
    return {**row, "p99_ms": quantile([run.started_at_unix_ms - run.scheduled_at_unix_ms for run in runs], 0.99)}


def history(lab, start, count=20_000, keep=3):
    """Tasks recur every 10 s. The measurement begins when each run deletes an old one."""
    cluster = start(lab)
    cluster.submit(task(every=(10_000, n % 10 * 1000), keep_finished=keep, overlap="queue-all") for n in range(count))
    time.sleep(10 * keep + 1.7 - time.time() % 1)
    return watch(cluster, 10)


def unserved(lab, start, queues=1000):
    """Queues without a worker have runs. Three runs go to a worker that is free; each is given up after 3 s."""
    cluster = start(lab)
    cluster.submit(task(f"q{n}") for n in range(queues))
    jobs, waits = cluster.worker(1), []
    until(lambda: cluster.status().workers == 4)
    for _ in range(3):
        begin, known = time.time(), len(jobs)
        cluster.fill(1)
        until(lambda: len(jobs) > known or time.time() > begin + 3, step=0.02)
        waits.append(jobs[known][1] if len(jobs) > known else 3000)
    return {"wait_ms": max(waits)}


def expiry(lab, start):
    """Runs with `--keep-for 2s` follow the history. They are given up after a minute."""
    cluster = start(lab)
    cluster.submit([task(keep_for="2s")] * 100)
    until(lambda: cluster.finished() > 0, step=0.02)
    begin = time.time()
    until(lambda: cluster.finished() == 0 or time.time() > begin + 60)
    return {"deleted_s": time.time() - begin}


def keys(lab, start, count=3_000_000):
    """One namespace enqueues under its own request keys. Then another one tries a key."""
    cluster, accepted = start(lab), 0
    spec = task(at=now_ms() + 86_400_000)
    for first in range(0, count, 10_000):
        results = cluster.submit([spec] * min(10_000, count - first), key=lambda n: f"order-{first + n}")
        accepted += sum(result.HasField("accepted") for result in results)
    other = cluster.submit([task(namespace="other")], key=str)[0]
    return {"refused": count + 1 - accepted - other.HasField("accepted")}


def idle_workers(lab, start, count=2000):
    """Workers of a queue without runs send heartbeats. Fifty share a connection."""
    cluster, welcomed = start(lab), []
    address = cluster.leader()
    trusted = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{address}/trust").read()

    async def worker(channel, n):
        await asyncio.sleep(n / 250)
        connect = channel.stream_stream("/sched.worker.v1.WorkerGateway/Connect", worker_pb2.FromWorker.SerializeToString)
        call = connect(metadata=[("authorization", f"Bearer {cluster.token}")])
        hello = worker_pb2.Hello(protocol_version=PROTOCOL_VERSION, worker=f"w{n}", journal_low=secrets.randbits(64), slots=4, queues=["none"])
        await call.write(worker_pb2.FromWorker(hello=hello))
        welcomed.append(worker_pb2.ToWorker.FromString(await call.read()).HasField("welcome"))
        # At a fixed rate, as workers do, whenever the answers come.
        begin = time.time()
        for seq in range(1, 60):
            await asyncio.sleep(begin + 2 * seq - time.time())
            await call.write(worker_pb2.FromWorker(heartbeat=worker_pb2.Heartbeat(seq=seq)))
            await call.read()

    async def all_workers():
        options = [("grpc.default_authority", connection.CLUSTER_NAME), ("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
        channels = [grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(trusted), options) for _ in range(count // 50 + 1)]
        await asyncio.gather(*(worker(channels[n // 50], n) for n in range(count)), return_exceptions=True)

    threading.Thread(target=asyncio.run, args=[all_workers()], daemon=True).start()
    until(lambda: sum(welcomed) == count)
    time.sleep(2)
    return watch(cluster, 8)


if __name__ == "__main__":
    name, *numbers = sys.argv[2].split(":")
    with Lab() as lab:
        print(json.dumps(globals()[name](lab, getattr(systems, sys.argv[1].capitalize()), *map(int, numbers))), flush=True)
