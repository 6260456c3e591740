#!/usr/bin/env bash
# A job "on Friday through Monday" runs on Saturdays only.
#
# For @breejs/later 4.2.0 (npm), which reads the schedules of Bree, a range that crosses the end of
# the week contains no day. The job then runs on the last one of the week. "After 10:00 pm and
# before 5:00 am" is midnight on every 500th day.
# Expected: four days a week, and every night.
#
# Affects: people who schedule Bree's jobs in words, over a weekend or a night. Most of the runs
# never happen.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
npm install --silent --prefix . @breejs/later@4.2.0

cat > next.mjs <<'END'
import later from "@breejs/later";

for (const text of ["on Monday through Friday", "on Friday through Monday", "after 10:00 pm and before 5:00 am"]) {
  const times = later.schedule(later.parse.text(text)).next(5, new Date("2027-01-01T00:00:00Z"));
  console.log(text, ...times.map((time) => time.toUTCString().slice(0, 16)));
}
END

diff <(node next.mjs) - <<'END'
on Monday through Friday Fri, 01 Jan 2027 Mon, 04 Jan 2027 Tue, 05 Jan 2027 Wed, 06 Jan 2027 Thu, 07 Jan 2027
on Friday through Monday Sat, 02 Jan 2027 Sat, 09 Jan 2027 Sat, 16 Jan 2027 Sat, 23 Jan 2027 Sat, 30 Jan 2027
after 10:00 pm and before 5:00 am Mon, 15 May 2028 Thu, 27 Sep 2029 Sun, 09 Feb 2031 Wed, 23 Jun 2032 Sat, 05 Nov 2033
END
