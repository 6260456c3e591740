#!/usr/bin/env bash
# With its series expanded, a calendar's Tuesday loses both events, and gets a meeting that was
# moved to Thursday.
#
# The two are an all-day event without an end, which RFC 5545 allows, and the extra date of an event
# without a rule. For the same day, Radicale 3.9.0 (PyPI) finds them in a plain query, but not with
# `expand`. Xandikos 0.4.10 (PyPI) never finds the extra date.
# Expected: "all-day extra-date" each time.
#
# Affects: people who fetch a day's events from these CalDAV servers to start or suspend jobs. The
# schedule misses events, and sees one on the wrong day.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q radicale==3.9.0 vobject==0.9.9 xandikos==0.4.10 icalendar==7.3.3 python-dateutil==2.9.0.post0

cat > ask.py <<'END'
import io
import os
import re
import sys

os.environ.update(XANDIKOSPATH="xandikos", AUTOCREATE="defaults")
import radicale
import radicale.config
import xandikos.wsgi

EVENTS = {
    "all-day": "DTSTART;VALUE=DATE:20270112\n",
    "extra-date": "DTSTART:20270105T080000Z\nRDATE:20270112T080000Z\n",
    "moved": "DTSTART:20270105T090000Z\nRRULE:FREQ=WEEKLY\nEND:VEVENT\nBEGIN:VEVENT\nUID:moved\nDTSTAMP:20270101T000000Z\n"
    "RECURRENCE-ID:20270112T090000Z\nDTSTART:20270114T090000Z\n",
}
EVENT = "BEGIN:VCALENDAR\nVERSION:2.0\nPRODID:-//example//EN\nBEGIN:VEVENT\nUID:{}\nDTSTAMP:20270101T000000Z\n{}END:VEVENT\nEND:VCALENDAR\n"
DAY = 'start="20270112T000000Z" end="20270113T000000Z"'
QUERY = f"""<calendar-query xmlns="urn:ietf:params:xml:ns:caldav"><prop xmlns="DAV:"><calendar-data xmlns="urn:ietf:params:xml:ns:caldav">
{{}}</calendar-data></prop><filter><comp-filter name="VCALENDAR"><comp-filter name="VEVENT"><time-range {DAY}/></comp-filter></comp-filter>
</filter></calendar-query>"""


def call(app, method, path, text, kind):
    body = text.encode()
    request = {"REQUEST_METHOD": method, "PATH_INFO": path, "SCRIPT_NAME": "", "SERVER_NAME": "localhost", "SERVER_PORT": "80"}
    request |= {"SERVER_PROTOCOL": "HTTP/1.1", "CONTENT_TYPE": kind, "CONTENT_LENGTH": str(len(body)), "HTTP_DEPTH": "1"}
    request |= {"wsgi.url_scheme": "http", "wsgi.input": io.BytesIO(body), "wsgi.errors": sys.stderr}
    request |= {"HTTP_AUTHORIZATION": "Basic dXNlcjp1c2Vy"}  # user:user
    return b"".join(app(request, lambda *_: None)).decode()


config = radicale.config.load()
config.update({"auth": {"type": "none"}, "storage": {"filesystem_folder": "radicale"}}, "script")
servers = {
    "Radicale": (radicale.Application(config), "/user/calendar/"),
    "Xandikos": (xandikos.wsgi.app, "/user/calendars/calendar/"),
}
for name, (app, path) in servers.items():
    call(app, "MKCALENDAR", path, "", "application/xml")
    for uid, text in EVENTS.items():
        call(app, "PUT", f"{path}{uid}.ics", EVENT.format(uid, text).replace("\n", "\r\n"), "text/calendar")
    for way, expand in ("plain:", ""), ("expanded:", f"<expand {DAY}/>"):
        answer = call(app, "REPORT", path, QUERY.format(expand), "application/xml")
        print(name, way, *sorted(set(re.findall(r"UID:([-\w]+)", answer))))
END

diff <(py/bin/python ask.py 2> messages || cat messages) - <<'END'
Radicale plain: all-day extra-date
Radicale expanded: moved
Xandikos plain: all-day
Xandikos expanded: all-day
END
