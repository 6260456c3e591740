#!/usr/bin/env python3
"""Random pairs of schedules with the occurrences that python-dateutil pairs, as JSON
lines: needs_oracle.py SEED COUNT

Each line:
  {"own": SCHEDULE, "needed": SCHEDULE, "closed": [FROM, TO],
   "pairs": [[time of a run, needed time or null], …]}

Times are seconds since 1970. The runs lie around a change of the clocks. `closed` is a
time that a calendar of the needed task closes.
"""

import json
import random
import sys
from datetime import UTC, datetime, timedelta

from dateutil import rrule, tz

ZONES = [
    "UTC",
    "Europe/Zurich",
    "America/New_York",
    "Australia/Lord_Howe",
    "Asia/Kolkata",
    "Pacific/Auckland",
]
CHANGES = [
    datetime(2021, *day)
    for day in [(3, 14), (3, 28), (4, 4), (9, 26), (10, 3), (10, 31), (11, 7)]
]


def schedule(rng, change):
    """Returns a schedule and its occurrences. At a clock change, an ambiguous or
    skipped local time uses the earlier UTC offset.
    """
    name = rng.choice(ZONES)
    zone = tz.gettz(name)

    days = rng.choice(
        [
            "DAILY",
            "DAILY",
            "DAILY;INTERVAL=3",
            "WEEKLY;BYDAY=SU,WE",
            "MONTHLY;BYMONTHDAY=1,-1",
        ]
    )
    hour = rng.choice([0, 1, 2, 2, 3, 14, 23])
    minute = rng.choice([0, 0, 15, 30])
    rule = f"FREQ={days};BYHOUR={hour};BYMINUTE={minute};BYSECOND=0"

    start = change - timedelta(days=rng.choice([2, 20, 70]), hours=12)
    end = change + timedelta(days=40)
    times = rrule.rrulestr(rule, dtstart=start).between(start, end, inc=True)

    def seconds(local):
        return int(tz.resolve_imaginary(local.replace(tzinfo=zone)).timestamp())

    dtstart = datetime.fromtimestamp(seconds(start), UTC).isoformat()
    occurrences = [seconds(time) for time in times]
    return {"rule": rule, "dtstart": dtstart, "zone": name}, occurrences


rng = random.Random(int(sys.argv[1]))
for _ in range(int(sys.argv[2])):
    change = rng.choice(CHANGES)
    own, runs = schedule(rng, change)
    needed, occurrences = schedule(rng, change)

    middle = int(change.replace(tzinfo=UTC).timestamp())
    begin = middle + rng.randint(-5, 5) * 86400
    closed = [begin, begin + rng.choice([1, 3 * 86400])]
    occurrences = [at for at in occurrences if not closed[0] <= at < closed[1]]

    pairs = [
        [run, max((at for at in occurrences if at <= run), default=None)]
        for run in runs
        if abs(run - middle) < 6 * 86400
    ]
    print(json.dumps({"own": own, "needed": needed, "closed": closed, "pairs": pairs}))
