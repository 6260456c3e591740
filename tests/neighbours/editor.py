"""Opens files in the YAML language server, as an editor does, and prints its
complaints.

editor.py SCHEMA FILE…
"""

import json
import pathlib
import subprocess
import sys

server = subprocess.Popen(
    ["yaml-language-server", "--stdio"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
)


def send(**message):
    text = json.dumps({"jsonrpc": "2.0", **message}).encode()
    server.stdin.write(b"Content-Length: %d\r\n\r\n%b" % (len(text), text))
    server.stdin.flush()


def receive(is_wanted):
    while True:
        length = int(server.stdout.readline().split(b":")[1])
        server.stdout.readline()
        message = json.loads(server.stdout.read(length))
        if is_wanted(message):
            return message


schema, *files = (pathlib.Path(name).resolve() for name in sys.argv[1:])
send(id=1, method="initialize", params={"capabilities": {}})
receive(lambda message: message.get("id") == 1)

for file in files:
    text = f"# yaml-language-server: $schema={schema}\n{file.read_text()}"
    send(
        method="textDocument/didOpen",
        params={
            "textDocument": {
                "uri": file.as_uri(),
                "languageId": "yaml",
                "version": 1,
                "text": text,
            }
        },
    )

    answer = receive(
        lambda message: message.get("method") == "textDocument/publishDiagnostics"
    )
    for complaint in answer["params"]["diagnostics"]:
        print(f"{file.name}: {complaint['message']}")

server.kill()
