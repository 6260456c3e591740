#!/usr/bin/env python3
"""Runs the misbehaving jobs of the conformance suite among healthy ones, on `sched`,
Celery and BullMQ. Prints the table of docs/explanation/comparison.md.

`neighbours.py [KIND…]` needs `scripts/setup.sh client peers` and the release programs.
With BENCH_SYSTEM, it is the application in Python.
"""

import os
import resource
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from runpy import run_path

from lab import HERE, Lab, family, free_ports, until

ROOT = HERE.parents[2]
PEERS = ROOT / ".tools/peers"
SYSTEMS = {
    "python": "`sched`, Python",
    "threads": "`sched`, threads",
    "celery": "Celery",
    "sched": "`sched`, Node.js",
    "bullmq": "BullMQ",
    "sandbox": "BullMQ, sandboxed",
}
PYTHON_WORKERS = {
    "python": "sched_client worker neighbours:app --processes 2",
    "threads": "sched_client worker neighbours:app --processes 1 --threads 4",
    "celery": "celery -A neighbours worker -c 2 --without-gossip --without-mingle",
}
#: Healthy jobs before the bad one, behind it, and after its time limit.
BEFORE = 1
BEHIND = 5
LATER = 4
#: Time for a case. BullMQ notices a dead worker after 30 to 60 s, and gives up at the
#: second time.
SECONDS_MAX = 130


def work(kind: str, tag: int):
    folder = Path(os.environ["BENCH_FOLDER"])
    if kind != "healthy":
        (folder / "started").touch()
        return jobs["misbehave"](kind, str(folder / "pids"))
    jobs["healthy"]()
    (folder / f"done{tag}").touch()


if system := os.environ.get("BENCH_SYSTEM"):
    jobs = run_path(str(ROOT / "clients/python/tests/neighbours.py"))
    queue = Path(os.environ["BENCH_FOLDER"]).name

if system in ("python", "threads"):
    from sched_client import App

    app = App(queue)
    good = app.job(name="good")(work).enqueue
    bad = app.job(name="bad", time_limit=2)(work).enqueue
elif system == "celery":
    from celery import Celery

    app = Celery(broker=f"redis://127.0.0.1:{os.environ['BENCH_PORT']}")
    app.conf.update(task_default_queue=queue, task_acks_late=True)
    good = app.task(work, name="good").delay
    bad = app.task(work, name="bad", soft_time_limit=2, time_limit=5).delay


def run_case(lab, system, kind):
    """Returns the harm that a job has done. A worker that dies is started again."""
    folder = lab.dir / f"{system}-{kind}"
    folder.mkdir()
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    options = {
        "env": {**os.environ, "BENCH_SYSTEM": system, "BENCH_FOLDER": str(folder)},
        "cwd": HERE,
    }

    client = ["node", "--max-old-space-size=128", "neighbours.js"]
    worker = client
    if system in PYTHON_WORKERS:
        client = [sys.executable, "neighbours.py"]
        worker = [sys.executable, "-m", *PYTHON_WORKERS[system].split()]

    calls = (
        ["healthy"] * BEFORE
        + [kind] * (10 if kind == "leak_memory" else 1)
        + ["healthy"] * BEHIND
    )
    subprocess.run([*client, *calls], check=True, **options)

    process = lab.other(*worker, **options, **quiet)
    end = time.time() + SECONDS_MAX
    until((folder / "started").exists)

    has_later = False
    later_at = time.time() + 6
    while True:
        missing = BEFORE + BEHIND + LATER - len(list(folder.glob("done*")))
        if not missing or time.time() >= end:
            break

        if process.poll() is not None:
            process = lab.other(*worker, **options, **quiet)
        if not has_later and time.time() > later_at:
            subprocess.run([*client, *["healthy"] * LATER], check=True, **options)
            has_later = True

        # A job that spins must not starve the other cases.
        if has_later and kind == "spin":
            for pid in family(process.pid):
                with suppress(OSError):
                    os.setpriority(os.PRIO_PROCESS, pid, 19)
        time.sleep(0.5)

    survivors = find_survivors(folder)
    for pid in survivors + family(process.pid):
        with suppress(OSError):
            os.kill(pid, signal.SIGKILL)

    harms = []
    if missing:
        harms.append(f"{missing} not done")
    if survivors:
        harms.append("left running")
    harm = ", ".join(harms) or "none"
    print(system, kind, harm, file=sys.stderr)
    return harm


def find_survivors(folder):
    """Returns the processes that the bad job has started and that still run."""
    survivors = []
    for file in folder.glob("pids"):
        for pid in file.read_text().split():
            with suppress(OSError):
                if ") Z " not in Path(f"/proc/{pid}/stat").read_text():
                    survivors.append(int(pid))
    return survivors


def main():
    sys.path.append(str(ROOT / "clients/conformance"))
    from test_neighbours import KINDS

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))

    with Lab() as lab, ThreadPoolExecutor(12) as threads:
        node, valkey = free_ports(2)
        os.environ.update(
            XDG_STATE_HOME=str(lab.dir),
            XDG_CONFIG_HOME=str(lab.dir),
            SCHED_ENDPOINT=f"127.0.0.1:{node}",
            BENCH_PORT=str(valkey),
        )
        os.environ.update(
            PYTHONPATH=f"{ROOT}/clients/python:{PEERS}/python",
            NODE_PATH=f"{PEERS}/node_modules",
        )
        os.environ["PATH"] = (
            f"{PEERS}/servers/bin:{ROOT}/target/release:{os.environ['PATH']}"
        )

        lab.server(
            "valkey-server", "--bind", "127.0.0.1", "--port", valkey, "--save", ""
        )
        lab.server(
            "schednode",
            "dev",
            "--listen",
            f"127.0.0.1:{node}",
            "--peer-listen",
            "127.0.0.1:0",
            "--data-dir",
            lab.dir / "data",
        )
        until(
            lambda: subprocess.run(
                ["schedcli", "status"], capture_output=True, check=True
            )
        )

        rows = {
            kind: [threads.submit(run_case, lab, system, kind) for system in SYSTEMS]
            for kind in sys.argv[1:] or KINDS
        }

        print(
            f"| bad job | {' | '.join(SYSTEMS.values())} |\n"
            + "|---" * (1 + len(SYSTEMS))
            + "|"
        )
        for kind, cells in rows.items():
            print(f"| {kind} | {' | '.join(cell.result() for cell in cells)} |")


if __name__ == "__main__" and system:
    for kind in sys.argv[1:]:
        (good if kind == "healthy" else bad)(kind, time.monotonic_ns())
elif __name__ == "__main__":
    main()
