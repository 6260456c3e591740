#!/usr/bin/env bash
# A job for Chinese New Year runs a day late in 2027, and a day early in 2030.
#
# Its rule is the example of RFC 7529, RSCALE=CHINESE;FREQ=YEARLY. Node.js 26.10.0 has two Chinese
# calendars: Temporal has the right days, and Intl others. rrule-temporal 2.3.0 (both npm) brings
# its own Temporal, which asks Intl.
# Expected: the same days from both.
#
# Affects: people who schedule jobs or holidays by the Chinese calendar in Node.js. In some years,
# the day is off by one.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
npm install --silent --prefix . node@26.10.0 rrule-temporal@2.3.0

cat > days.mjs <<'END'
import { RRuleTemporal } from "rrule-temporal";

const rule = new RRuleTemporal({ rruleString: "DTSTART;VALUE=DATE:20260217\nRRULE:RSCALE=CHINESE;FREQ=YEARLY;COUNT=5" });
console.log("rrule-temporal", ...rule.all().map((time) => String(time).slice(0, 10)));
const newYear = (year) => Temporal.PlainDate.from({ calendar: "chinese", year, month: 1, day: 1 });
console.log("Temporal", ...[2026, 2027, 2028, 2029, 2030].map((year) => String(newYear(year)).slice(0, 10)));
console.log("Intl", newYear(2027).toLocaleString("en-u-ca-chinese", { month: "long", day: "numeric" }));
END

diff <(node_modules/.bin/node days.mjs) - <<'END'
rrule-temporal 2026-02-17 2027-02-07 2028-01-26 2029-02-13 2030-02-02
Temporal 2026-02-17 2027-02-06 2028-01-26 2029-02-13 2030-02-03
Intl Twelfth Month 30
END
