#!/usr/bin/env bash
# A job for the weekdays 0-7 runs only on Sundays with one library. With another, a job for 5-7
# never runs on a Sunday.
#
# In a crontab, both 0 and 7 are Sunday. Both libraries read a single 7 so. cronosjs 1.7.1 also
# turns the range 0-7 into 0-0. @datasert/cronjs-matcher 1.4.0 (both npm) loses the 7 at the end of
# a range.
# Expected: Sun; Fri Sat Sun; all seven days.
#
# Affects: people who move crontab lines with a range of weekdays that ends in 7 to these libraries.
# Their jobs skip days without an error.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
export TZ=UTC
npm install --silent --prefix . cronosjs@1.7.1 @datasert/cronjs-matcher@1.4.0

cat > days.cjs <<'END'
const { CronosExpression } = require("cronosjs");
const { getFutureMatches } = require("@datasert/cronjs-matcher");

const libraries = {
  cronosjs: (line, time) => CronosExpression.parse(line).nextDate(time),
  "cronjs-matcher": (line, time) => new Date(getFutureMatches(line, { startAt: time.toISOString(), matchCount: 1 })[0]),
};
const week = [4, 5, 6, 7, 8, 9, 10].map((day) => new Date(2027, 0, day));
for (const [library, next] of Object.entries(libraries)) {
  for (const field of ["7", "5-7", "0-7"]) {
    const days = week.filter((day) => next(`0 9 * * ${field}`, day).getDate() === day.getDate());
    console.log(library, field, ...days.map((day) => day.toDateString().slice(0, 3)));
  }
}
END

diff <(node days.cjs) - <<'END'
cronosjs 7 Sun
cronosjs 5-7 Fri Sat Sun
cronosjs 0-7 Sun
cronjs-matcher 7 Sun
cronjs-matcher 5-7 Fri Sat
cronjs-matcher 0-7 Mon Tue Wed Thu Fri Sat Sun
END
