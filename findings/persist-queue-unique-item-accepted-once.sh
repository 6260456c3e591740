#!/usr/bin/env bash
# persist-queue 1.1.0 (PyPI): a queue of unique items takes each item once in its life, not once at
# a time.
#
# Expected: "report" is a duplicate while it waits. After it was taken and acknowledged, it can be
# queued again for the next day.
# Seen: the second put() is ignored without an error. SQLite still has the acknowledged row, and its
# text is unique in the table.
#
# Affects: people who enqueue a recurring job in a `UniqueAckQ`. It runs once, and is then dropped
# without an error until the acknowledged rows are cleared.
set -euo pipefail
dir=$(mktemp -d) && trap 'rm -rf "$dir"' EXIT && cd "$dir"
python3 -m venv . && bin/pip install -q --disable-pip-version-check persist-queue==1.1.0

bin/python > seen <<'PY'
import persistqueue

queue = persistqueue.UniqueAckQ("jobs")
for day in ("monday", "tuesday"):
    queue.put("report")
    print(day, "waiting:", queue.size)
    if queue.size:
        queue.ack(queue.get())
queue.clear_acked_data(keep_latest=0, max_delete=10)
queue.put("report")
print("after clear_acked_data, waiting:", queue.size)
PY
diff seen - <<'SEEN' && echo "unchanged"
monday waiting: 1
tuesday waiting: 0
after clear_acked_data, waiting: 1
SEEN
