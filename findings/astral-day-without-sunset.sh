#!/usr/bin/env bash
# A job that runs at sunset in Reykjavik has no run on 17 June 2027, although the sun sets every
# night.
#
# In June, sunset there moves past midnight, from 23:59 on the 16th to 00:00 on the 18th. Of the two
# on the 28th, just after midnight and just before the next, astral 3.2 (PyPI), which Home Assistant
# uses, returns only the second.
# Expected: one sunset a day.
#
# Affects: people who schedule jobs at sunset where the sun sets around midnight. One day has an
# error instead of a time, and one sunset has no run.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q astral==3.2 tzdata==2026.6

cat > sunset.py <<'END'
from datetime import date
from zoneinfo import ZoneInfo
from astral import Observer
from astral.sun import sunset

for day in 16, 17, 18, 27, 28:
    try:
        time = sunset(Observer(64.147, -21.94), date(2027, 6, day), ZoneInfo("Atlantic/Reykjavik"))
        print(f"{time:%d %H:%M}")
    except ValueError as error:
        print(day, error)
END

diff <(py/bin/python sunset.py) - <<'END'
16 23:59
17 Unable to find a sunset time on the date specified
18 00:00
27 00:01
28 23:59
END
