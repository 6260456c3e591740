#!/usr/bin/env bash
# A monthly event that begins on 31 January moves to the 28th for ever, and the last day of the
# month is the last but one.
#
# By RFC 5545, the first rule has times only in months with 31 days. node-ical 0.26.1 and ts-ics
# 2.4.6 (both npm) continue from 28 February. For BYMONTHDAY=-1, ts-ics goes back one day too far.
# Expected: 01-31 03-31 05-31 for the first rule, and 01-31 02-28 03-31 04-30 05-31 for the second.
#
# Affects: people who schedule work for the end of the month from a calendar that these libraries
# read. It starts up to three days early.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
export TZ=UTC
npm install --silent --prefix . node-ical@0.26.1 rrule-temporal@1.6.0 ts-ics@2.4.6

cat > expand.mjs <<'END'
import ical from "node-ical";
import { convertIcsRecurrenceRule, extendByRecurrenceRule } from "ts-ics";

const start = new Date("2027-01-31T09:00:00Z");
const end = new Date("2027-06-01T00:00:00Z");
const days = (dates) => dates.map((date) => date.toISOString().slice(5, 10)).join(" ");
for (const value of ["FREQ=MONTHLY", "FREQ=MONTHLY;BYMONTHDAY=-1"]) {
  const event = `BEGIN:VEVENT\nUID:1\nDTSTART:20270131T090000Z\nRRULE:${value}\nEND:VEVENT`;
  const calendar = ical.sync.parseICS(`BEGIN:VCALENDAR\n${event}\nEND:VCALENDAR`);
  const instances = ical.expandRecurringEvent(calendar["1"], { from: start, to: end });
  console.log(value, "node-ical", days(instances.map((instance) => instance.start)));
  const rule = convertIcsRecurrenceRule(undefined, { value });
  console.log(value, "ts-ics", days(extendByRecurrenceRule(rule, { start, end })));
}
END

diff <(node expand.mjs) - <<'END'
FREQ=MONTHLY node-ical 01-31 02-28 03-28 04-28 05-28
FREQ=MONTHLY ts-ics 01-31 02-28 03-28 04-28 05-28
FREQ=MONTHLY;BYMONTHDAY=-1 node-ical 01-31 02-28 03-31 04-30 05-31
FREQ=MONTHLY;BYMONTHDAY=-1 ts-ics 02-27 03-30 04-29 05-30
END
