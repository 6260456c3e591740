#!/usr/bin/env bash
# A timer that `systemctl enable` enables stays disabled when a Debian package enables it, and no
# error says so.
#
# Packages enable their units with deb-systemd-helper, here of init-system-helpers 1.65.2 (Debian
# 12), which reads the unit by itself. It skips a line with spaces around `=`, which
# systemd.syntax(7) allows, and takes the backslash of a continued line for a target.
# Expected: the links of systemctl 252.
#
# Affects: people who ship a timer in a Debian package, and the operators who install it. The job
# never runs, and the installation reports no error.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
apt-get download -qq 'systemd=252.*' 'libsystemd-shared=252.*' 'init-system-helpers=1.65.*' 2> messages || cat messages
for package in *.deb; do dpkg-deb -x "$package" .; done
export LD_LIBRARY_PATH=$(echo "$folder"/usr/lib/*/systemd)

by_systemctl() { bin/systemctl --quiet --root "$folder/root" enable backup.timer; }
by_package() { DPKG_ROOT=$folder/root DPKG_MAINTSCRIPT_PACKAGE=backup usr/bin/deb-systemd-helper enable backup.timer; }
for line in 'WantedBy=timers.target' 'WantedBy = timers.target' $'WantedBy=\\\n  timers.target'; do
    for tool in by_systemctl by_package; do
        rm -rf root
        mkdir -p root/lib/systemd/system root/etc/systemd/system
        printf '[Timer]\nOnCalendar=daily\n[Install]\n%s\n' "$line" > root/lib/systemd/system/backup.timer
        $tool
        echo "$tool: [$(find root/etc/systemd/system -type l -printf %P)]"
    done
done > seen
diff seen - <<'END' && echo unchanged
by_systemctl: [timers.target.wants/backup.timer]
by_package: [timers.target.wants/backup.timer]
by_systemctl: [timers.target.wants/backup.timer]
by_package: []
by_systemctl: [timers.target.wants/backup.timer]
by_package: [\.wants/backup.timer]
END
