#!/usr/bin/env bash
# A weekly meeting moves from Friday at 09:00 to Monday at 09:00 for good. From the second Monday
# on, it is at 08:00, 09:00 or 10:00.
#
# The move has RANGE=THISANDFUTURE, and crosses the start of summer time. If RECURRENCE-ID is in
# local time, recurring-ical-events 3.10.3 (PyPI) and ical.js 2.2.1 (npm) keep 09:00. For the same
# instant in UTC, the first gives 08:00 and the second 10:00. Merely importing icalevents 0.3.1
# (PyPI) changes the answers of the first, because it switches icalendar to pytz for the whole
# process: then local time gives 08:00 too, and the same move a week earlier has one meeting at
# 10:00.
# Expected: the same times, however the instant is written and whatever else is imported. Whoever
# moved the meeting meant 09:00.
#
# Affects: people who feed a calendar with a moved series into a schedule. After a clock change, the
# events can be an hour early or late.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
export TZ=UTC
python3 -m venv py
py/bin/pip install -q icalendar==7.3.3 icalevents==0.3.1 pytz==2026.6 recurring-ical-events==3.10.3 tzdata==2026.6
npm install --silent --prefix . ical.js@2.2.1

# Arguments: the first Friday, which is the one that moves, the rest of its RECURRENCE-ID, and the Monday.
calendar() {
  sed 's/$/\r/' <<END
BEGIN:VCALENDAR
VERSION:2.0
PRODID:-//example//EN
BEGIN:VTIMEZONE
TZID:Europe/Zurich
BEGIN:STANDARD
DTSTART:20261025T030000
TZOFFSETFROM:+0200
TZOFFSETTO:+0100
END:STANDARD
BEGIN:DAYLIGHT
DTSTART:20270328T020000
TZOFFSETFROM:+0100
TZOFFSETTO:+0200
END:DAYLIGHT
END:VTIMEZONE
BEGIN:VEVENT
UID:1
DTSTAMP:20270101T000000Z
DTSTART;TZID=Europe/Zurich:$1T090000
DURATION:PT1H
RRULE:FREQ=WEEKLY;COUNT=3
END:VEVENT
BEGIN:VEVENT
UID:1
DTSTAMP:20270101T000000Z
RECURRENCE-ID;RANGE=THISANDFUTURE$2
DTSTART;TZID=Europe/Zurich:$3T090000
DURATION:PT1H
END:VEVENT
END:VCALENDAR
END
}
calendar 20270326 ';TZID=Europe/Zurich:20270326T090000' 20270329 > local
calendar 20270326 ':20270326T080000Z' 20270329 > utc
calendar 20270319 ';TZID=Europe/Zurich:20270319T090000' 20270322 > earlier

cat > read.py <<'END'
import sys
from pathlib import Path
from zoneinfo import ZoneInfo

import icalendar
import recurring_ical_events

if sys.argv[1] == "after-import":
    import icalevents.icalevents

for name in "local", "utc", "earlier":
    events = recurring_ical_events.of(icalendar.Calendar.from_ical(Path(name).read_bytes())).between("20270301", "20270501")
    starts = sorted(event.start.astimezone(ZoneInfo("Europe/Zurich")) for event in events)
    print(f"{sys.argv[1]} {name}:", ", ".join(f"{start:%m-%d %H:%M}" for start in starts))
END

cat > read.mjs <<'END'
import { readFileSync } from "node:fs";
import ICAL from "ical.js";

for (const name of ["local", "utc", "earlier"]) {
  const calendar = ICAL.Component.fromString(readFileSync(name, "utf8"));
  const event = new ICAL.Event(calendar.getFirstSubcomponent("vevent"));
  const series = event.iterator();
  const starts = [];
  for (let time; (time = series.next()); ) {
    const start = event.getOccurrenceDetails(time).startDate.toJSDate();
    starts.push(start.toLocaleString("sv", { timeZone: "Europe/Zurich" }).slice(5, 16));
  }
  console.log(`ical.js ${name}:`, starts.join(", "));
}
END

diff <(py/bin/python read.py recurring-ical-events && py/bin/python read.py after-import && node read.mjs) - <<'END'
recurring-ical-events local: 03-29 09:00, 04-05 09:00, 04-12 09:00
recurring-ical-events utc: 03-29 09:00, 04-05 08:00, 04-12 08:00
recurring-ical-events earlier: 03-22 09:00, 03-29 09:00, 04-05 09:00
after-import local: 03-29 09:00, 04-05 08:00, 04-12 08:00
after-import utc: 03-29 09:00, 04-05 08:00, 04-12 08:00
after-import earlier: 03-22 09:00, 03-29 10:00, 04-05 09:00
ical.js local: 03-29 09:00, 04-05 09:00, 04-12 09:00
ical.js utc: 03-29 09:00, 04-05 10:00, 04-12 10:00
ical.js earlier: 03-22 09:00, 03-29 09:00, 04-05 09:00
END
