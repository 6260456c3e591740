#!/usr/bin/env python3
"""Measures the loads of docs/explanation/benchmarks.md in turns on this build, an
earlier one and the peers, and prints the medians.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
NODE_PEERS = {"bullmq": "BullMQ", "graphile": "Graphile Worker"}
PYTHON_PEERS = {"celery": "Celery", "procrastinate": "Procrastinate"}
STEP_PEERS = {"dbos": "DBOS", "absurd": "Absurd", "restate": "Restate"}
OTHER_PEERS = {"dramatiq": "Dramatiq", "floor": "the floor"}
FAIR_PEERS = {"pgboss": "pg-boss", "dbos": "DBOS", "temporal": "Temporal"}
PEERS = NODE_PEERS | PYTHON_PEERS | STEP_PEERS | FAIR_PEERS | OTHER_PEERS
DEEP = (
    "enqueued_s jobs_s node_mib pause_ms rate_ms failover_s join_s cancelled_s wait_ms"
)
SLEEPERS = "slots core_percent before_percent node_mib before_mib"
CELERY = "jobs_s task_us servers_us worker_us p50_ms"
CUSTOMERS = "p50_ms p99_ms starved jobs_s"
SPREAD = "us enqueue_us jobs_s node_mib"
#: For each load: its title, the figures to show, and the peers that can do it.
LOADS = {
    "ordinary": (
        "ordinary loads, after 20,000 calls",
        "backlog_us busy_us quiet_us p50_ms mib",
        ["bullmq"],
    ),
    "idle": (
        "an idle cluster with three workers",
        "core_percent mb_day workers_percent",
        [],
    ),
    "failover": ("the leader is killed at 100 jobs a second", "gap_ms", []),
    "midnight": (
        "100,000 cron tasks in one second",
        "missed urgent_ms jobs_s us mib",
        [],
    ),
    "cron": ("20,000 cron tasks for one worker", "last_start_s us", ["bullmq"]),
    "backlog": ("backlog of 10,000, 16 slots", "jobs_s us last_to_first", NODE_PEERS),
    "python": ("Python: backlog of 10,000, 4 processes", "jobs_s us", PYTHON_PEERS),
    "python_quiet": ("Python: 20 jobs a second", "p50_ms p99_ms", PYTHON_PEERS),
    "quiet": ("20 jobs a second", "us p50_ms p99_ms", [*NODE_PEERS, "floor"]),
    "prefetch": (
        "backlog, one slot, syncs of 2 ms, prefetch of 100",
        "jobs_s us",
        NODE_PEERS,
    ),
    "steady": (
        "100 jobs a second, one by one",
        "us syncs p99_ms",
        [*NODE_PEERS, "floor"],
    ),
    "recurring": ("300 recurring runs a second", "us syncs p99_ms", []),
    "history": ("20,000 tasks with a full history", "us", []),
    "unserved": ("1,000 queues without a worker", "wait_ms", []),
    "expiry": ("`--keep-for 2s`", "deleted_s", []),
    "idle_workers": ("500 idle workers that poll", "core_percent", []),
    "disk_waiting": ("50,000 waiting calls", "bytes", []),
    "disk_finished": ("50,000 finished calls", "bytes", []),
    "deep": ("100,000 waiting calls of one job", DEEP, []),
    "large": (
        "small calls beside 20 a second of 1 MiB",
        "elections p50_ms p99_ms jobs_s us",
        ["bullmq"],
    ),
    "steps": (
        "jobs of ten empty steps, 16 at once",
        "steps_s step_us servers_us worker_us",
        STEP_PEERS,
    ),
    "python_steps": (
        "Python: jobs of ten empty steps, 16 processes",
        "steps_s step_us servers_us worker_us",
        [],
    ),
    "python_steps_4": ("Python: the same, 4 processes", "steps_s step_us", []),
    "python_wake": (
        "Python: a run with stored steps wakes",
        "one_ms many_ms many_to_one",
        [],
    ),
    "python_application": (
        "Python: single enqueues, and a worker with 4 processes",
        "caller_us worker_mib",
        ["celery", "dramatiq"],
    ),
    "celery": (
        "a Celery application with `acks_late`, 4 processes",
        CELERY,
        ["celery"],
    ),
    "celery_early": ("the same without `acks_late`", CELERY, ["celery"]),
    "gather": (
        "1,000 subtasks and their join",
        "gather_ms plain_ms gather_to_plain",
        [],
    ),
    "sleepers": ("20,000 sleeping runs", SLEEPERS, []),
    "customers": ("seven small customers beside three floods", CUSTOMERS, FAIR_PEERS),
    "customers_limited": (
        "the same, with three at once for each customer",
        CUSTOMERS,
        ["pgboss", "dbos"],
    ),
}
#: Loads that are others with different numbers.
VARIANTS = {
    "python": "backlog:10000:4:0:10",
    "python_quiet": "steady:20:8:4",
    "python_outbox": "outbox",
    "python_steps": "steps:3000",
    "python_steps_4": "steps:1500:4",
    "python_wake": "wake",
    "python_application": "application",
    "python_naps": "naps",
    "python_long_naps": "naps:5:40000",
    "celery": "tasks",
    "celery_early": "tasks:0",
    "celery_countdowns": "countdowns",
    "customers_limited": "customers:3",
    "unspread": "spread:0",
    "quiet": "steady:20:8",
    "disk_waiting": "disk",
    "disk_finished": "disk:50000:16",
}
#: Loads that take many minutes or need root or PostgreSQL, and run only if they are
#: named.
LONG = {
    "midnight:1000000": (
        "a million cron tasks in one second",
        "missed urgent_ms jobs_s us mib",
        [],
    ),
    "deep:10000000": ("ten million waiting calls of one job", DEEP, []),
    "sleepers:1000000": ("a million sleeping runs", SLEEPERS, []),
    "python_outbox": (
        "Python: through an outbox in PostgreSQL",
        "p50_ms p99_ms enqueued_s relayed_s",
        [],
    ),
    "python_naps": (
        "Python: async jobs that wait 1 s",
        "at_once jobs_s worker_mib",
        [],
    ),
    "python_long_naps": ("Python: async jobs that wait 5 s", "at_once worker_mib", []),
    "celery_countdowns": (
        "Celery: 200,000 tasks with a `countdown`",
        "worker_mib",
        ["celery"],
    ),
    "distant": (
        "30 ms between the nodes, for ten minutes",
        "p50_ms p99_ms enqueued_s elections",
        [],
    ),
    "newcomer:1000000": ("new group keys beside a million calls", CUSTOMERS, []),
    "spread": ("200,000 calls with 100,000 group keys", SPREAD, []),
    "unspread": ("200,000 calls without a group key", SPREAD, []),
    "throttled": (
        "100,000 group keys at their rate",
        "core_percent before_percent p50_ms before_ms",
        [],
    ),
    "keys": ("3,000,000 request keys", "refused", []),
    "small_disks": (
        "backlogs on disks of 700 MiB, beside another namespace",
        "accepted refused free_mib",
        [],
    ),
}
#: The ends of the routes that loads need, and that an earlier build may lack.
ROUTES = dict.fromkeys(["deep", "large", "small_disks"], '"/calls"') | dict.fromkeys(
    ["steps", "gather", "sleepers"], '/steps"'
)
ROUTES |= dict.fromkeys(["celery", "celery_early"], '"/calls/cancel"')
ROUTES |= dict.fromkeys(
    ["customers", "customers_limited", "newcomer", "spread", "throttled"],
    '/group-keys"',
)
#: The system that stands for `sched`, by the first word of a load.
OWN_SYSTEMS = {"python": "python", "celery": "layer"}
FIGURES = {
    "missed": "missed",
    "urgent_ms": "an urgent task is late by, ms",
    "jobs_s": "jobs a second",
    "us": "processor time of a job, µs",
    "backlog_us": "processor time of a job in a backlog, µs",
    "busy_us": "at 100 jobs a second, µs",
    "quiet_us": "at 20 jobs a second, µs",
    "gap_ms": "no job starts for, ms",
    "mb_day": "traffic, MB a day",
    "workers_percent": "200 idle workers add, % of a core",
    "mib": "memory, MiB",
    "last_start_s": "last start after, s",
    "last_to_first": "rate of the last tenth to the first",
    "syncs": "syncs of a job",
    "p50_ms": "lateness p50, ms",
    "p99_ms": "lateness p99, ms",
    "wait_ms": "another run waits for, ms",
    "deleted_s": "deleted after, s",
    "core_percent": "% of a core",
    "refused": "refused",
    "accepted": "calls in one backlog",
    "free_mib": "least free space, MiB",
    "bytes": "bytes of a call in a node's tables",
    "enqueued_s": "enqueued a second",
    "relayed_s": "relayed a second",
    "node_mib": "memory of the largest node, MiB",
    "pause_ms": "a pause holds after, ms",
    "rate_ms": "a new rate holds after, ms",
    "failover_s": "a new leader takes calls after, s",
    "join_s": "a new node has caught up after, s",
    "cancelled_s": "cancelled a second",
    "elections": "elections",
    "steps_s": "steps a second",
    "step_us": "processor time of a step, µs",
    "task_us": "processor time of a task, µs",
    "servers_us": "of that in the servers, µs",
    "worker_us": "of that in the worker, µs",
    "caller_us": "processor time of the caller, µs",
    "worker_mib": "memory of the worker, MiB",
    "one_ms": "with one step, ms",
    "many_ms": "with 1,000 steps, ms",
    "many_to_one": "ratio of the two",
    "at_once": "jobs at once",
    "gather_ms": "time until the join, ms",
    "plain_ms": "time of as many plain calls, ms",
    "gather_to_plain": "ratio of the two",
    "slots": "slots in use",
    "before_percent": "without the runs, % of a core",
    "before_mib": "without the runs, MiB",
    "before_ms": "without the runs, ms",
    "starved": "not started 10 s after the last",
    "enqueue_us": "of that for its enqueue, µs",
}
COLOURS = {
    "sched": "#0969da",
    "before": "#8c959f",
    "bullmq": "#cf222e",
    "graphile": "#1a7f37",
}


def measure(system, checkout, load):
    """Measures in a process of its own, because each build needs its own client."""
    peers = ROOT / ".tools/peers"
    environment = {
        **{
            name: value
            for name, value in os.environ.items()
            if not name.startswith("SCHED_")
        },
        "BENCH_NODE": str(checkout / "target/release/schednode"),
        "BENCH_CHECKOUT": str(checkout),
        "PYTHONPATH": f"{checkout / 'clients/python'}:{peers / 'python'}",
        "NODE_PATH": str(peers / "node_modules"),
        "PATH": f"{peers / 'servers/bin'}:{os.environ['PATH']}",
    }

    own = OWN_SYSTEMS.get(load.partition("_")[0], "sched")
    command = [
        sys.executable,
        HERE / "loads.py",
        system if system in PEERS else own,
        VARIANTS.get(load, load),
    ]
    if system in ("restate", "temporal"):
        # Restate's server tries to reach GitHub even without telemetry, and Temporal's
        # can look for newer versions. So each gets a network of its own.
        command = [
            "unshare",
            "--map-root-user",
            "--net",
            "sh",
            "-c",
            'ip link set lo up && exec "$@"',
            "sh",
            *command,
        ]

    process = subprocess.run(
        command, env=environment, check=True, stdout=subprocess.PIPE
    )
    row = json.loads(process.stdout)
    print(
        load,
        system,
        *(f"{name}={short(value)}" for name, value in row.items() if name != "curve"),
        file=sys.stderr,
    )
    return row


def short(value):
    return (
        f"{value:,.0f}" if abs(value) >= 100 or value == int(value) else f"{value:.3g}"
    )


def table(results, columns):
    """Returns the medians. A ratio is ours to the other's: the median of the rounds'
    ratios.
    """
    lines = [
        f"| load | figure | {' | '.join(columns.values())} |",
        "|---" * (2 + len(columns)) + "|",
    ]

    for load, rounds in results.items():
        title, figures, _ = {**LOADS, **LONG}[load]
        for figure in figures.split():
            cells = []
            for system in columns:
                values = [row[figure] for row in rounds.get(system, [])]
                ratios = [
                    row[figure] / value
                    for row, value in zip(rounds["sched"], values, strict=False)
                    if value and system != "sched"
                ]

                cell = short(statistics.median(values)) if values else ""
                if ratios:
                    cell += f" ({statistics.median(ratios):.2f}×)"
                cells.append(cell)

            lines.append(f"| {title} | {FIGURES[figure]} | {' | '.join(cells)} |")
            title = ""
    return "\n".join(lines)


def picture(rounds, columns):
    """Draws how a backlog drains, from the last round."""
    curves = {system: rows[-1]["curve"] for system, rows in rounds.items()}
    longest = int(max(curve[-1] for curve in curves.values()))

    # The background, the axes and their labels.
    parts = [
        '<rect width="640" height="240" fill="#fff"/>'
        '<path d="M60 30V200H620" fill="none" stroke="#57606a"/>',
        '<text x="60" y="18">Jobs left of a backlog of 10,000, with 16 slots</text>'
        '<text x="8" y="36">10,000</text>',
    ]
    parts += [
        f'<text x="{60 + 560_000 * s / longest:.0f}" y="220">{s} s</text>'
        for s in range(0, longest // 1000, longest // 8000 + 1)
    ]

    for n, (system, curve) in enumerate(curves.items()):
        points = " ".join(
            f"{60 + 560 * at / longest:.0f},{30 + 170 * step / len(curve):.0f}"
            for step, at in enumerate(curve)
        )
        colour = COLOURS[system]
        label = columns[system].strip("`")
        parts.append(
            f'<polyline points="{points}" fill="none" stroke="{colour}" '
            'stroke-width="2"/>'
        )
        parts.append(f'<text x="500" y="{44 + 18 * n}" fill="{colour}">{label}</text>')

    return (
        '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 640 240" '
        'font-family="sans-serif" font-size="13">\n' + "\n".join(parts) + "\n</svg>\n"
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "loads",
        nargs="*",
        help=f"any of {', '.join(LOADS)}; or of {', '.join(LONG)}, which take longer",
    )
    parser.add_argument(
        "--rounds", type=int, default=3, help="repetitions [default: 3]"
    )
    parser.add_argument(
        "--against",
        type=Path,
        metavar="DIR",
        help="checkout of an earlier build, with its release programs",
    )
    parser.add_argument(
        "--peers", action="store_true", help=f"also measure {', '.join(PEERS.values())}"
    )
    flags = parser.parse_args()

    if unknown := set(flags.loads) - {*LOADS, *LONG}:
        parser.error(f"unknown loads: {', '.join(unknown)}")

    columns = {
        "sched": "`sched`",
        **({"before": "before"} if flags.against else {}),
        **(PEERS if flags.peers else {}),
    }

    results = {}
    (ROOT / "target").mkdir(exist_ok=True)
    for load in flags.loads or LOADS:
        peers = {**LOADS, **LONG}[load][2]
        turns = [system for system in columns if system not in PEERS or system in peers]
        route = ROUTES.get(load.partition(":")[0])
        if (
            flags.against
            and route
            and route not in (flags.against / "docs/openapi.json").read_text()
        ):
            turns.remove("before")

        results[load] = {system: [] for system in turns}
        for _ in range(flags.rounds):
            for system in turns:
                checkout = flags.against.resolve() if system == "before" else ROOT
                results[load][system].append(measure(system, checkout, load))
            # So that none always finds the caches of the same other one.
            turns.reverse()
        (ROOT / "target/bench-jobs.json").write_text(json.dumps(results))

    print(table(results, columns))
    if "backlog" in results:
        (ROOT / "target/benchmarks-backlog.svg").write_text(
            picture(results["backlog"], columns)
        )


if __name__ == "__main__":
    main()
