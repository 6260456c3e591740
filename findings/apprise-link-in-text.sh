#!/usr/bin/env bash
# The address in a message to Rocket.Chat is a link, unless Apprise is told that the message is
# plain text.
#
# Apprise 2.4.0 (PyPI) then escapes it for Markdown. Rocket.Chat has its own dialect, in which a
# backslash before the equals sign is text. @rocket.chat/message-parser 0.31.35 (npm), its own
# parser, finds no link any more.
# Expected: a link each time.
#
# Affects: operators who send alerts about jobs to Rocket.Chat through Apprise. The link to the
# failed run cannot be clicked.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q apprise==2.4.0
npm install --silent --prefix . @rocket.chat/message-parser@0.31.35

cat > send.py <<'END'
import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from apprise import Apprise


class Webhook(BaseHTTPRequestHandler):
    def do_POST(self):
        print(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["text"])
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_):
        pass


server = HTTPServer(("127.0.0.1", 0), Webhook)
threading.Thread(target=server.serve_forever, daemon=True).start()
room = Apprise()
room.add(f"rocket://abc/def@127.0.0.1:{server.server_port}/#jobs")
room.notify("see https://example.org/runs?id=5")
room.notify("see https://example.org/runs?id=5", body_format="text")
END
cat > show.cjs <<'END'
const { parse } = require("@rocket.chat/message-parser");

for (const text of require("fs").readFileSync(0, "utf8").trim().split("\n")) {
  for (const { type, value } of parse(text)[0].value) console.log(type, JSON.stringify(value.src?.value ?? value));
}
END

diff <(py/bin/python send.py | node show.cjs) - <<'END'
PLAIN_TEXT "see "
LINK "https://example.org/runs?id=5"
PLAIN_TEXT "see https://example.org/runs?id\\=5"
END
