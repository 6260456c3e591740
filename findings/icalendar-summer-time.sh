#!/usr/bin/env bash
# A summer meeting in Berlin is an hour late where ical.js reads what icalendar has written.
#
# icalendar 7.3.3 (PyPI) lists all clock changes of a zone in one RDATE. ical.js 2.2.1 (npm) reads
# only the first value of that list, so that its Berlin has no summer time after 1981.
# Expected: 07:00Z from both.
#
# Affects: people who publish a schedule with icalendar, or read such a calendar with ical.js.
# Events in summer are an hour late.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q icalendar==7.3.3
npm install --silent --prefix . ical.js@2.2.1

cat > write.py <<'END'
from datetime import datetime, timezone
from zoneinfo import ZoneInfo
from icalendar import Calendar, Event

meeting = Event()
meeting.add("dtstart", datetime(2027, 7, 15, 9, tzinfo=ZoneInfo("Europe/Berlin")))
calendar = Calendar()
calendar.add_component(meeting)
calendar.add_missing_timezones()
with open("meeting.ics", "wb") as file:
    file.write(calendar.to_ical())
read = Calendar.from_ical(calendar.to_ical()).events[0]
print(f"icalendar {read.start.astimezone(timezone.utc):%H:%MZ}")
END
cat > read.mjs <<'END'
import { readFileSync } from "node:fs";
import ICAL from "ical.js";

const calendar = new ICAL.Component(ICAL.parse(readFileSync("meeting.ics", "utf8")));
const start = calendar.getFirstSubcomponent("vevent").getFirstPropertyValue("dtstart");
console.log(`ical.js ${start.toJSDate().toISOString().slice(11, 16)}Z`);
END

diff <(py/bin/python write.py && node read.mjs) - <<'END'
icalendar 07:00Z
ical.js 08:00Z
END
