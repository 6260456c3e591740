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

#: Mean time between two calls, and between two kills of a worker, in seconds.
CALL_INTERVAL, KILL_INTERVAL = 0.15, 25
#: Time for all calls to end after the load, and further time to read each result.
END_TIMEOUT, READ_TIME = 90, 0.01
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
        return stack.enter_context(
            Process(
                [*LIBRARIES[language], "worker"],
                environment(prefetch=prefetch),
                stdout=DEVNULL,
                stderr=log,
            )
        )

    log = stack.enter_context(open(folder / "workers.log", "w"))
    client = stack.enter_context(
        Client([*LIBRARIES[language], "client"], environment(), stdout=PIPE)
    )
    workers, calls = (
        {prefetch: start_worker(prefetch) for prefetch in (0, 8)},
        dict[str, tuple[str, str]](),
    )
    kinds = [
        ("mark", {}),
        ("mark", {"delay": "2s"}),
        ("limited", {}),
        ("span", {"key": "k"}),
        ("steps", {}),
    ]
    kill_at = time.monotonic() + rng.uniform(0, KILL_INTERVAL)
    while not select.select([sys.stdin], [], [], rng.expovariate(1 / CALL_INTERVAL))[0]:
        if time.monotonic() > kill_at:
            prefetch, kill_at = (
                rng.choice(list(workers)),
                time.monotonic() + KILL_INTERVAL,
            )
            workers[prefetch].kill()
            workers[prefetch] = start_worker(prefetch)
        job, options = rng.choices(kinds, [9, 3, 1, 3, 1])[0]
        tag = os.urandom(6).hex()
        args: dict[str, object] = (
            {"tag": tag, "program": PROGRAM} if job == "steps" else {"tag": tag}
        )
        with suppress(DriverError):
            calls.setdefault(
                client.enqueue(job, args, **options),
                (job, "" if job == "span" else tag),
            )
    # Without a line, the test has failed or was interrupted, and its cluster is gone.
    if not cast(BufferedReader, sys.stdin.buffer).peek():
        return []

    wrongs, results, deleted, until = (
        [],
        [],
        [],
        time.monotonic() + END_TIMEOUT + READ_TIME * len(calls),
    )
    for call, (job, tag) in calls.items():
        try:
            result, expected = (
                client.result(call, max(0, until - time.monotonic())),
                PROGRAM_RESULT if job == "steps" else tag,
            )
            results.append(tag or result)
            wrongs += (
                [f"run {call} has the result {result}, not {expected}"]
                if tag and result != expected
                else []
            )
        except DriverError as error:
            if os.environ.get("DELETES_CALLS") == "true" and "does not exist" in str(
                error
            ):
                deleted.append(tag)
            else:
                wrongs.append(f"run {call}: {error}")
    events = [line.split() for line in (folder / "events").read_text().splitlines()]
    wrongs += [
        f"{tag} has finished and never started"
        for tag in set(results) - {tag for _, tag in events}
    ]
    wrongs += [
        f"{tag} was deleted and never started"
        for tag in set(deleted) - {tag for _, tag in events}
        if tag
    ]
    wrongs += [
        f"a worker has exited with {code}"
        for worker in workers.values()
        if (code := worker.popen.poll()) is not None
    ]
    wrongs += [f"only {len(calls)} calls were acknowledged"] if len(calls) < 10 else []
    print(
        f"{language}: {len(calls)} calls, {len(results)} results, {len(deleted)} deleted",
        file=sys.stderr,
    )
    return wrongs + find_overlaps(events)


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
    (folder := Path(sys.argv[1], language)).mkdir()
    with ExitStack() as stack:
        for wrong in run_load(
            language, folder, random.Random(sys.argv[2] + language), stack
        )[:20]:
            print(f"{language}: {wrong}")


if __name__ == "__main__":
    with ThreadPoolExecutor() as threads:
        list(threads.map(check, LIBRARIES))
