#!/usr/bin/env bash
# Asked for the previous run of a nightly job after a clock change, two libraries skip a run that
# they give when counting forwards.
#
# The job is "30 2 * * *" in Berlin. cron-parser 5.10.7 (npm) runs it at 03:30 on the day that has
# no 02:30, but at noon its previous run is still that of the day before. cronsim 2.9 (PyPI) runs it
# at the first 02:30 of the night that has two, and overlooks that run when asked at the second
# 02:15. It finds it again at the second 02:45.
# Expected: the same run in both directions.
#
# Affects: people who detect or catch up missed runs by asking for the previous run. After a clock
# change, they check the run of the day before.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
export TZ=UTC
python3 -m venv py
py/bin/pip install -q cronsim==2.9 tzdata==2026.6
npm install --silent --prefix . cron-parser@5.10.7

cat > spring.cjs <<'END'
const { CronExpressionParser } = require("cron-parser");

const from = (currentDate) => CronExpressionParser.parse("30 2 * * *", { tz: "Europe/Berlin", currentDate });
console.log("cron-parser forwards", from("2027-03-27T12:00:00+01:00").next().toISOString());
console.log("cron-parser back from noon", from("2027-03-28T12:00:00+02:00").prev().toISOString());
END

cat > autumn.py <<'END'
from datetime import datetime
from zoneinfo import ZoneInfo

from cronsim import CronSim


def run(start, reverse):
    start = datetime.fromisoformat(start).astimezone(ZoneInfo("Europe/Berlin"))
    return next(CronSim("30 2 * * *", start, reverse=reverse)).isoformat()


print("cronsim forwards", run("2027-10-30T12:00+02:00", False))
for time in "02:45+02:00", "02:15+01:00", "02:45+01:00":
    print("cronsim back from", time, run(f"2027-10-31T{time}", True))
END

diff <(node spring.cjs && py/bin/python autumn.py) - <<'END'
cron-parser forwards 2027-03-28T01:30:00.000Z
cron-parser back from noon 2027-03-27T01:30:00.000Z
cronsim forwards 2027-10-31T02:30:00+02:00
cronsim back from 02:45+02:00 2027-10-31T02:30:00+02:00
cronsim back from 02:15+01:00 2027-10-30T02:30:00+02:00
cronsim back from 02:45+01:00 2027-10-31T02:30:00+02:00
END
