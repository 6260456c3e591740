#!/usr/bin/env bash
# A nightly event of one hour takes no time when clocks go forward, and two hours when they go back.
#
# By RFC 5545, DURATION:PT1H is exactly one hour. recurring-ical-events 3.8.2 and ical 14.3.1 (both
# PyPI) add it to the local time: 02:30 ends at 03:30, also in the night in which 02:30 is 03:30,
# and in the one in which it comes twice.
# Expected: 60 minutes each time.
#
# Affects: people who take nightly maintenance windows from a calendar with these libraries. When
# clocks change, a window is empty or twice as long.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q icalendar==7.3.3 recurring-ical-events==3.8.2 ical==14.3.1

cat > measure.py <<'END'
import icalendar
import recurring_ical_events
from ical.calendar_stream import IcsCalendarStream

TEXT = """BEGIN:VCALENDAR
PRODID:-//example//EN
VERSION:2.0
BEGIN:VEVENT
UID:1
DTSTAMP:20270101T000000Z
DTSTART;TZID=Europe/Berlin:{}T023000
DURATION:PT1H
RRULE:FREQ=DAILY;COUNT=3
END:VEVENT
END:VCALENDAR
""".replace("\n", "\r\n")
for first in "20270327", "20271030":
    text = TEXT.format(first)
    readers = {
        "recurring-ical-events": recurring_ical_events.of(icalendar.Calendar.from_ical(text)).between("20270101", "20280101"),
        "ical": IcsCalendarStream.calendar_from_ics(text).timeline,
    }
    for reader, events in readers.items():
        print(reader, *(f"{e.start:%d.%m.}{(e.end.timestamp() - e.start.timestamp()) / 60:g}min" for e in events))
END

diff <(py/bin/python measure.py) - <<'END'
recurring-ical-events 27.03.60min 28.03.0min 29.03.60min
ical 27.03.60min 28.03.0min 29.03.60min
recurring-ical-events 30.10.60min 31.10.120min 01.11.60min
ical 30.10.60min 31.10.120min 01.11.60min
END
