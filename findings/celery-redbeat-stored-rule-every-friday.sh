#!/usr/bin/env bash
# A job for the last Friday of each month runs every Friday once it is stored, and in summer an hour
# late.
#
# celery-redbeat 2.4.2 (PyPI) keeps the schedules of Celery in Redis, as JSON. It writes a weekday
# without its number in the month, and a time zone as the offset of the first day.
# Expected: the same times before and after.
#
# Affects: people who schedule Celery tasks by a recurrence rule with RedBeat. A monthly job runs
# every week, and at the wrong hour after a clock change.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
export TZ=UTC
python3 -m venv py
py/bin/pip install -q celery-redbeat==2.4.2 celery==5.7.0 tzdata==2026.6

cat > store.py <<'END'
import json
from datetime import datetime
from zoneinfo import ZoneInfo
from dateutil.rrule import FR
from redbeat.decoder import RedBeatJSONDecoder, RedBeatJSONEncoder
from redbeat.schedules import rrule

berlin = ZoneInfo("Europe/Berlin")
given = rrule("MONTHLY", dtstart=datetime(2027, 1, 29, 9, tzinfo=berlin), byweekday=FR(-1))
stored = json.loads(json.dumps(given, cls=RedBeatJSONEncoder), cls=RedBeatJSONDecoder)
for name, schedule in ("given", given), ("stored", stored):
    runs = schedule.rrule.xafter(datetime(2027, 7, 1, tzinfo=berlin), count=3)
    print(name, ", ".join(f"{run.astimezone(berlin):%m-%d %H:%M}" for run in runs))
END

diff <(py/bin/python store.py) - <<'END'
given 07-30 09:00, 08-27 09:00, 09-24 09:00
stored 07-02 10:00, 07-09 10:00, 07-16 10:00
END
