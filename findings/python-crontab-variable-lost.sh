#!/usr/bin/env bash
# python-crontab 3.4.0 (PyPI): saving a crontab removes variables that are written as
# `NAME = value`.
#
# Expected: crontab(5) allows blanks around the equals sign, so the line is read as a variable.
# Whatever is not understood stays as it is.
# Seen: the line is gone after a change of another job. All jobs below it then run without the
# variable, here without the lock folder.
#
# Affects: operators who edit crontabs with python-crontab. A change of one job takes a variable
# away from the other jobs.
set -euo pipefail
dir=$(mktemp -d) && trap 'rm -rf "$dir"' EXIT && cd "$dir"
python3 -m venv . && bin/pip install -q --disable-pip-version-check python-crontab==3.4.0

cat > crontab <<'CRON'
SHELL=/bin/sh
LOCKS = /run/locks
0 3 * * * flock $LOCKS/backup backup
0 4 * * * report
CRON
bin/python <<'PY'
from crontab import CronTab

crontab = CronTab(tabfile="crontab")
next(crontab.find_command("report")).hour.on(5)
crontab.write()
PY
diff crontab - <<'SEEN' && echo "unchanged"
SHELL=/bin/sh
0 3 * * * flock $LOCKS/backup backup
0 5 * * * report
SEEN
