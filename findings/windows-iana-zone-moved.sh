#!/usr/bin/env bash
# A meeting in Mazatlán at 9:00 is an hour early, and one in Bishkek an hour late.
#
# Outlook names time zones as Windows does. For these two, the list of windows-iana 5.1.0 (npm)
# begins with a city that has left the zone: Chihuahua in 2022, and Almaty in 2024. icalendar 7.3.3
# (PyPI) has one that has stayed.
# Expected: the same offsets from both.
#
# Affects: people who feed Outlook's calendars into schedules, and take the first zone that this
# library lists. In these two zones, events are off by an hour.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q icalendar==7.3.3 tzdata==2026.6
npm install --silent --prefix . windows-iana@5.1.0

cat > find.cjs <<'END'
const { findIana } = require("windows-iana");

for (const name of ["Mountain Standard Time (Mexico)", "Central Asia Standard Time"]) console.log([name, ...findIana(name)].join(";"));
END
cat > compare.py <<'END'
import sys
from datetime import datetime
from zoneinfo import ZoneInfo
from icalendar import Event

for line in sys.stdin:
    name, city, *_ = line.strip().split(";")
    event = Event.from_ical(f"BEGIN:VEVENT\r\nDTSTART;TZID={name}:20270105T090000\r\nEND:VEVENT\r\n")
    print(name, f"windows-iana {city} {datetime(2027, 1, 5, 9, tzinfo=ZoneInfo(city)):%z}", sep="; ")
    print(name, f"icalendar {event.start.tzinfo} {event.start:%z}", sep="; ")
END

diff <(node find.cjs | PYTHONTZPATH= py/bin/python compare.py) - <<'END'
Mountain Standard Time (Mexico); windows-iana America/Chihuahua -0600
Mountain Standard Time (Mexico); icalendar America/Mazatlan -0700
Central Asia Standard Time; windows-iana Asia/Almaty +0500
Central Asia Standard Time; icalendar Asia/Bishkek +0600
END
