#!/usr/bin/env bash
# From 1 February, a delay of 31 days ends before one of 30 days. A delay of one week ends at once.
#
# Day.js 1.11.23 (npm) splits a duration into months of 30 days and 10 hours, and a rest. It then
# adds these months as months of the calendar. It reads the weeks of `P1W`, but does not add them.
# Expected: 03-03 00:00, 03-04 00:00 and 02-08 00:00.
#
# Affects: people who compute the due time of a delayed job with Day.js's durations. The job can
# start days early, or at once.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
export TZ=UTC
npm install --silent --prefix . dayjs@1.11.23

cat > add.cjs <<'END'
const dayjs = require("dayjs");
dayjs.extend(require("dayjs/plugin/duration"));

for (const delay of [[30, "days"], [31, "days"], ["P1W"]]) {
  const duration = dayjs.duration(...delay);
  console.log(...delay, "|", duration.asHours(), "hours |", dayjs("2027-02-01").add(duration).format("MM-DD HH:mm"));
}
END

diff <(node add.cjs) - <<'END'
30 days | 720 hours | 03-03 00:00
31 days | 744 hours | 03-01 14:00
P1W | 168 hours | 02-01 00:00
END
