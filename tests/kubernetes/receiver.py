"""Receives the requests of tasks and pods, and judges them.

receiver.py serve PORT FILE
    Appends a line for each request: its time, and the number of its run or else its
    path.
receiver.py judge FILE SINCE
    For a task that is due every 100 ms: prints the longest pause since a time. Fails if
    it is too long, or if a run is missing or doubled.
receiver.py compare FILE NAME FROM:TO
    Fails unless these events of a CronJob and of its import are the same, at the same
    intervals.
"""

import http.server
import sys
import time

PERIOD_S = 0.1
PAUSE_S_MAX = 2.0
# Time for pods to start. Another policy would move an event by 40 s or more.
DRIFT_S_MAX = 15


def serve(port, path):
    with open(path, "a", buffering=1) as file:

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                key = self.headers["Idempotency-Key"]
                event = key.split("-")[0].split(":")[1] if key else self.path
                file.write(f"{time.time()} {event}\n")

                self.send_response(204)
                self.end_headers()

            def log_message(self, *_):
                pass

        http.server.ThreadingHTTPServer.request_queue_size = 1024
        http.server.ThreadingHTTPServer(("", port), Handler).serve_forever()


def judge(path, since):
    # Runs that are under way may arrive in any order, so only those before the last
    # seconds must be complete.
    end = time.time()
    with open(path) as file:
        lines = [line.split() for line in file if line.endswith("\n")]
    starts = sorted((float(at), int(number)) for at, number in lines)

    times = [since] + [at for at, _ in starts if since < at < end] + [end]
    pause = max(
        later - earlier for earlier, later in zip(times, times[1:], strict=False)
    )

    numbers = [number for _, number in starts]
    settled = max(number for at, number in starts if at < end - PAUSE_S_MAX)
    missing = sorted(set(range(1, settled)) - set(numbers))
    doubled = len(numbers) - len(set(numbers))

    # An occurrence without a run has no number, so later runs would be behind the
    # clock.
    behind = (starts[-1][0] - starts[0][0]) - (max(numbers) - 1) * PERIOD_S

    print(f"longest pause {pause:.2f} s")
    if pause > PAUSE_S_MAX or missing or doubled or behind > PAUSE_S_MAX:
        sys.exit(
            f"missing runs: {missing}, doubled: {doubled}, behind by {behind:.1f} s"
        )


def compare(path, name, start, end):
    with open(path) as file:
        lines = [line.split() for line in file if line.endswith("\n")]

    def events(side):
        found = [
            (what.rpartition("/")[2], float(at))
            for at, what in lines
            if what.startswith(f"/{name}/{side}/")
        ][start:end]
        return sorted((what, round(at - found[0][1])) for what, at in found)

    original = events("original")
    imported = events("imported")
    is_complete = len(original) == len(imported) == end - start
    if not is_complete or any(
        one[0] != other[0] or abs(one[1] - other[1]) > DRIFT_S_MAX
        for one, other in zip(original, imported, strict=False)
    ):
        sys.exit(f"{name}: original {original}, imported {imported}")


if sys.argv[1] == "serve":
    serve(int(sys.argv[2]), sys.argv[3])
elif sys.argv[1] == "compare":
    compare(sys.argv[2], sys.argv[3], *map(int, sys.argv[4].split(":")))
else:
    judge(sys.argv[2], float(sys.argv[3]))
