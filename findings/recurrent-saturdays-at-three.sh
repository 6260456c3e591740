#!/usr/bin/env bash
# "Every Saturday at 10 am and 3 pm" is every third Saturday at 10.
#
# recurrent 0.4.1 (PyPI) turns English into rules of RFC 5545, and takes the 3 for the interval.
# "Every day except Friday" leaves out one Friday, the next one; only "Fridays" means all.
# Expected: BYHOUR=10,15, and the same rule for "Friday" and "Fridays".
#
# Affects: people who write schedules in English for recurrent. The job loses most of its runs, or
# runs on days that they have excluded.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q recurrent==0.4.1 parsedatetime==2.6 python-dateutil==2.9.0.post0

cat > parse.py <<'END'
from datetime import datetime
from recurrent import RecurringEvent

for text in "every Saturday at 10 am and 3 pm", "every day except Friday", "every day except Fridays":
    print(text, *RecurringEvent(now_date=datetime(2027, 1, 1, 8)).parse(text).split(), sep="\n  ")
END

diff <(py/bin/python parse.py) - <<'END'
every Saturday at 10 am and 3 pm
  RRULE:BYDAY=SA;BYHOUR=10;BYMINUTE=0;INTERVAL=3;FREQ=WEEKLY
every day except Friday
  RRULE:INTERVAL=1;FREQ=DAILY
  EXDATE:20270108T080000
every day except Fridays
  RRULE:INTERVAL=1;FREQ=DAILY
  EXRULE:BYDAY=FR;INTERVAL=1;FREQ=WEEKLY
END
