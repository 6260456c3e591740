#!/usr/bin/env bash
# A job for Monday, Wednesday and Friday, converted for Quartz, runs on Monday and Thursday.
#
# Quartz counts weekdays from 1 instead of 0. cron-to-quartz 1.4.9 (npm) adds one to each digit of
# that field, also to a step. Sunday, if written as 7, becomes a day 8.
# Expected: 2-6/2, */2 and 1.
#
# Affects: people who move cron jobs to Quartz with this converter. The jobs get other weekdays, or
# a weekday that does not exist.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
npm install --silent --prefix . cron-to-quartz@1.4.9

cat > convert.cjs <<'END'
const converter = require("cron-to-quartz");

for (const line of ["0 9 * * 1-5/2", "0 9 * * */2", "0 9 * * 7"]) console.log(line, "|", ...converter.getQuartz(line).flat());
END

diff <(node convert.cjs) - <<'END'
0 9 * * 1-5/2 | 0 0 9 ? * 2-6/3 *
0 9 * * */2 | 0 0 9 ? * */3 *
0 9 * * 7 | 0 0 9 ? * 8 *
END
