#!/usr/bin/env bash
# A night shift from 22:00 to 06:00 has eight hours of work if you count from 21:00, and none if you count from 22:00.
#
# businesstimedelta 1.0.1 (PyPI) overlooks a night shift that has begun, and goes on with the next one. For businesstime 0.3.0 (PyPI), a day
# from 09:00 to 17:00 has no hours of work if you count from one evening to the next.
# Expected: 8 hours each time.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q businesstimedelta==1.0.1 businesstime==0.3.0

cat > hours.py <<'END'
from datetime import datetime, time
from businesstime import BusinessTime
from businesstimedelta import WorkDayRule

night = WorkDayRule(start_time=time(22), end_time=time(6))
for hour in 21, 22:
    print("businesstimedelta from", hour, "|", night.difference(datetime(2027, 1, 4, hour), datetime(2027, 1, 5, 6)).hours)
day = BusinessTime(business_hours=(time(9), time(17)))
for start in datetime(2027, 1, 5, 8), datetime(2027, 1, 4, 18):
    print("businesstime from", start.hour, "|", day.businesstime_hours(start, datetime(2027, 1, 5, 18)))
END

diff <(py/bin/python hours.py) - <<'END'
businesstimedelta from 21 | 8
businesstimedelta from 22 | 0
businesstime from 8 | 8:00:00
businesstime from 18 | 0:00:00
END
