#!/usr/bin/env bash
# A job for every third month runs each month if the months have names.
#
# APScheduler 3.11.4 (PyPI) reads a name or a range of names, and ignores the rest of the field
# without an error. So the step of `jan-dec/3` is lost, and `mon#2`, the second Monday in other
# crons, is every Monday.
# Expected: the same days for names as for numbers, and the second Monday or an error.
#
# Affects: people who move crontab lines with names of months or weekdays to APScheduler. Their jobs
# run too often, without an error.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
export TZ=UTC
python3 -m venv py
py/bin/pip install -q apscheduler==3.11.4

cat > next.py <<'END'
from datetime import datetime, timezone
from apscheduler.triggers.cron import CronTrigger

for line in "0 9 1 1-12/3 *", "0 9 1 jan-dec/3 *", "0 9 * * mon#2":
    trigger = CronTrigger.from_crontab(line, timezone.utc)
    runs = [trigger.get_next_fire_time(None, datetime(2027, 1, 1, tzinfo=timezone.utc))]
    while len(runs) < 4:
        runs.append(trigger.get_next_fire_time(runs[-1], runs[-1]))
    print(line, "|", *(f"{run:%m-%d}" for run in runs))
END

diff <(py/bin/python next.py) - <<'END'
0 9 1 1-12/3 * | 01-01 04-01 07-01 10-01
0 9 1 jan-dec/3 * | 01-01 02-01 03-01 04-01
0 9 * * mon#2 | 01-04 01-11 01-18 01-25
END
