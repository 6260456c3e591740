#!/usr/bin/env bash
# The newest backup is deleted as soon as it is made, if this is on 31 December 2029.
#
# rotate-backups 8.1 (PyPI) sorts weeks by calendar year and ISO week. That Monday is in week 1 of
# 2030, so it counts as the first week of 2029. 1 January 2027 is in week 53 of 2026, and counts as
# the last week of 2027: its backup stays until December.
# Expected: the last four Mondays.
#
# Affects: operators who rotate weekly backups with this tool. At the turn of some years, it deletes
# the newest backup, or keeps an old one in place of a recent one.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q rotate-backups==8.1 executor==23.2 humanfriendly==10.0 python-dateutil==2.9.0.post0

mkdir -p 2029/2029-12-{03,10,17,24,31} 2027/2027-{01-01,11-15,11-22,11-29,12-06}
for year in 2029 2027; do
    py/bin/rotate-backups --weekly=4 --relaxed "$year" 2> messages || cat messages
done

diff <(ls 2029 2027) - <<'END'
2027:
2027-01-01
2027-11-22
2027-11-29
2027-12-06

2029:
2029-12-03
2029-12-10
2029-12-17
2029-12-24
END
