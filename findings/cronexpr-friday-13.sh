#!/usr/bin/env bash
# A schedule for Friday the 13th has a run on Monday, 14 August 2028.
#
# For cronexpr 0.30.0 (PyPI), which contains the C library supertinycron, both day fields must
# match. In leap years, it adds days that match neither. From 2027 to 2059, no other year has one.
# Expected: only Fridays.
#
# Affects: people who schedule a job by both day and weekday with cronexpr. In a leap year, it can
# run on a day that matches neither.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q cronexpr==0.30.0

cat > next.py <<'END'
from datetime import datetime, timezone
import cronexpr

run = datetime(2027, 1, 1, tzinfo=timezone.utc)
for _ in range(4):
    run = cronexpr.next_fire("0 0 13 * FRI", run)
    print(f"{run:%a %Y-%m-%d}")
END

diff <(py/bin/python next.py) - <<'END'
Fri 2027-08-13
Mon 2028-08-14
Fri 2028-10-13
Fri 2029-04-13
END
