#!/usr/bin/env bash
# A meeting that was moved from 09:00 to 15:00 takes place at both times if its series is in UTC.
#
# ical 14.3.1 (PyPI), which Home Assistant uses, compares RECURRENCE-ID with the local time as text,
# so the Z at its end makes them differ. The same meeting in a named zone is moved.
# recurring-ical-events 3.8.2 (PyPI) moves both.
# Expected: 15:00 only.
#
# Affects: people who start jobs or automations from a calendar that ical reads. A moved event
# starts them twice.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q ical==14.3.1 icalendar==7.3.3 recurring-ical-events==3.8.2

cat > read.py <<'END'
import icalendar
import recurring_ical_events
from ical.calendar_stream import IcsCalendarStream

TEXT = """BEGIN:VCALENDAR
PRODID:-//example//EN
VERSION:2.0
BEGIN:VEVENT
UID:1
DTSTAMP:20270101T000000Z
DTSTART{0}:20270104T090000{1}
RRULE:FREQ=DAILY;COUNT=2
END:VEVENT
BEGIN:VEVENT
UID:1
DTSTAMP:20270101T000000Z
RECURRENCE-ID{0}:20270105T090000{1}
DTSTART{0}:20270105T150000{1}
END:VEVENT
END:VCALENDAR
"""
for zone in ("", "Z"), (";TZID=Europe/Berlin", ""):
    text = TEXT.format(*zone).replace("\n", "\r\n")
    events = IcsCalendarStream.calendar_from_ics(text).timeline
    print("ical", *(f"{event.dtstart:%d.%H:%M}" for event in events))
    events = recurring_ical_events.of(icalendar.Calendar.from_ical(text)).between("20270101", "20270201")
    print("recurring-ical-events", *(f"{event.start:%d.%H:%M}" for event in events))
END

diff <(py/bin/python read.py) - <<'END'
ical 04.09:00 05.09:00 05.15:00
recurring-ical-events 04.09:00 05.15:00
ical 04.09:00 05.15:00
recurring-ical-events 04.09:00 05.15:00
END
