"""The systems that are measured, each on three servers. As a program, it is the worker or the client of `sched`, like peers.js."""

import inspect
import os
import secrets
import ssl
import subprocess
import sys
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

from lab import HERE, free_ports, until
from sched_client import Client, Worker
from sched_client._proto import scheduler_pb2 as pb

PAD = "x" * 256
#: Runs that a cluster of `sched` has finished before a load begins.
HISTORY = 20_000


def now_ms():
    return int(time.time() * 1000)


def task(queue=None, namespace="default", at=None, every=None, cron=None, **policy):
    """Returns a task for a queue, or a `sample`. `every` is an interval and an anchor. Without a schedule, it is for now."""
    spec = pb.TaskSpec(namespace=namespace)
    if queue:
        spec.action.worker.queue, spec.action.worker.payload = queue, b'{"pad":"%b"}' % PAD.encode()
    else:
        spec.action.sample.succeed = True
    if at:
        spec.schedule.at.at_unix_ms = at
    elif every:
        spec.schedule.every.every_ms, spec.schedule.every.anchor_unix_ms = every
    elif cron:
        spec.schedule.cron.expr, spec.schedule.cron.zone = cron, "UTC"
    else:
        spec.schedule.now.SetInParent()
    for key, value in policy.items():
        spec.policy.add(key=key, value=str(value))
    return spec


def daily(due):
    """Returns the cron expression, with seconds, that is due at this time every day."""
    return "{0.tm_sec} {0.tm_min} {0.tm_hour} * * *".format(time.gmtime(due))


class System:
    """Servers, and a worker that notes how late each job starts."""

    def command(self, *arguments):
        return ["node", HERE / "peers.js", type(self).__name__.lower(), *map(str, (self.ports[0], *arguments))]

    def fill(self, count):
        subprocess.run(self.command("fill", count), check=True, timeout=600)

    def schedule(self, count, expression):
        subprocess.run(self.command("cron", count, expression), check=True, timeout=600)

    def worker(self, slots, prefetch=0):
        """Starts a worker. Returns the list to which it adds the start of each job and its lateness, in milliseconds."""
        process, jobs = self.lab.other(*self.command("work", slots, prefetch), stdout=subprocess.PIPE, text=True), []

        def read():
            for line in process.stdout:
                numbers = [int(word) for word in line.split()]
                jobs.extend(zip(numbers[::2], numbers[1::2]))

        threading.Thread(target=read, daemon=True).start()
        return jobs


class Sched(System):
    """Three nodes with default settings, and a history. Replies expire all the time."""

    def __init__(self, lab):
        self.lab, self.ports = lab, free_ports(6)
        addresses = [f"127.0.0.1:{port}" for port in self.ports]
        self.addresses, peers = addresses[:3], addresses[3:]
        for name in ("HOME", "XDG_STATE_HOME", "XDG_CONFIG_HOME"):
            os.environ[name] = str(lab.dir)
        os.environ["SCHED_ENDPOINT"] = ",".join(self.addresses)
        for n in range(3):
            places = ["--data-dir", lab.dir / f"n{n}", "--listen", self.addresses[n], "--peer-listen", peers[n]]
            lab.server(os.environ["BENCH_NODE"], "run", *places, "--initial-cluster", ",".join(peers))
        self.client = Client(deadline=120)
        until(lambda: self.status().workers == 3)
        self.token = self.client._transport.credentials.token().text
        self.submit([task()] * HISTORY, reply_ms=lambda n: 10_000 + 29 * n)
        until(lambda: self.finished() == 0)

    def command(self, *arguments):
        return [sys.executable, __file__, *map(str, arguments)]

    def fill(self, count):
        self.submit([task("t")] * count)

    def schedule(self, count, expression):
        self.submit([task("t", cron=expression)] * count)

    def call(self, method, request):
        return self.client._transport.call(method, request, changes=False, poll=30)

    def status(self):
        return self.call("Status", pb.StatusRequest())

    def finished(self):
        return self.status().finished - HISTORY

    def leader(self):
        status = self.status()
        return next(node.client_address for node in status.nodes if node.id == status.leader)

    def submit(self, tasks, reply_ms=lambda _: 600_000, key=None):
        """Submits tasks, 500 in a call. Returns the results."""
        results, request = [], pb.SubmitManyRequest()
        for n, spec in enumerate(tasks):
            item = request.items.add(task=spec)
            if key:
                item.request.caller.namespace, item.request.caller.key = spec.namespace, key(n)
            else:
                item.request.client.expires_at_unix_ms, item.request.client.nonce_low = now_ms() + reply_ms(n), secrets.randbits(64)
            if len(request.items) == 500:
                results += self.call("SubmitMany", request).results
                request = pb.SubmitManyRequest()
        return results + (list(self.call("SubmitMany", request).results) if request.items else [])

    def metrics(self, address):
        request = urllib.request.Request(f"https://{address}/metrics", headers={"Authorization": f"Bearer {self.token}"})
        handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=ssl._create_unverified_context())
        page = urllib.request.build_opener(*handlers).open(request, timeout=30).read().decode()
        lines = (line.rsplit(" ", 1) for line in page.splitlines() if line[:1] not in ("", "#"))
        return {name.removeprefix("sched_").removesuffix("_total"): float(value) for name, value in lines}


class Bullmq(System):
    """Valkey with two replicas, each of which syncs every write. The primary does not wait for them."""

    def __init__(self, lab):
        self.lab, self.ports = lab, free_ports(3)
        for n, port in enumerate(self.ports):
            (lab.dir / str(n)).mkdir()
            durable = ["--dir", lab.dir / str(n), "--appendonly", "yes", "--appendfsync", "always", "--save", ""]
            follow = ["--replicaof", "127.0.0.1", self.ports[0]] if n else ["--repl-diskless-sync-delay", "0"]
            lab.server("valkey-server", "--bind", "127.0.0.1", "--port", port, *durable, *follow)
        info = ["valkey-cli", "-p", str(self.ports[0]), "info", "replication"]
        until(lambda: subprocess.check_output(info, stderr=subprocess.DEVNULL).count(b"state=online") == 2)


class Graphile(System):
    """PostgreSQL with two standbys. A commit waits for one of them."""

    def __init__(self, lab):
        self.lab, self.ports = lab, free_ports(3)
        folder, user = lab.dir / "pg", {"user": "nobody"} if os.geteuid() == 0 else {}
        folder.mkdir()
        if user:
            subprocess.run(["chown", "nobody", folder], check=True)

        def run(*command):
            return subprocess.run(list(map(str, command)), check=True, capture_output=True, text=True, cwd=folder, **user).stdout

        def serve(n, *flags):
            lab.server("postgres", "-D", folder / str(n), "-p", self.ports[n], "-k", "", "-h", "127.0.0.1", *flags, **user)

        reach = ["-h", "127.0.0.1", "-p", self.ports[0], "-U", "postgres"]
        run("initdb", "-U", "postgres", "--no-sync", folder / "0")
        serve(0, "-c", "synchronous_standby_names=ANY 1 (*)")
        until(lambda: run("pg_isready", *reach))
        for n in (1, 2):
            run("pg_basebackup", *reach, "-D", folder / str(n), "-R", "-c", "fast", "--no-sync")
            serve(n)
        until(lambda: run("psql", *reach, "-Atc", "select count(*) from pg_stat_replication where sync_state = 'quorum'").strip() == "2")


def work(slots, prefetch):
    # An earlier build is measured without what it lacks.
    worker = Worker(slots=slots, **({"prefetch": prefetch} if "prefetch" in inspect.signature(Worker).parameters else {}))
    jobs = []
    worker.task("t")(lambda job: jobs.append((now_ms(), job.data.get("due") or int(job.scheduled_at.timestamp() * 1000))))
    worker.start()
    while True:
        time.sleep(0.1)
        count = len(jobs)
        print(*(f"{started} {started - due}" for started, due in jobs[:count]), flush=True)
        del jobs[:count]


def feed(rate, seconds):
    client, begin = Client(deadline=60), time.time()
    with ThreadPoolExecutor(32) as pool:
        for n in range(rate * seconds):
            time.sleep(max(0, begin + n / rate - time.time()))
            pool.submit(client.enqueue, {"action": {"queue": "t", "payload": {"due": now_ms(), "pad": PAD}}})


if __name__ == "__main__":
    {"work": work, "feed": feed}[sys.argv[1]](*map(int, sys.argv[2:]))
