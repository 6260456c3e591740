"""The jobs of `make chaos` and `make soak`: `chaos_load.py FOLDER SEED` calls them in
both libraries, and kills workers meanwhile.

When its input ends after a line, it prints each violation: an acknowledged call that
did not run, or two with one key that ran at once. With DELETES_CALLS=true, the cluster
may delete finished calls, and the jobs' own events must show that these ran.
"""

import json
import os
import random
import select
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from io import BufferedReader
from pathlib import Path
from subprocess import DEVNULL, PIPE
from typing import cast

from drivers import LIBRARIES, Client, DriverError, Process

#: Mean time between two calls, in seconds.
CALL_INTERVAL = 0.15
#: Time between two kills of a worker, in seconds.
KILL_INTERVAL = 25
#: Time for all calls to end after the load, in seconds.
END_TIMEOUT = 90
#: Further time to read each result, in seconds.
READ_TIME = 0.01

#: The job and the options of each kind of call, and how often each kind is chosen.
KINDS = [
    ("mark", {}),
    ("mark", {"delay": "2s"}),
    ("limited", {}),
    ("span", {"key": "k"}),
    ("steps", {}),
]
WEIGHTS = [9, 3, 1, 3, 1]
#: The program of the job `steps`, and its result.
PROGRAM = [
    {"run": "a"},
    {"sleep": "nap", "for": "300ms"},
    {"gather": "parts", "programs": [[{"run": "b"}]]},
    {"run": "c"},
]
PROGRAM_RESULT = ["a", None, [["b"]], "c"]


def run_load(
    language: str, folder: Path, rng: random.Random, stack: ExitStack
) -> list[str]:
    """Enqueues calls and kills workers until there is input. Returns the violations."""

    def environment(**settings: int) -> dict[str, str]:
        common = {
            "app": language,
            "folder": str(folder),
            "name": os.urandom(4).hex(),
            "slots": 2,
            "grace": 5,
            "periodic": {},
        }
        return {"CONFORMANCE": json.dumps(common | settings)}

    def start_worker(prefetch: int) -> Process:
        command = [*LIBRARIES[language], "worker"]
        env = environment(prefetch=prefetch)
        return stack.enter_context(Process(command, env, stdout=DEVNULL, stderr=log))

    log = stack.enter_context(open(folder / "workers.log", "w"))
    client = stack.enter_context(
        Client([*LIBRARIES[language], "client"], environment(), stdout=PIPE)
    )
    workers = {prefetch: start_worker(prefetch) for prefetch in (0, 8)}

    # The job and the tag of each acknowledged call. Calls of `span` share a key, so the
    # tag that runs is not known.
    calls: dict[str, tuple[str, str]] = {}
    kill_at = time.monotonic() + rng.uniform(0, KILL_INTERVAL)
    while not select.select([sys.stdin], [], [], rng.expovariate(1 / CALL_INTERVAL))[0]:
        if time.monotonic() > kill_at:
            prefetch = rng.choice(list(workers))
            kill_at = time.monotonic() + KILL_INTERVAL
            workers[prefetch].kill()
            workers[prefetch] = start_worker(prefetch)

        job, options = rng.choices(KINDS, WEIGHTS)[0]
        tag = os.urandom(6).hex()
        args: dict[str, object] = {"tag": tag}
        if job == "steps":
            args["program"] = PROGRAM
        with suppress(DriverError):
            call = client.enqueue(job, args, **options)
            calls.setdefault(call, (job, "" if job == "span" else tag))

    # Without a line, the test has failed or was interrupted, and its cluster is gone.
    if not cast(BufferedReader, sys.stdin.buffer).peek():
        return []

    violations, finished, deleted = read_results(client, calls)

    events = [line.split() for line in (folder / "events").read_text().splitlines()]
    started = {tag for _, tag in events}
    for tag in set(finished) - started:
        violations.append(f"{tag} has finished and never started")
    for tag in set(deleted) - started:
        if tag:
            violations.append(f"{tag} was deleted and never started")

    for worker in workers.values():
        code = worker.popen.poll()
        if code is not None:
            violations.append(f"a worker has exited with {code}")
    if len(calls) < 10:
        violations.append(f"only {len(calls)} calls were acknowledged")

    print(
        f"{language}: {len(calls)} calls, {len(finished)} results, "
        f"{len(deleted)} deleted",
        file=sys.stderr,
    )
    return violations + find_overlaps(events)


def read_results(
    client: Client, calls: dict[str, tuple[str, str]]
) -> tuple[list[str], list[str], list[str]]:
    """Waits for all calls. Returns the violations, the tags of the finished calls, and
    the tags of the deleted calls.
    """
    violations = []
    finished = []
    deleted = []
    may_delete = os.environ.get("DELETES_CALLS") == "true"
    until = time.monotonic() + END_TIMEOUT + READ_TIME * len(calls)

    for call, (job, tag) in calls.items():
        try:
            result = client.result(call, max(0, until - time.monotonic()))
        except DriverError as error:
            if may_delete and "does not exist" in str(error):
                deleted.append(tag)
            else:
                violations.append(f"run {call}: {error}")
            continue

        finished.append(tag or result)
        expected = PROGRAM_RESULT if job == "steps" else tag
        if tag and result != expected:
            violations.append(f"run {call} has the result {result}, not {expected}")

    return violations, finished, deleted


def find_overlaps(events: list[list[str]]) -> list[str]:
    """A killed job never leaves. One that leaves must have been the last to enter."""
    spans = [(event, tag) for event, tag in events if event in ("enter", "leave")]
    pairs = zip(spans, spans[1:], strict=False)
    return [
        f"{tag} ran beside another call with its key"
        for before, (event, tag) in pairs
        if event == "leave" and before != ("enter", tag)
    ]


def check(language: str) -> None:
    folder = Path(sys.argv[1], language)
    folder.mkdir()
    rng = random.Random(sys.argv[2] + language)

    with ExitStack() as stack:
        for violation in run_load(language, folder, rng, stack)[:20]:
            print(f"{language}: {violation}")


if __name__ == "__main__":
    with ThreadPoolExecutor() as threads:
        list(threads.map(check, LIBRARIES))
