"""Jobs that misbehave, and a healthy one. They use no job library, so
tests/bench/jobs/neighbours.py also runs them on Celery.
"""

import ctypes
import os
import resource
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any

TENANT = ContextVar("tenant", default="")
HOME = os.getcwd()
leaked: list[object] = []


def healthy() -> None:
    print("working")
    time.sleep(0.3)
    assert Path(os.path.relpath(__file__, HOME)).read_text() and not TENANT.get()


def misbehave(kind: str, pid_file: str) -> Any:
    """A process that it starts writes its id to the file."""
    sleeper = ["sh", "-c", 'sleep 600 & echo $! >>"$0"; wait', pid_file]
    match kind:
        case "throw":
            raise RuntimeError("broken")
        case "recurse":
            misbehave(kind, pid_file)
        case "exit":
            os._exit(3)
        case "sigkill":
            os.kill(os.getpid(), signal.SIGKILL)
        case "throw_in_callback":
            threading.Timer(0.01, misbehave, ["throw", pid_file]).start()
            threading.Event().wait()
        case "forget_await":
            ThreadPoolExecutor().submit(misbehave, "throw", pid_file)
        case "hang":
            threading.Event().wait()
        case "swallow_stop":
            while True:
                with suppress(BaseException):
                    time.sleep(600)
        case "spin":
            while True:
                pass
        case "block_natively":
            ctypes.PyDLL(None).system(f"echo $$ >>{pid_file}; exec sleep 600".encode())
        case "subprocess" | "daemon":
            subprocess.Popen(sleeper, start_new_session=kind == "daemon").communicate()
        case "orphan":
            subprocess.run(
                ["sh", "-c", 'sleep 600 & echo $! >>"$0"', pid_file],
                start_new_session=True,
            )
            threading.Event().wait()
        case "chatty_program":
            subprocess.run(["seq", "200000"], check=True)
        case "fork":
            if not os.fork():
                Path(pid_file).write_text(str(os.getpid()))
            time.sleep(600)
        case "flood":
            while True:
                print("x" * 10_000)
        case "close_output":
            sys.stdout.close()
        case "leak_memory":
            leaked.append(b"x" * 20_000_000)
        case "leak_context":
            TENANT.set("another")
        case "leak_files":
            resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
            with suppress(OSError):
                while True:
                    os.open(os.devnull, os.O_RDONLY)
        case "change_folder":
            os.chdir(Path(pid_file).parent)
        case "return_junk":
            return print
        case _:
            raise NotImplementedError(kind)
