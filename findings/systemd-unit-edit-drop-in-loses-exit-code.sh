#!/usr/bin/env bash
# A drop-in lets a service also succeed with exit code 75. Merged by a library, it no longer
# succeeds with 24.
#
# systemd-unit-edit 0.1.0 (PyPI) adds the values of a drop-in to some lists, and replaces others. By
# systemd.service(5), the lines of SuccessExitStatus are merged, and a second ExecStart of a oneshot
# service runs after the first.
# Expected: two values of each setting.
#
# Affects: operators who read the services of their timers with this library, for example to move
# them to another scheduler. The job loses a command, and an exit code that meant success.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q --disable-pip-version-check systemd-unit-edit==0.1.0

mkdir backup.service.d
printf '%s\n' '[Service]' Type=oneshot Environment=FROM=here ExecStart=/usr/bin/copy SuccessExitStatus=24 > backup.service
printf '%s\n' '[Service]' Environment=TO=there ExecStart=/usr/bin/report SuccessExitStatus=75 > backup.service.d/more.conf
py/bin/python > seen <<'END'
from systemd_unit_edit import SystemdUnit

service = SystemdUnit.from_file_with_dropins("./backup.service").get_section("Service")
for setting in "Environment", "ExecStart", "SuccessExitStatus":
    print(setting, service.get_all(setting))
END
diff seen - <<'END' && echo unchanged
Environment ['FROM=here', 'TO=there']
ExecStart ['/usr/bin/report']
SuccessExitStatus ['75']
END
