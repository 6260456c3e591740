#!/usr/bin/env bash
# A rule for the last Friday but one is described as "on last Friday".
#
# rrule-temporal 2.3.0 (npm) computes the right days. Its text names the last weekday or day of the
# month for every negative number.
# Expected: a text that tells -2 from -1.
#
# Affects: people who check a job's recurrence rule by this description. They approve a schedule
# that runs on other days.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
npm install --silent --prefix . rrule-temporal@2.3.0

cat > describe.mjs <<'END'
import { RRuleTemporal } from "rrule-temporal";
import { toText } from "rrule-temporal/totext";

for (const rule of ["BYDAY=-1FR", "BYDAY=-2FR", "BYMONTHDAY=-1", "BYMONTHDAY=-7"]) {
  const schedule = new RRuleTemporal({ rruleString: `DTSTART:20270101T090000Z\nRRULE:FREQ=MONTHLY;${rule};COUNT=1` });
  console.log(rule, String(schedule.all()[0]).slice(0, 10), toText(schedule));
}
END

diff <(node describe.mjs) - <<'END'
BYDAY=-1FR 2027-01-29 every month on last Friday at 9 AM UTC for 1 time
BYDAY=-2FR 2027-01-22 every month on last Friday at 9 AM UTC for 1 time
BYMONTHDAY=-1 2027-01-31 every month on the last day of the month at 9 AM UTC for 1 time
BYMONTHDAY=-7 2027-01-25 every month on the last day of the month at 9 AM UTC for 1 time
END
