"""Starts servers in a temporary folder, and measures what they cost."""

import ctypes
import os
import shutil
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path

HERE = Path(__file__).resolve().parent
TICK = os.sysconf("SC_CLK_TCK")


def free_ports(count):
    with ExitStack() as stack:
        return [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
            for _ in range(count)
        ]


def family(pid):
    """Returns a process and its descendants."""
    found = [pid]
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(OSError):
            found += [
                member
                for child in children.read_text().split()
                for member in family(int(child))
            ]
    return found


def usage(roots):
    """Returns the processor seconds of process trees, with those of ended children, and
    their proportional memory in KiB.
    """
    seconds = 0
    memory = 0
    for pid in (member for root in roots for member in family(root)):
        with suppress(OSError):
            # The id of a process's clock, as in clock_getcpuclockid(3).
            seconds += time.clock_gettime(ctypes.c_int((~pid << 3) | 2).value)
            stat = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            seconds += (int(stat[13]) + int(stat[14])) / TICK

            lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
            memory += sum(
                int(line.split()[1]) for line in lines if line.startswith("Pss:")
            )
    return seconds, memory


def until(condition, seconds=120, step=0.2):
    """Waits until a condition holds, and returns its value. An exception counts as "not
    yet".
    """
    end = time.time() + seconds
    while True:
        try:
            if result := condition():
                return result
        except Exception:
            if time.time() > end:
                raise

        if time.time() > end:
            raise TimeoutError(f"not met within {seconds} s")
        time.sleep(step)


def quantile(values, share):
    return sorted(values)[min(len(values) - 1, int(share * len(values)))]


class Lab:
    """A folder and the processes that were started in it. Leaving it stops and removes
    them.
    """

    def __init__(self):
        self.dir = Path(tempfile.mkdtemp(prefix="sched-bench-"))
        self.dir.chmod(0o755)
        self.servers = []
        self.others = []
        self.disks = []
        self.sync_delay_us = 0

        self.syncs = self.dir / "syncs"
        self.syncs.write_bytes(bytes(8))
        self.syncs.chmod(0o666)

        subprocess.run(
            [
                "cc",
                "-O2",
                "-shared",
                "-fPIC",
                "-o",
                self.dir / "syncs.so",
                HERE / "syncs.c",
            ],
            check=True,
        )

        signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in self.others + self.servers:
            for pid in family(process.pid) if process.poll() is None else []:
                with suppress(OSError):
                    os.kill(pid, signal.SIGKILL)
            process.wait()

        for disk in self.disks:
            subprocess.run(["umount", "--lazy", disk], check=False)
        shutil.rmtree(self.dir, ignore_errors=True)

    def mount_disk(self, name, size):
        """Creates a folder on a file system of its own."""
        self.disks.append(self.dir / name)
        subprocess.run(
            [
                "mount",
                "--mkdir",
                "-t",
                "tmpfs",
                "-o",
                f"size={size},mode=700",
                "none",
                self.disks[-1],
            ],
            check=True,
        )

    def server(self, *command, **options):
        """Starts a process whose cost counts."""
        counted = {
            "LD_PRELOAD": self.dir / "syncs.so",
            "SYNC_COUNT": self.syncs,
            "SYNC_DELAY_US": str(self.sync_delay_us),
        }
        with open(self.dir / f"server{len(self.servers)}.log", "w") as log:
            options = {
                "env": {**os.environ, **counted},
                "stdout": log,
                "stderr": log,
                "cwd": self.dir,
                **options,
            }
            self.servers.append(subprocess.Popen(list(map(str, command)), **options))

    def other(self, *command, **options):
        self.others.append(subprocess.Popen(list(map(str, command)), **options))
        return self.others[-1]

    def meter(self):
        """Starts a measurement. Returns the function that ends it, which takes the
        number of jobs.
        """
        servers = [process.pid for process in self.servers]

        def read():
            return (
                time.time(),
                struct.unpack("Q", self.syncs.read_bytes())[0],
                *usage(servers),
            )

        before = read()

        def end(jobs):
            after = read()
            seconds, syncs, processor, _ = (
                new - old for new, old in zip(after, before, strict=False)
            )

            figures = {
                "seconds": seconds,
                "core_percent": 100 * processor / seconds,
                "mib": after[-1] >> 10,
            }
            if jobs:
                figures["jobs_s"] = jobs / seconds
                figures["us"] = 1e6 * processor / jobs
                figures["syncs"] = syncs / jobs
            return figures

        return end
