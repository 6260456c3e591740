#!/usr/bin/env bash
# A forked worker process sends its first error to Sentry only together with its second one.
#
# sentry-sdk 2.78.0 and 3.1.0 (PyPI) send events from a thread that waits on a queue. `flush` starts
# that thread, even without an event. A fork gets a new thread, but keeps the queue, whose list of
# waiters still begins with the parent's thread. One event wakes one waiter, so one event stays
# behind. Ending the thread before the fork, with `transport.kill()`, avoids that.
# Expected: the event arrives at once.
#
# Affects: people whose job workers fork after they have flushed Sentry or sent an event. The only
# failure of a nightly job is reported much later, or never if its process is killed.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py

cat > fork.py <<'END'
import os, sys, threading, time
from http.server import BaseHTTPRequestHandler, HTTPServer
import sentry_sdk

received = []

class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        received.append(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_):
        pass

server = HTTPServer(("127.0.0.1", 0), Receiver)
dsn = f"http://key@127.0.0.1:{server.server_port}/1"
sentry_sdk.init(dsn, http_proxy="", default_integrations=False, send_client_reports=False)
if sys.argv[1] == "flushed":
    sentry_sdk.flush()
    time.sleep(0.5)

child = os.fork()
if child == 0:
    sentry_sdk.capture_message("first")
    time.sleep(3)
    os._exit(0)

threading.Thread(target=server.serve_forever, daemon=True).start()
os.waitpid(child, 0)
print(sentry_sdk.VERSION, sys.argv[1], "events:", len(received))
END

for version in 2.78.0 3.1.0; do
    py/bin/pip install -q "sentry-sdk==$version" 2>/dev/null
    py/bin/python fork.py untouched
    py/bin/python fork.py flushed
done >seen

diff seen - <<'END'
2.78.0 untouched events: 1
2.78.0 flushed events: 0
3.1.0 untouched events: 1
3.1.0 flushed events: 0
END
