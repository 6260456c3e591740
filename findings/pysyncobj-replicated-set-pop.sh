#!/usr/bin/env bash
# One of five jobs is taken out of a replicated set. The replicas then agree that four are left, but
# not on which.
#
# pysyncobj 0.3.17 (PyPI) replicates calls with Raft. For pop(), each replica lets Python choose the
# item, and Python goes by hashes that differ between processes. Their seeds are set here only to
# get the same result each time.
# Expected: three equal lines.
#
# Affects: people who share pending jobs between machines in a `ReplSet`. The replicas disagree
# about which job was taken, so one job can run twice and another never.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q pysyncobj==0.3.17

cat > replica.py <<'END'
import sys
import time
from pysyncobj import SyncObj
from pysyncobj.batteries import ReplSet

role, address, *others = sys.argv[1:]
jobs = ReplSet()
node = SyncObj(address, others, consumers=[jobs])
if role == "client":
    while not node.isReady():
        time.sleep(0.01)
    jobs.update(["backup", "cleanup", "invoice", "mail", "report"], sync=True)
    jobs.pop(sync=True)
while len(jobs) != 4:
    time.sleep(0.01)
print(*sorted(jobs.rawData()), flush=True)
sys.stdin.read()  # The others need a majority.
END
cat > run.py <<'END'
import socket
import subprocess
import sys

sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
addresses = [f"127.0.0.1:{each.getsockname()[1]}" for each in sockets]
for each in sockets:
    each.close()
replicas = []
for role, seed in ("client", "1"), ("server", "2"), ("server", "3"):
    command = [sys.executable, "replica.py", role, *addresses]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    replicas.append(subprocess.Popen(command, env={"PYTHONHASHSEED": seed}, text=True, **pipes))
    addresses.append(addresses.pop(0))
for replica in replicas:
    print(replica.stdout.readline(), end="")
for replica in replicas:
    replica.kill()
END

diff <(py/bin/python run.py) - <<'END'
backup invoice mail report
backup cleanup mail report
backup cleanup mail report
END
