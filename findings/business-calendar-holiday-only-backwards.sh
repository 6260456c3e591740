#!/usr/bin/env bash
# One business day after Tuesday at 09:00 is Thursday. One business day before that is Wednesday,
# the holiday.
#
# business_calendar 0.2.1 (PyPI) keeps a holiday as its first instant, and compares whole timestamps
# with it. Counting forward passes that instant, but counting back stops nine hours short of it. At
# 09:00, the holiday is also a business day.
# Expected: Thu Tue False at both times.
#
# Affects: people who schedule a job some business days before a deadline with this library. The job
# can land on a holiday.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q business-calendar==0.2.1

cat > count.py <<'END'
from datetime import datetime
from business_calendar import Calendar

# The outer two holidays avoid a warning that the list is exhausted.
calendar = Calendar(holidays=["2027-01-01", "2027-01-06", "2027-12-24"])
for hour in 0, 9:
    later = calendar.addbusdays(datetime(2027, 1, 5, hour), 1)
    back = calendar.addbusdays(later, -1)
    print(f"{later:%H:%M %a} {back:%a}", calendar.isbusday(datetime(2027, 1, 6, hour)))
END

diff <(py/bin/python count.py) - <<'END'
00:00 Thu Tue False
09:00 Thu Wed True
END
