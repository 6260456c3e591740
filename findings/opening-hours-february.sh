#!/usr/bin/env bash
# What is open from 1 to 28 February is closed all month, except in leap years.
#
# Both libraries read the opening hours of OpenStreetMap. opening_hours 3.15.0 (npm) has no days for
# a range in February that ends with the last day of the month. Ranges to the 27th work, and so do
# other months. opening-hours-py 2.1.4 (PyPI) reads both ranges correctly.
# Expected: 28 days from both.
#
# Affects: people who limit jobs to a window that is written as opening hours. A window that ends on
# 28 February opens only in leap years.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q opening-hours-py==2.1.4
npm install --silent --prefix . opening_hours@3.15.0

cat > count.py <<'END'
from datetime import datetime, timedelta
from opening_hours import OpeningHours

for text in ["Feb 1-27 10:00-12:00", "Feb 1-28 10:00-12:00"]:
    hours = OpeningHours(text)
    for year in 2027, 2028:
        days = [datetime(year, 1, 1, 11) + timedelta(day) for day in range(365)]
        print("opening-hours-py", year, text, sum(hours.is_open(day) for day in days))
END
cat > count.cjs <<'END'
const OpeningHours = require("opening_hours");

for (const text of ["Feb 1-27 10:00-12:00", "Feb 1-28 10:00-12:00"]) {
  const hours = new OpeningHours(text);
  for (const year of [2027, 2028]) {
    const days = [...Array(365).keys()].map((day) => new Date(year, 0, 1 + day, 11));
    console.log("opening_hours", year, text, days.filter((day) => hours.getState(day)).length);
  }
}
END

diff <(py/bin/python count.py && node count.cjs) - <<'END'
opening-hours-py 2027 Feb 1-27 10:00-12:00 27
opening-hours-py 2028 Feb 1-27 10:00-12:00 27
opening-hours-py 2027 Feb 1-28 10:00-12:00 28
opening-hours-py 2028 Feb 1-28 10:00-12:00 28
opening_hours 2027 Feb 1-27 10:00-12:00 27
opening_hours 2028 Feb 1-27 10:00-12:00 27
opening_hours 2027 Feb 1-28 10:00-12:00 0
opening_hours 2028 Feb 1-28 10:00-12:00 28
END
