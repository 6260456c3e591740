#!/usr/bin/env bash
# A job described as "only on Monday" also runs on Sunday, Tuesday and Thursday.
#
# Airflow describes schedules with cron-descriptor and computes them with croniter. For
# cron-descriptor 2.3.21 (PyPI), both day fields must match if one begins with *, as in Vixie's
# cron. For croniter 8.0.0 (PyPI), one match is enough.
# Expected: "or on Monday", as for the same days written as a range.
#
# Affects: people who check a schedule by its description, as Airflow shows it. The job runs on days
# that the description excludes.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q cron-descriptor==2.3.21 croniter==8.0.0

cat > describe.py <<'END'
from datetime import datetime
from cron_descriptor import get_description
from croniter import croniter

for text in "0 12 */2 * MON", "0 12 1-31/2 * MON":
    runs = croniter(text, datetime(2027, 1, 1, 13))
    print(get_description(text), *(f"{runs.get_next(datetime):%a%d}" for _ in range(4)), sep="; ")
END

diff <(py/bin/python describe.py) - <<'END'
At 12:00 PM, every 2 days, only on Monday; Sun03; Mon04; Tue05; Thu07
At 12:00 PM, every 2 days, between day 1 and 31 of the month, or on Monday; Sun03; Mon04; Tue05; Thu07
END
