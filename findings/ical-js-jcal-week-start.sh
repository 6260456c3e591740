#!/usr/bin/env bash
# A whole calendar is refused because one of its rules says on which day a week begins.
#
# ical.js 2.2.1 (npm) writes jCal, the JSON form of iCalendar. The weekdays of BYDAY are text in it,
# but WKST is a number, 1 for Sunday. icalendar 7.3.3 (PyPI) reads weekdays only as text.
# Expected: "wkst": "SU", and one event in each calendar.
#
# Affects: people who pass calendars as jCal from JavaScript to a scheduler in Python. One rule with
# WKST makes the whole calendar unreadable.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q icalendar==7.3.3
npm install --silent --prefix . ical.js@2.2.1

cat > write.mjs <<'END'
import ICAL from "ical.js";

const event = (rule) => `BEGIN:VEVENT\nUID:1\nDTSTAMP:20270101T000000Z\nDTSTART:20270105T090000Z\nRRULE:${rule}\nEND:VEVENT`;
for (const rule of ["FREQ=WEEKLY;INTERVAL=2;BYDAY=SU,TU", "FREQ=WEEKLY;INTERVAL=2;BYDAY=SU,TU;WKST=SU"]) {
  const text = `BEGIN:VCALENDAR\nVERSION:2.0\nPRODID:-//example//EN\n${event(rule)}\nEND:VCALENDAR`;
  console.log(JSON.stringify(ICAL.parse(text)));
}
END
cat > read.py <<'END'
import json
import sys
from icalendar import Calendar, JCalParsingError

for line in sys.stdin:
    [event] = json.loads(line)[2]
    print(json.dumps(event[1][-1][3]))
    try:
        print(len(Calendar.from_jcal(line).events))
    except JCalParsingError as error:
        print(error)
END

diff <(node write.mjs | py/bin/python read.py) - <<'END'
{"freq": "WEEKLY", "interval": 2, "byday": ["SU", "TU"]}
1
{"freq": "WEEKLY", "interval": 2, "byday": ["SU", "TU"], "wkst": 1}
[2][0][1][3][3]["wkst"] in vWeekday: The value must be a string. Got value: 1
END
