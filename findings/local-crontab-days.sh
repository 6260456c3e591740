#!/usr/bin/env bash
# A job for each Monday, converted to UTC, runs on 113 days of the year.
#
# local-crontab 0.3.0 (PyPI) writes several lines, because clocks change. Those for March and
# November have a range of days beside the weekday, and cron runs a job if one of the two matches.
# cronsim 2.9 (PyPI) counts by the rules of Debian's cron. A job for 09:30 in India is converted to
# 03:30 instead of 04:00, because only the hours are converted.
# Expected: 52 days, and 0 4 * * *.
#
# Affects: people who convert schedules with local-crontab for a cron that runs in UTC. A weekly job
# runs daily in March and November, and a job in India half an hour early.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q local-crontab==0.3.0 cron-converter==2.0.3 python-dateutil==2.9.0.post0 cronsim==2.9

cat > convert.py <<'END'
from datetime import datetime, timezone
from itertools import takewhile
from cronsim import CronSim
from local_crontab import Converter

lines = Converter("0 10 * * MON", "America/New_York", 2027).to_utc_crons()
print(*lines, sep="\n")
start = datetime(2026, 12, 31, 23, 59, tzinfo=timezone.utc)
runs = {run for line in lines for run in takewhile(lambda run: run.year == 2027, CronSim(line, start))}
print(len(runs), "days")
print(*Converter("30 9 * * *", "Asia/Kolkata", 2027).to_utc_crons())
END

diff <(py/bin/python convert.py) - <<'END'
0 15 * 1-2 1
0 15 1-13 3 1
0 14 14-31 3 1
0 14 * 4-10 1
0 14 1-6 11 1
0 15 7-30 11 1
0 15 * 12 1
113 days
30 3 * * *
END
