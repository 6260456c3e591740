#!/usr/bin/env bash
# An event on 4 January has an extra date on the 5th. Two libraries find only the first day, and two
# only the second.
#
# By RFC 5545, DTSTART is the first instance and RDATE adds to it. icalevents 0.3.1 (PyPI) and
# node-ical 0.26.1 (npm) leave out the extra date, ical 14.3.1 (PyPI) and ical.js 2.2.1 (npm) the
# start. If the extra date is a period of three hours, ical gives it the one hour of the event.
# recurring-ical-events 3.10.3 (PyPI) reads both files as the RFC says.
# Expected: both days, and 10:00-13:00 for the period.
#
# Affects: people who feed calendars with extra dates into schedules through these libraries. One of
# the two days is missing from the schedule.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
export TZ=UTC
python3 -m venv py
py/bin/pip install -q ical==14.3.1 icalendar==7.3.3 icalevents==0.3.1 recurring-ical-events==3.10.3
npm install --silent --prefix . ical.js@2.2.1 node-ical@0.26.1

calendar() {
  printf '%s\r\n' BEGIN:VCALENDAR VERSION:2.0 PRODID:-//example//EN BEGIN:VEVENT UID:1 DTSTAMP:20270101T000000Z \
    DTSTART:20270104T090000Z DURATION:PT1H "$1" END:VEVENT END:VCALENDAR
}
calendar 'RDATE:20270105T100000Z' > date
calendar 'RDATE;VALUE=PERIOD:20270105T100000Z/PT3H' > period

cat > read.py <<'END'
from datetime import datetime, timezone
from pathlib import Path

import icalendar
import recurring_ical_events
from ical.calendar_stream import IcsCalendarStream
from icalevents import icalevents

start, end = (datetime(2027, month, 1, tzinfo=timezone.utc) for month in (1, 2))
for name in "date", "period":
    data = Path(name).read_bytes()
    for library, events in {
        "recurring-ical-events": recurring_ical_events.of(icalendar.Calendar.from_ical(data)).between(start, end),
        "icalevents": icalevents.events(string_content=data, start=start, end=end),
        "ical": IcsCalendarStream.calendar_from_ics(data.decode()).timeline,
    }.items():
        print(name, library, *(f"{event.start:%dT%H:%M}-{event.end:%H:%M}" for event in events))
END

cat > read.mjs <<'END'
import { readFileSync } from "node:fs";
import ICAL from "ical.js";
import nodeIcal from "node-ical";

const text = readFileSync("date", "utf8");
const short = (date) => date.toISOString().slice(8, 16);
const january = { from: new Date("2027-01-01"), to: new Date("2027-02-01") };
const instances = nodeIcal.expandRecurringEvent(nodeIcal.sync.parseICS(text)["1"], january);
console.log("date node-ical", ...instances.map((instance) => short(instance.start)));
const series = new ICAL.Event(ICAL.Component.fromString(text).getFirstSubcomponent("vevent")).iterator();
const starts = [];
for (let time; (time = series.next()); ) starts.push(short(time.toJSDate()));
console.log("date ical.js", ...starts);
END

diff <(py/bin/python read.py && node read.mjs) - <<'END'
date recurring-ical-events 04T09:00-10:00 05T10:00-11:00
date icalevents 04T09:00-10:00
date ical 05T10:00-11:00
period recurring-ical-events 04T09:00-10:00 05T10:00-13:00
period icalevents 04T09:00-10:00
period ical 05T10:00-11:00
date node-ical 04T09:00
date ical.js 05T10:00
END
