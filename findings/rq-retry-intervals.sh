#!/usr/bin/env bash
# rq 3.1.0 (PyPI): the same Retry object means different pauses, depending on whether enqueue() gets
# it or the job returns it.
#
# Expected: with more retries than intervals, the last interval is repeated: 10, 60, 60, 60 seconds.
# Seen: so it is for a job that returns Retry(max=4, interval=[10, 60]). For one that was queued
# with it and raises, the first interval is repeated, and the long pause comes last: 10, 10, 10, 60
# seconds.
#
# Affects: people who give RQ's `enqueue()` more retries than intervals. The retries follow each
# other faster than intended, and are used up sooner.
set -euo pipefail
dir=$(mktemp -d) && trap 'rm -rf "$dir"' EXIT && cd "$dir"
python3 -m venv . && bin/pip install -q --disable-pip-version-check rq==3.1.0 redis==5.3.1 fakeredis==2.41.0

cat > jobs.py <<'PY'
from rq import Retry

def rule():
    return Retry(max=4, interval=[10, 60])

def raises():
    raise ValueError

def returns():
    return rule()
PY
PYTHONPATH=. bin/python > seen <<'PY'
import logging
from datetime import datetime, timezone
from fakeredis import FakeStrictRedis
from rq import Queue, SimpleWorker
import jobs

logging.disable()
for label, options in (("raises", {"retry": jobs.rule()}), ("returns", {})):
    queue = Queue(connection=FakeStrictRedis())
    job, pauses = queue.enqueue(getattr(jobs, label), **options), []
    for _ in range(4):
        SimpleWorker([queue], connection=queue.connection).work(burst=True)
        planned = queue.scheduled_job_registry.get_scheduled_time(job)
        pauses.append(round((planned - datetime.now(timezone.utc)).seconds, -1))
        queue.scheduled_job_registry.remove(job)
        job.refresh()
        queue.enqueue_job(job)  # Do not wait for it.
    print(label, pauses)
PY
diff seen - <<'SEEN' && echo "unchanged"
raises [10, 10, 10, 60]
returns [10, 60, 60, 60]
SEEN
