#!/usr/bin/env bash
# A crontab line runs on 88 days of the year. After it was read and written again, it runs on 7.
#
# cron-parser 5.10.7 and cron-converter 2.1.0 (both npm) shorten the days 1,11,21,31 to */10. For
# Debian's cron, a day field that begins with a star must match together with the weekday, not
# instead of it. cronsim 2.9 (PyPI) counts by these rules.
# Expected: the same number of days each time.
#
# Affects: people who edit crontabs with a tool that writes lines through one of these libraries. A
# job with both days and a weekday can lose most of its runs.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
export TZ=UTC
python3 -m venv py
py/bin/pip install -q cronsim==2.9
npm install --silent --prefix . cron-parser@5.10.7 cron-converter@2.1.0

cat > write.cjs <<'END'
const { CronExpressionParser } = require("cron-parser");
const { arrayToString, stringToArray } = require("cron-converter");

const line = "0 9 1,11,21,31 * 1";
console.log("given", line);
console.log("cron-parser", CronExpressionParser.parse(line).stringify());
console.log("cron-converter", arrayToString(stringToArray(line)));
END
cat > count.py <<'END'
import itertools, sys
from datetime import datetime
from cronsim import CronSim

for text in sys.stdin:
    name, line = text.strip().split(" ", 1)
    runs = itertools.takewhile(lambda run: run.year == 2027, CronSim(line, datetime(2027, 1, 1)))
    print(name, line, "|", len(list(runs)), "days")
END

diff <(node write.cjs | py/bin/python count.py) - <<'END'
given 0 9 1,11,21,31 * 1 | 88 days
cron-parser 0 9 */10 * 1 | 7 days
cron-converter 0 9 */10 * 1 | 7 days
END
