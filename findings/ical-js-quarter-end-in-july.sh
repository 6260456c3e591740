#!/usr/bin/env bash
# The second quarter ends on 30 June in the first year, and on 1 July in all later years.
#
# The last day of each quarter is a yearly rule here. From its second year on, ical.js 2.2.1 (npm),
# which Thunderbird uses, is a day late in months of 30 days. "The 20th Monday of the year", an
# example in RFC 5545, is a weekly event for it.
# Expected: 06-30 and 09-30 in both years, and 1997-05-19 1998-05-18 1999-05-17.
#
# Affects: people who schedule jobs by a yearly rule that ical.js expands. A job for the end of a
# quarter runs in the next quarter, and a yearly job every week.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
npm install --silent --prefix . ical.js@2.2.1

cat > expand.mjs <<'END'
import ICAL from "ical.js";

const expand = (rule, start, count) => {
  const days = ICAL.Recur.fromString(rule).iterator(ICAL.Time.fromString(start));
  console.log(...Array.from({ length: count }, () => String(days.next())));
};
expand("FREQ=YEARLY;BYMONTH=3,6,9,12;BYMONTHDAY=-1", "2027-03-31", 8);
expand("FREQ=YEARLY;BYDAY=20MO", "1997-05-19", 3);
END

diff <(node expand.mjs) - <<'END'
2027-03-31 2027-06-30 2027-09-30 2027-12-31 2028-03-31 2028-07-01 2028-10-01 2028-12-31
1997-05-19 1997-05-26 1997-06-02
END
