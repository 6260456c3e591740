#!/usr/bin/env bash
# A series of Wednesdays begins on a Friday.
#
# The rule selects the second of Monday, Wednesday and Friday in each week, from Wednesday, 6
# January 2027. By RFC 5545, the days are counted from the start of the week. python-dateutil 4.0.0
# (PyPI), rrule 2.8.1 and rrule-rust 3.1.1 (npm) count those of the first week from the start of the
# series. Of the four, only rrule-temporal 2.3.0 (npm) starts on the right day.
# Expected: 01-06 01-13 01-20.
#
# Affects: people who schedule jobs by a weekly rule with BYSETPOS that starts in the middle of a
# week. The first run is on the wrong day.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q python-dateutil==4.0.0
npm install --silent --prefix . rrule@2.8.1 rrule-rust@3.1.1 rrule-temporal@2.3.0

printf 'DTSTART:20270106T090000Z\nRRULE:FREQ=WEEKLY;BYDAY=MO,WE,FR;BYSETPOS=2;COUNT=3' > rule
cat > expand.py <<'END'
from dateutil.rrule import rrulestr

with open("rule") as file:
    print("python-dateutil", *(f"{time:%m-%d}" for time in rrulestr(file.read())))
END
cat > expand.mjs <<'END'
import { readFileSync } from "node:fs";
import rrule from "rrule";
import rust from "rrule-rust";
import { RRuleTemporal } from "rrule-temporal";

const rule = readFileSync("rule", "utf8");
const series = {
  rrule: rrule.rrulestr(rule).all().map((time) => time.toISOString()),
  "rrule-rust": rust.RRuleSet.fromString(rule).all().map((time) => time.toDate().toISOString()),
  "rrule-temporal": new RRuleTemporal({ rruleString: rule }).all().map(String),
};
for (const [library, times] of Object.entries(series)) console.log(library, ...times.map((time) => time.slice(5, 10)));
END

diff <(py/bin/python expand.py && node expand.mjs) - <<'END'
python-dateutil 01-08 01-13 01-20
rrule 01-08 01-13 01-20
rrule-rust 01-08 01-13 01-20
rrule-temporal 01-06 01-13 01-20
END
