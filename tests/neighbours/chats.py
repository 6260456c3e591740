"""Receives messages for Slack and Teams, checks them with the makers' libraries, and
writes valid ones to FORMAT.json: `chats.py PORT TOOLS`.
"""

import json
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from slack_sdk.models.blocks import Block

CHECK_CARD = """
globalThis.self = globalThis;
const { AdaptiveCard, SerializationContext, Versions } =
  require('adaptivecards/dist/adaptivecards.js');
const source = JSON.parse(fs.readFileSync(0)).attachments[0].content;
const [card, context] = [new AdaptiveCard(), new SerializationContext(Versions.v1_2)];
card.parse(source, context);
assert.equal(context.eventCount, 0);
assert.deepEqual(card.validateProperties().validationEvents, []);
assert.equal(card.getItemCount(), source.body.length);
"""


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path == "/slack":
            blocks = json.loads(body)["blocks"]
            assert [block.to_dict() for block in Block.parse_all(blocks)] == blocks
        else:
            subprocess.run(
                ["node", "-e", CHECK_CARD], input=body, cwd=sys.argv[2], check=True
            )

        Path(self.path[1:] + ".json").write_bytes(body)
        self.send_response(204)
        self.end_headers()


HTTPServer(("127.0.0.1", int(sys.argv[1])), Receiver).serve_forever()
