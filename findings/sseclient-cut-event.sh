#!/usr/bin/env bash
# sseclient 0.0.27, aiohttp-sse-client 0.2.1 (PyPI), @microsoft/fetch-event-source 2.0.1 (npm):
# event streams that break in the middle of an event.
#
# Expected: a client forgets the half event, connects again with the id of the last complete one,
# and gets the event once more.
# Seen: the two clients for Python keep the half and join it with the first event of the new
# connection. fetch-event-source asks for what follows event 8, which it never had, so that event is
# lost: it notes an id when it reads its line, and not at the end of the event.
#
# Affects: people who follow a scheduler's event stream with these clients. After a broken
# connection, the event of a run is garbled or lost.
set -euo pipefail
dir=$(mktemp -d) && trap 'rm -rf "$dir"' EXIT && cd "$dir"
python3 -m venv . && bin/pip install -q --disable-pip-version-check sseclient==0.0.27 aiohttp-sse-client==0.2.1
npm install --silent --no-audit --no-fund --prefix . @microsoft/fetch-event-source@2.0.1

cat > client.mjs <<'JS'
globalThis.window = globalThis;
globalThis.document = { addEventListener() {}, removeEventListener() {} };
const { fetchEventSource } = await import('@microsoft/fetch-event-source');
const onclose = () => { throw new Error('connect again'); };
fetchEventSource(process.argv[2], { onmessage: (event) => event.id === '9' && process.exit(), onclose, onerror: () => 10 });
JS
# sseclient prints an empty line of its own.
bin/python <<'PY' | grep . > seen
import asyncio, http.server, subprocess, threading
from aiohttp_sse_client.client import EventSource
from sseclient import SSEClient

class Server(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        last.append(self.headers["Last-Event-ID"])
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.end_headers()
        cut = b"id: 7\ndata: run 7\n\nid: 8\ndata: run 8, first line\n"
        self.wfile.write(cut if len(last) == 1 else b"id: 9\ndata: run 9\n\n")
    def log_message(self, *_):
        pass

server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Server)
threading.Thread(target=server.serve_forever, daemon=True).start()
address = f"http://127.0.0.1:{server.server_port}"
async def with_aiohttp():
    async with EventSource(address) as events:
        return [(await anext(events)).data for _ in range(2)]
last = []
events = SSEClient(address, retry=10)
print("sseclient:", [next(events).data for _ in range(2)], "after", last[1])
last = []
print("aiohttp-sse-client:", asyncio.run(with_aiohttp()), "after", last[1])
last = []
subprocess.run(["node", "client.mjs", address], check=True)
print("fetch-event-source: after", last[1])
PY
diff seen - <<'SEEN' && echo "unchanged"
sseclient: ['run 7', 'run 8, first line\nrun 9'] after 7
aiohttp-sse-client: ['run 7', 'run 8, first line\nrun 9'] after 7
fetch-event-source: after 8
SEEN
