#!/usr/bin/env bash
# Switching Sentry on in a web process makes its Huey tasks fail in a consumer that has no Sentry.
#
# Expected: with huey 3.6.0 and sentry-sdk 3.1.0 (PyPI), a consumer without Sentry ignores the
# trace, as it would ignore a header.
# Seen: the SDK instruments Huey without being asked, and stores the trace as a keyword argument.
# Only the SDK removes it again.
#
# Affects: people who run Huey with Sentry in only some of their processes. A task that is enqueued
# with Sentry fails in a consumer without it.
set -euo pipefail
dir=$(mktemp -d) && trap 'rm -rf "$dir"' EXIT && cd "$dir"
python3 -m venv . && bin/pip install -q --disable-pip-version-check huey==3.6.0 sentry-sdk==3.1.0

cat > jobs.py <<'PY'
import logging, sys
import sentry_sdk
from huey import SqliteHuey, signals

logging.disable()
huey = SqliteHuey()

@huey.task()
def send(order):
    print("sent", order)

@huey.signal(signals.SIGNAL_ERROR)
def show(signal, task, error):
    print(error)

if "sentry" in sys.argv:
    sentry_sdk.init()
send(7) if "web" in sys.argv else huey.execute(huey.dequeue())
PY
for consumer in sentry plain; do
    env -u SENTRY_DSN bin/python jobs.py web sentry
    echo "$consumer: $(env -u SENTRY_DSN bin/python jobs.py $consumer)"
done > seen
diff seen - <<'SEEN' && echo "unchanged"
sentry: sent 7
plain: send() got an unexpected keyword argument 'sentry_headers'
SEEN
