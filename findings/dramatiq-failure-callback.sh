#!/usr/bin/env bash
# The callback for failures is called for a job that succeeds, and not for a job that ends among the
# dead letters.
#
# Expected: in dramatiq 2.2.1 (PyPI), `on_failure` hears of each message that the broker gives up.
# Seen: it hears of each try that raises. A message that is delayed beyond its `max_age` never runs,
# and has no callback.
#
# Affects: people who alert or compensate in Dramatiq's `on_failure`. They act on jobs that later
# succeed, and miss jobs that expire.
set -euo pipefail
dir=$(mktemp -d) && trap 'rm -rf "$dir"' EXIT && cd "$dir"
python3 -m venv . && bin/pip install -q --disable-pip-version-check dramatiq==2.2.1

timeout 60 bin/python > seen <<'PY'
import logging
import dramatiq
from dramatiq.brokers.stub import StubBroker

logging.disable()
dramatiq.set_broker(broker := StubBroker())
tries, callbacks = [], []

@dramatiq.actor
def report(message, error):
    callbacks.append(message["args"][0])

@dramatiq.actor(min_backoff=10, max_backoff=20)
def send(name):
    tries.append(name)
    if tries.count(name) < 3:
        raise ConnectionError

worker = dramatiq.Worker(broker, worker_timeout=50)
worker.start()
send.send_with_options(args=["flaky"], on_failure=report)
send.send_with_options(args=["delayed"], on_failure=report, delay=2000, max_age=1000)
broker.join("default", fail_fast=False)
worker.stop()
dead = [message.args[0] for message in broker.dead_letters]
for name in ("flaky", "delayed"):
    print(f"{name}: {tries.count(name)} tries, {callbacks.count(name)} callbacks, dead: {name in dead}")
PY
diff seen - <<'SEEN' && echo "unchanged"
flaky: 3 tries, 2 callbacks, dead: False
delayed: 0 tries, 0 callbacks, dead: True
SEEN
