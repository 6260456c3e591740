#!/usr/bin/env bash
# A job for each 31st also runs on 3 March with one library, and once in twelve years with another.
#
# Both read the cron expressions of Quartz and AWS. In shorter months, aws-cron-parser 1.1.12 (npm)
# takes the 31st for a day of the next month. cron-schedule-triggers 0.0.11 (PyPI) finds only
# January, and only every twelfth one.
# Expected: 31 January, March, May and July.
#
# Affects: people who compute the runs of a Quartz or AWS schedule for the 31st with these
# libraries. They get runs on wrong days, or lose nearly all runs.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
export TZ=UTC
python3 -m venv py
py/bin/pip install -q cron-schedule-triggers==0.0.11
npm install --silent --prefix . aws-cron-parser@1.1.12

cat > next.py <<'END'
from cstriggers.core.trigger import QuartzCron

cron = QuartzCron(schedule_string="0 0 12 31 * ? *", start_date="2027-01-01T00:00:00")
print("cron-schedule-triggers", *(run[:10] for run in cron.next_triggers(number_of_triggers=4, isoformat=True)))
END
cat > next.cjs <<'END'
const { parse, next } = require("aws-cron-parser");

const cron = parse("0 12 31 * ? *");
const runs = [new Date("2027-01-01T00:00:00Z")];
while (runs.length < 5) runs.push(next(cron, runs.at(-1)));
console.log("aws-cron-parser", ...runs.slice(1).map((run) => run.toISOString().slice(0, 10)));
END

diff <(py/bin/python next.py && node next.cjs) - <<'END'
cron-schedule-triggers 2027-01-31 2039-01-31 2051-01-31 2063-01-31
aws-cron-parser 2027-01-31 2027-03-03 2027-03-31 2027-05-01
END
