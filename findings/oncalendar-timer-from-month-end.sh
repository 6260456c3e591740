#!/usr/bin/env bash
# A timer runs on 27, 29 and 31 January, but a library for its expressions waits for it on the 26th,
# 28th and 30th.
#
# `~1..6/2` is every second one of the last six days. systemd 252, the version of Debian 12, counts
# the steps from the last day of the month. oncalendar 1.2 (PyPI) counts them from the other end of
# the range. Both agree if the last step ends at that end.
# Expected: the same days from both.
#
# Affects: people who monitor or predict systemd's timers with oncalendar. They expect runs on days
# on which the timer does not start.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
export TZ=UTC
python3 -m venv py
py/bin/pip install -q oncalendar==1.2
apt-get download -qq 'systemd=252.*' 'libsystemd-shared=252.*' 2> messages || cat messages
for package in *.deb; do dpkg-deb -x "$package" .; done

cat > next.py <<'END'
import glob, itertools, re, subprocess
from datetime import datetime
from oncalendar import BaseIterator

environment = {"TZ": "UTC", "LD_LIBRARY_PATH": glob.glob("usr/lib/*/systemd")[0]}
for expression in "*-*~1..5/2", "*-*~1..6/2":
    command = ["usr/bin/systemd-analyze", "calendar", "--iterations=3", "--base-time=2027-01-01", expression]
    print(expression, "systemd", *re.findall(r"2027-(\d\d-\d\d)", subprocess.check_output(command, env=environment, text=True)))
    print(expression, "oncalendar", *(f"{run:%m-%d}" for run in itertools.islice(BaseIterator(expression, datetime(2027, 1, 1)), 3)))
END

diff <(py/bin/python next.py) - <<'END'
*-*~1..5/2 systemd 01-27 01-29 01-31
*-*~1..5/2 oncalendar 01-27 01-29 01-31
*-*~1..6/2 systemd 01-27 01-29 01-31
*-*~1..6/2 oncalendar 01-26 01-28 01-30
END
