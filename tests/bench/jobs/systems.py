"""The systems that are measured, each on three servers. Their clients and workers are
programs.py and programs.js.
"""

import os
import subprocess
import sys
import threading
import time
from datetime import UTC, datetime
from pathlib import Path
from urllib.request import Request, urlopen

from lab import HERE, free_ports, until

from sched_client import Client

PAD = "x" * 256
#: Runs that a cluster of `sched` has finished before a load begins.
HISTORY = 20_000
BATCH = 500


def now_ms():
    return int(time.time() * 1000)


def instant(ms):
    return datetime.fromtimestamp(ms / 1000, UTC)


def lateness_ms(run):
    started = datetime.fromisoformat(run["started_at"])
    scheduled = datetime.fromisoformat(run["scheduled_at"])
    return 1000 * (started - scheduled).total_seconds()


def task(queue=None, schedule=None, **policy):
    """Returns a task for a queue, or a `sample`. Without a schedule, it is for now."""
    action = {"queue": queue, "payload": {"pad": PAD}} if queue else {"sample": "ok"}
    return {
        "action": action,
        "policy": policy,
        **({"schedule": schedule} if schedule else {}),
    }


def every_ten_seconds(anchor_ms):
    return {"every": "10s", "anchor": instant(anchor_ms)}


def daily(due):
    """Returns the cron expression, with seconds, that is due at this time every day."""
    return "{0.tm_sec} {0.tm_min} {0.tm_hour} * * *".format(time.gmtime(due))


class System:
    """Servers, and a worker that notes how late each job starts."""

    program = ["node", HERE / "programs.js"]

    def command(self, *arguments, app="t"):
        os.environ.update(
            BENCH_SYSTEM=type(self).__name__.lower(), BENCH_PORT=str(self.ports[0])
        )
        os.environ.update(
            BENCH_APP=app, BENCH_STARTS=str(self.lab.dir / f"starts-{app}")
        )
        return [*self.program, *map(str, arguments)]

    def fill(self, count):
        subprocess.run(self.command("fill", count), check=True, timeout=600)

    def flood(self, count, customer):
        """Enqueues jobs of one customer. Their due time is 0."""
        subprocess.run(self.command("flood", count, customer), check=True, timeout=600)

    def schedule(self, count, expression):
        subprocess.run(self.command("cron", count, expression), check=True, timeout=600)

    def worker(self, slots, prefetch=0, verb="work", app="t"):
        """Starts a worker. Returns the list to which it adds the start of each job and
        its lateness, in milliseconds.
        """
        starts = (self.lab.dir / f"starts-{app}").open("a+")
        jobs = []
        self.lab.other(
            *self.command(verb, slots, prefetch, app=app),
            stdout=subprocess.DEVNULL,
            cwd=HERE,
        )

        def read():
            rest = ""
            while True:
                time.sleep(0.05)
                lines, _, rest = (rest + starts.read()).rpartition("\n")
                numbers = [float(word) for word in lines.split()]
                jobs.extend(zip(numbers[::2], numbers[1::2], strict=False))

        threading.Thread(target=read, daemon=True).start()
        return jobs


class Sched(System):
    """Three nodes with default settings, and a history. Client and worker are in
    TypeScript.
    """

    def __init__(self, lab, history=HISTORY, round_trip_ms=0):
        self.lab = lab
        self.ports = free_ports(9)
        self.history = history
        addresses = [f"127.0.0.1:{port}" for port in self.ports]
        self.addresses = addresses[:3]
        peers = addresses[6:] if round_trip_ms else addresses[3:6]

        for name in ("HOME", "XDG_STATE_HOME", "XDG_CONFIG_HOME"):
            os.environ[name] = str(lab.dir)
        os.environ["SCHED_ENDPOINT"] = ",".join(self.addresses)

        for n in range(3):
            places = [
                "--data-dir",
                lab.dir / f"n{n}",
                "--listen",
                self.addresses[n],
                "--peer-listen",
                addresses[3 + n],
            ]
            if round_trip_ms:
                lab.other(
                    "node",
                    HERE / "delay.js",
                    self.ports[6 + n],
                    self.ports[3 + n],
                    round_trip_ms / 2,
                )
                places += ["--peer-advertise", peers[n]]
            lab.server(
                os.environ["BENCH_NODE"],
                "run",
                *places,
                "--initial-cluster",
                ",".join(peers),
            )

        self.client = Client(deadline=120)
        until(lambda: self.status()["workers"] == 3)
        self.submit([task()] * history)
        until(lambda: self.finished() == 0)

    def schedule(self, count, expression):
        self.submit([task("t", {"cron": expression})] * count)

    def spread(self, count, keys):
        """Enqueues calls that go round so many group keys. Their due time is 0."""
        for first in range(0, count, 1000):
            numbers = range(first, min(first + 1000, count))
            calls = [{"job": "t.t", "args": {"due": 0, "pad": PAD}} for _ in numbers]
            for n, call in zip(numbers, calls if keys else [], strict=False):
                call["group_key"] = f"customer-{n % keys}"
            self.client.request("POST", "/v1/calls", calls)

    def status(self):
        return self.client.request("GET", "/v1/status")

    def finished(self):
        return self.status()["finished"] - self.history

    def cli(self, *arguments):
        subprocess.run(
            [Path(os.environ["BENCH_NODE"]).with_name("schedcli"), *arguments],
            check=True,
            stdout=subprocess.DEVNULL,
        )

    def table_bytes(self):
        """Returns the size of one node's tables. A backup has just their files, after a
        flush, and nothing of the log.
        """
        file = self.lab.dir / f"{now_ms()}.backup"
        self.cli("cluster", "backup", file)
        return file.stat().st_size

    def add_node(self):
        """Starts another node, and waits until it has nearly all entries of the log."""
        address, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
        places = [
            "--data-dir",
            self.lab.dir / "added",
            "--listen",
            address,
            "--peer-listen",
            peer,
        ]
        self.lab.server(
            os.environ["BENCH_NODE"],
            "run",
            *places,
            "--join",
            ",".join(node["peer_address"] for node in self.nodes()),
        )

        def has_caught_up(node):
            return (
                node["peer_address"] == peer
                and node["reachable"]
                and not node.get("needs_snapshot")
                and node["lag_entries"] < 5
            )

        until(lambda: any(map(has_caught_up, self.nodes())), 1800)

    def nodes(self):
        return self.client.request("GET", "/v1/nodes")["nodes"]

    def leader(self):
        return next(
            node["client_address"]
            for node in self.nodes()
            if node["role"].lower() == "leader"
        )

    def submit(self, tasks):
        """Submits tasks in batches. Returns the results, also the refusals."""
        tasks = list(tasks)
        answers = (
            self.client.request("POST", "/v1/batch", tasks[first : first + BATCH])
            for first in range(0, len(tasks), BATCH)
        )
        return [result for answer in answers for result in answer["results"]]

    def metrics(self, address):
        with Client(address) as client:
            page = client.request("GET", "/metrics")
        lines = (
            line.rsplit(" ", 1)
            for line in page.splitlines()
            if line[:1] not in ("", "#")
        )
        return {
            name.removeprefix("sched_").removesuffix("_total"): float(value)
            for name, value in lines
        }


class Floor(System):
    """A bare program that syncs each job in two processes. It serves one client and one
    worker.
    """

    def __init__(self, lab):
        self.lab = lab
        self.ports = free_ports(2)
        os.environ["BENCH_WORKER_PORT"] = str(self.ports[1])
        subprocess.run(
            ["cc", "-O2", "-o", lab.dir / "floor", HERE / "floor.c"], check=True
        )
        lab.server(lab.dir / "floor", *self.ports)
        until((lab.dir / "leader.log").exists)


class Bullmq(System):
    """Valkey with two replicas, each of which syncs every write. The primary does not
    wait for them.
    """

    def __init__(self, lab):
        self.lab = lab
        self.ports = free_ports(3)
        for n, port in enumerate(self.ports):
            (lab.dir / str(n)).mkdir()
            durable = [
                "--dir",
                lab.dir / str(n),
                "--appendonly",
                "yes",
                "--appendfsync",
                "always",
                "--save",
                "",
            ]
            follow = (
                ["--replicaof", "127.0.0.1", self.ports[0]]
                if n
                else ["--repl-diskless-sync-delay", "0"]
            )
            lab.server(
                "valkey-server",
                "--bind",
                "127.0.0.1",
                "--port",
                port,
                *durable,
                *follow,
            )

        info = ["valkey-cli", "-p", str(self.ports[0]), "info", "replication"]

        def count_replicas():
            output = subprocess.check_output(info, stderr=subprocess.DEVNULL)
            return output.count(b"state=online")

        until(lambda: count_replicas() == 2)


class Graphile(System):
    """PostgreSQL with two standbys. A commit waits for one of them."""

    def __init__(self, lab, standbys=2):
        self.lab = lab
        self.ports = free_ports(3)
        folder = lab.dir / "pg"
        user = {"user": "nobody"} if os.geteuid() == 0 else {}
        folder.mkdir()
        if user:
            subprocess.run(["chown", "nobody", folder], check=True)

        def run(*command):
            return subprocess.run(
                list(map(str, command)),
                check=True,
                capture_output=True,
                text=True,
                cwd=folder,
                **user,
            ).stdout

        def serve(n, *flags):
            lab.server(
                "postgres",
                "-D",
                folder / str(n),
                "-p",
                self.ports[n],
                "-k",
                "",
                "-h",
                "127.0.0.1",
                *flags,
                **user,
            )

        reach = ["-h", "127.0.0.1", "-p", self.ports[0], "-U", "postgres"]
        run("initdb", "-U", "postgres", "--no-sync", folder / "0")
        serve(0, "-c", f"synchronous_standby_names={'ANY 1 (*)' if standbys else ''}")
        until(lambda: run("pg_isready", *reach))

        for n in range(1, standbys + 1):
            run(
                "pg_basebackup",
                *reach,
                "-D",
                folder / str(n),
                "-R",
                "-c",
                "fast",
                "--no-sync",
            )
            serve(n)

        query = "select count(*) from pg_stat_replication where sync_state = 'quorum'"
        until(lambda: run("psql", *reach, "-Atc", query).strip() == str(standbys))


class Dbos(Graphile):
    """DBOS on the same servers."""

    def fill(self, count):
        super().fill(count)
        self.analyze()

    def flood(self, count, customer):
        super().flood(count, customer)
        self.analyze()

    def analyze(self):
        """Gives the query planner the statistics that a database in use would have."""
        subprocess.run(["psql", "-qc", "analyze", self.url()], check=True)

    def url(self):
        return f"postgresql://postgres@127.0.0.1:{self.ports[0]}/postgres"


class Pgboss(Dbos):
    """pg-boss on the same servers."""


class Temporal(System):
    """Temporal's development server: one process that keeps everything in memory. Its
    queue has one partition, because fairness holds only within a partition.
    """

    program = [sys.executable, HERE / "fairness.py"]

    def __init__(self, lab):
        self.lab = lab
        self.ports = free_ports(1)
        settings = [
            "activity.enableStandalone=true",
            "matching.useNewMatcher=true",
            "matching.enableFairness=true",
            "matching.numTaskqueueReadPartitions=1",
            "matching.numTaskqueueWritePartitions=1",
        ]
        flags = [f"--dynamic-config-value={setting}" for setting in settings]
        port = f"--port={self.ports[0]}"
        lab.server("temporal", "server", "start-dev", "--headless", port, *flags)

        address = f"--address=127.0.0.1:{self.ports[0]}"
        describe = ["temporal", "operator", "namespace", "describe", address]
        until(lambda: subprocess.check_output(describe, stderr=subprocess.DEVNULL))


class Absurd(Dbos):
    def __init__(self, lab):
        super().__init__(lab)
        command = [
            sys.executable,
            "-c",
            "import absurdctl; absurdctl.main()",
            "init",
            "-d",
            self.url(),
        ]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


class Restate(System):
    """Three nodes. A record is committed when two of them have synced it."""

    def __init__(self, lab):
        self.lab = lab
        self.ports = free_ports(10)
        ingress, admin, peers = (
            [f"127.0.0.1:{port}" for port in self.ports[n : n + 3]] for n in (0, 3, 6)
        )
        os.environ.update(
            BENCH_ADMIN_PORT=str(self.ports[3]),
            BENCH_WORKER_PORT=str(self.ports[9]),
            RESTATE_LOGGING="ERROR",
        )

        # The package's launcher would add a process of Node.js to each node.
        server = next(
            Path(os.environ["NODE_PATH"]).glob(
                "@restatedev/restate-server-*/bin/restate-server"
            )
        )

        for n in range(3):
            (lab.dir / f"n{n}.toml").write_text(f"""
                node-name = "n{n}"
                auto-provision = {"false" if n else "true"}
                default-replication = 2
                disable-telemetry = true
                bind-address = "{peers[n]}"
                advertised-address = "http://{peers[n]}"
                ingress.bind-address = "{ingress[n]}"
                admin.bind-address = "{admin[n]}"
                metadata-client.addresses = {[f"http://{peer}" for peer in peers]}
            """)
            lab.server(server, "--config-file", f"n{n}.toml")

        # This query needs all partitions.
        query = (
            b'{"query": "select count(*) from state"}',
            {"content-type": "application/json"},
        )
        until(
            lambda: urlopen(
                Request(f"http://{admin[0]}/query", *query), timeout=10
            ).read(),
            step=1,
        )


class Python(Sched):
    """`sched` with its library for Python."""

    program = [sys.executable, HERE / "programs.py"]


class Layer(Python):
    """`sched` under a Celery application."""


class Celery(Bullmq):
    program = Python.program


class Dramatiq(Bullmq):
    program = Python.program


class Procrastinate(Graphile):
    program = Python.program

    def __init__(self, lab):
        super().__init__(lab)
        subprocess.run(self.command("migrate"), check=True)
