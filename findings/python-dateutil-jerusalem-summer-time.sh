#!/usr/bin/env bash
# Jerusalem's summer time begins a day early in 2027, and six days late in 2029.
#
# By the time zone database, it begins 26 hours after the start of the fourth Thursday in March.
# tz.tzstr() of python-dateutil 4.0.0 (PyPI) reads the same rule, but goes 26 hours into March
# first, and looks for the Thursday from there.
# Expected: the same days from both.
#
# Affects: people who schedule jobs in Israel's time and give dateutil the zone as a TZ string. For
# up to six days in March, the jobs are off by an hour.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q python-dateutil==4.0.0 tzdata==2026.6

cat > change.py <<'END'
from datetime import datetime, timedelta, timezone
from importlib.resources import files
from zoneinfo import ZoneInfo
from dateutil.tz import tzstr

*_, rule = files("tzdata").joinpath("zoneinfo", "Asia", "Jerusalem").read_bytes().decode("latin-1").splitlines()
print(rule)
for zone in ZoneInfo("Asia/Jerusalem"), tzstr(rule):
    for year in 2027, 2028, 2029:
        days = (datetime(year, 3, 1, 12, tzinfo=timezone.utc) + timedelta(day) for day in range(31))
        first = next(day for day in days if day.astimezone(zone).hour == 15)
        print(type(zone).__name__, f"{first:%a %Y-%m-%d}")
END

diff <(py/bin/python change.py) - <<'END'
IST-2IDT,M3.4.4/26,M10.5.0
ZoneInfo Fri 2027-03-26
ZoneInfo Fri 2028-03-24
ZoneInfo Fri 2029-03-23
tzstr Thu 2027-03-25
tzstr Thu 2028-03-23
tzstr Thu 2029-03-29
END
