#!/usr/bin/env bash
# A daily job for 09:00+01:00 and 15:00-05:00, twelve hours apart, is refused because the two times
# are "identical".
#
# scheduler 0.8.11 (PyPI) looks for duplicates by adding each time's offset instead of subtracting
# it.
# Expected: that pair is accepted, and 15:00+01:00 with 09:00-05:00 (both 14:00 UTC) is refused, as
# they are for a weekly job.
# Seen: for a daily job it is the other way round, and the job runs twice for 14:00 UTC.
#
# Affects: people who give one daily job times in several zones. A valid schedule is refused, and a
# duplicate time runs the job twice.
set -euo pipefail
dir=$(mktemp -d) && trap 'rm -rf "$dir"' EXIT && cd "$dir"
python3 -m venv . && bin/pip install -q --disable-pip-version-check scheduler==0.8.11 typeguard==4.8.0

bin/python > seen <<'PY'
from datetime import UTC, datetime, time
from scheduler import Scheduler, SchedulerError
from scheduler.trigger import Monday

for pair in ("09:00+01:00", "15:00-05:00"), ("15:00+01:00", "09:00-05:00"):
    times = [time.fromisoformat(text) for text in pair]
    for kind, timing in ("weekly", [Monday(t) for t in times]), ("daily", times):
        plan, runs = Scheduler(tzinfo=UTC), []
        try:
            job = getattr(plan, kind)(timing, lambda: runs.append(job.datetime), start=datetime(2026, 1, 5, tzinfo=UTC))
        except SchedulerError as error:
            print(kind, *pair, "refused:", error)
            continue
        plan.exec_jobs()
        plan.exec_jobs()
        print(kind, *pair, "runs:", ", ".join(f"{run.astimezone(UTC):%m-%d %H:%M}" for run in runs))
PY
diff seen - <<'SEEN' && echo "unchanged"
weekly 09:00+01:00 15:00-05:00 runs: 01-05 08:00, 01-05 20:00
daily 09:00+01:00 15:00-05:00 refused: Times that are effectively identical are not allowed.
weekly 15:00+01:00 09:00-05:00 refused: Times that are effectively identical are not allowed.
daily 15:00+01:00 09:00-05:00 runs: 01-05 14:00, 01-05 14:00
SEEN
