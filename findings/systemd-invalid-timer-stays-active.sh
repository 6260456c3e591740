#!/usr/bin/env bash
# systemd 252 (Debian 12): a timer with a misspelt schedule is "active", and never fires again.
#
# Expected: after `daemon-reload`, the timer keeps its old schedule, or is a failed unit.
# Seen: it is active, `is-active` and `is-failed` find nothing wrong, and `daemon-reload` ends with
# 0. Only `LoadState` shows the fault. A timer whose service is invalid does fail.
#
# Affects: operators who watch their timers with `systemctl --failed` or `is-active`.
#
# It needs root and Debian 12, and boots a new system in a container.
set -euo pipefail
lab=$(realpath "$(dirname "$0")/../tests/systemd/lab.sh")
dir=$(mktemp -d /var/tmp/finding.XXXXXX)
trap '"$lab" halt "$dir"; rm -rf "$dir"' EXIT
"$lab" create "$dir"
"$lab" boot "$dir"

"$lab" exec "$dir" bash -e >"$dir/seen" <<'MACHINE'
systemctl --version | awk 'NR == 1 { print $1, $2 }'
cd /etc/systemd/system
printf '[Service]\nType=oneshot\nExecStart=true\n' >backup.service
printf '[Timer]\nOnCalendar=daily\n' >backup.timer
systemctl start backup.timer

sed -i s/daily/dayly/ backup.timer
systemctl daemon-reload
systemctl is-active backup.timer
systemctl is-failed --quiet backup.timer || echo "not failed"
systemctl show --property LoadState,NextElapseUSecRealtime backup.timer | sort
MACHINE

diff "$dir/seen" - <<'SEEN' && echo "unchanged"
systemd 252
active
not failed
LoadState=bad-setting
NextElapseUSecRealtime=
SEEN
