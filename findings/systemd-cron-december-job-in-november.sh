#!/usr/bin/env bash
# A crontab line for December runs in November, and one for October never.
#
# systemd-cron 1.15.19, the version of Debian 12, turns crontabs into timers of systemd. October is
# missing in its list of months. The last line is from its manual: on the 1st, on the 15th, and on
# every Friday. The timer starts it only if one of these days is a Friday.
# Expected: *-12-24, *-10-31, and a second timer for Fridays.
#
# Affects: operators who run their crontabs with systemd-cron on Debian 12. Jobs with the name of a
# late month run a month early or never, and jobs with both day fields lose runs.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
apt-get download -qq systemd-cron=1.15.19-5 2> messages || cat messages
dpkg-deb -x systemd-cron_*.deb .

cat > crontab <<'END'
0 9 24 dec * gifts
0 9 31 oct * pumpkins
30 4 1,15 * 5 report
END
cat > convert.py <<'END'
from pathlib import Path

generator = {"__name__": "generator", "TARGET_DIR": ".", "TIMERS_DIR": "."}
exec(Path("lib/systemd/system-generators/systemd-crontab-generator").read_text(), generator)
for number, job in enumerate(generator["parse_crontab"]("crontab", withuser=False)):
    timer = generator["generate_timer_unit"](job, unit_name=str(number))
    lines = Path(timer).read_text().splitlines() if timer else ["no timer"]
    print(job["c"], *(line for line in lines if line.startswith(("OnCalendar", "no"))))
END

diff <(python3 -W ignore convert.py 2> messages) - <<'END'
gifts OnCalendar=*-11-24 9:0:00
pumpkins no timer
report OnCalendar=Fri *-*-1,15 4:30:00
END
