#!/usr/bin/env bash
# systemdunitparser 0.4 (PyPI): a unit that is read and written again runs another command.
#
# Expected: a backslash continues a line, as systemd.syntax(7) says, or the file is refused.
# Seen: if the unit has several commands, the second half becomes a setting of its own. The first
# half keeps its backslash, so systemd joins them again when it reads the new file, and passes
# "ExecStart=--all" to the program.
#
# Affects: operators who edit the services of their timers with this library. A job with a continued
# line then runs with a wrong argument.
set -euo pipefail
dir=$(mktemp -d) && trap 'rm -rf "$dir"' EXIT && cd "$dir"
python3 -m venv . && bin/pip install -q --disable-pip-version-check systemdunitparser==0.4

cat > backup.service <<'UNIT'
[Service]
Type=oneshot
ExecStart=/usr/bin/backup \
  --all
ExecStart=/usr/bin/report
UNIT
bin/python > seen <<'PY'
import sys
from SystemdUnitParser import SystemdUnitParser

unit = SystemdUnitParser()
unit.read("backup.service")
unit.write(sys.stdout)
PY
diff seen - <<'SEEN' && echo "unchanged"
[Service]
Type=oneshot
ExecStart=/usr/bin/backup \
ExecStart=--all
ExecStart=/usr/bin/report

SEEN
