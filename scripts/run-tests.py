"""Runs the Rust tests, each in a process of its own. Reads the output of `cargo test --no-run --message-format=json`.

This script exists because `cargo test` runs only one test program at a time, and cargo-nextest takes minutes to compile on a new machine.
Most of our tests wait for elections, leases or due times, so this script starts more tests whenever a processor is idle.
target/test-times.txt lists what each test has cost.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

CORES = len(os.sched_getaffinity(0))
# Bounds for the number of concurrent tests. The maximum is needed even if the tests are mostly idle, because a Raft leader that is starved
# of CPU time loses its leadership.
RUNNING_MIN, RUNNING_MAX = 2 * CORES, 4 * CORES
TEST_SECONDS_MAX = 600
LOAD_SAMPLE_SECONDS = 0.5
# Matches the tests that run only with ALL=1. Test names have the form `folder/program name`. These tests take four fifths of the total
# time.
THOROUGH = re.compile(
    r"tests/(browser|cluster|failover|limits|security|workers) (?!docs::|scheduler::|runs::|new_user_)"
    r"|core/(policies|properties|random) |storage/storage (crash|damage|queue)::|.*fuzz"
)


def list_tests():
    """Yields the full name, folder and executable of each test."""
    for message in map(json.loads, sys.stdin):
        if message.get("executable") and message["profile"]["test"]:
            folder, program = Path(message["manifest_path"]).parent, message["executable"]
            for line in subprocess.check_output([program, "--list", "--format=terse"], text=True).splitlines():
                yield f"{folder.name}/{message['target']['name']} {line.removesuffix(': test')}", folder, program


def idle_seconds():
    return float(Path("/proc/uptime").read_text().split()[1])


class Test:
    """A test that has started."""

    def __init__(self, name, folder, program):
        self.name, self.started, self.output = name, time.monotonic(), tempfile.TemporaryFile()
        command = ["timeout", "--verbose", "--foreground", "--kill-after=10", str(TEST_SECONDS_MAX)]
        command += [program, "--nocapture", "--exact", name.split()[1]]
        self.process = subprocess.Popen(command, cwd=folder, stdin=subprocess.DEVNULL, stdout=self.output, stderr=self.output)

    def report(self, status):
        """Prints the whole output if the test failed. Otherwise prints only the lines about checks that could not run on this machine."""
        self.process.returncode = os.waitstatus_to_exitcode(status)
        with self.output:
            self.output.seek(0)
            lines = self.output.read().decode(errors="replace").splitlines()
        shown = lines if status else [line for line in lines if "NOT RUN" in line]
        if shown:
            print(f"--- {self.name}", *shown, sep="\n", flush=True)


def main():
    # Tests with clusters take longest, so they start first.
    tests = sorted(list_tests(), key=lambda test: (not test[0].startswith("tests/"), test))
    waiting = [test for test in tests if os.environ.get("ALL") == "1" or not THOROUGH.match(test[0])]
    if len(waiting) < len(tests):
        print(f"test: `make test ALL=1` also runs {len(tests) - len(waiting)} tests of clusters, faults and random input", flush=True)
    total, running, failed, times = len(waiting), {}, [], []
    sampled, idle = time.monotonic(), idle_seconds()
    while waiting or running:
        limit = RUNNING_MIN
        if time.monotonic() >= sampled + LOAD_SAMPLE_SECONDS:
            if idle_seconds() - idle > LOAD_SAMPLE_SECONDS / 3:
                limit = min(len(running) + 1, RUNNING_MAX)
            sampled, idle = time.monotonic(), idle_seconds()
        while waiting and len(running) < limit:
            test = Test(*waiting.pop(0))
            running[test.process.pid] = test
        pid, status, usage = os.wait4(-1, os.WNOHANG)
        if not pid:
            time.sleep(0.01)
            continue
        test = running.pop(pid)
        test.report(status)
        if status:
            failed.append(test.name)
        times.append(f"{usage.ru_utime + usage.ru_stime:6.1f} s busy {time.monotonic() - test.started:6.1f} s in all  {test.name}\n")
    Path("target/test-times.txt").write_text("".join(sorted(times, reverse=True)))
    print(*(f"FAILED {name}" for name in failed), f"test: {total - len(failed)} of {total} Rust tests passed", sep="\n")
    return 1 if failed or not total else 0


sys.exit(main())
