#!/usr/bin/env bash
# A job runs every midnight, and also on Tuesdays at 15:00. After the first Tuesday, it runs every
# day at 15:00, and never at midnight.
#
# OrTrigger of APScheduler 3.11.4 (PyPI) tells each of its triggers the last run of the job, and an
# interval counts on from there. Of two single dates, the second never comes, because its trigger
# takes the first run for its own.
# Expected: midnight on Wednesday and Thursday, and both dates.
#
# Affects: people who combine triggers in APScheduler. The job moves to another time of day, or
# loses a run.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
export TZ=UTC
python3 -m venv py
py/bin/pip install -q apscheduler==3.11.4

cat > next.py <<'END'
from datetime import datetime, timezone
from apscheduler.triggers.combining import OrTrigger
from apscheduler.triggers.cron import CronTrigger
from apscheduler.triggers.date import DateTrigger
from apscheduler.triggers.interval import IntervalTrigger

monday = datetime(2027, 1, 4, tzinfo=timezone.utc)
for triggers in (
    [IntervalTrigger(days=1, start_date=monday), CronTrigger(day_of_week="tue", hour=15)],
    [DateTrigger(monday), DateTrigger(monday.replace(day=6))],
):
    trigger = OrTrigger(triggers)
    runs = [trigger.get_next_fire_time(None, monday)]
    while len(runs) < 5 and (run := trigger.get_next_fire_time(runs[-1], runs[-1])):
        runs.append(run)
    print(*(f"{run:%a %H:%M}" for run in runs), sep=", ")
END

diff <(py/bin/python next.py) - <<'END'
Mon 00:00, Tue 00:00, Tue 15:00, Wed 15:00, Thu 15:00
Mon 00:00
END
