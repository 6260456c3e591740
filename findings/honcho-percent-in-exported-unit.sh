#!/usr/bin/env bash
# A job of a Procfile names its report after the day of the month. Exported to systemd, it names it
# after a folder of credentials.
#
# honcho 2.0.0 (PyPI) doubles each % when it exports to supervisord, but not when it exports to
# systemd, which has the same rule. systemd 252, the version of Debian 12, then replaces %d.
# Expected: date +%d in all three.
#
# Affects: people who export the jobs of a Procfile to systemd. A command with a % in it gets other
# arguments.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q --disable-pip-version-check honcho==2.0.0 jinja2==3.1.6 supervisor==4.3.0
apt-get download -qq 'systemd=252.*' 'libsystemd-shared=252.*' 2> messages || cat messages
for package in *.deb; do dpkg-deb -x "$package" .; done
export LD_LIBRARY_PATH=$(echo "$folder"/usr/lib/*/systemd)

echo 'report: echo date +%d' > Procfile
for format in supervisord systemd; do py/bin/honcho export --app shop --user root --log "$folder" $format $format 2> messages; done
{
    py/bin/honcho start --no-prefix | grep ^date
    py/bin/python - <<'END'
from supervisor.options import ServerOptions
open("all.conf", "w").write("[supervisord]\n" + open("supervisord/shop.conf").read())
options = ServerOptions()
options.realize(["-c", "all.conf"])
print(options.process_group_configs[0].process_configs[0].command)
END
    SYSTEMD_LOG_LEVEL=debug usr/bin/systemd-analyze verify systemd/shop-report-1.service 2>&1 | sed -n 's/.*Command Line: //p'
} > seen
diff seen - <<'END' && echo unchanged
date +%d
/bin/sh -c 'echo date +%d'
/bin/sh -lc "echo date +/run/credentials/shop-report-1.service"
END
