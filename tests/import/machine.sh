#!/usr/bin/env bash
# The steps of run.sh that run in the machine. Each job gets the variable PROBE_JOB: its file and
# line, or the name of its timer.
set -euo pipefail
shopt -s nullglob
cd /srv/lab/results
PATH=$PATH:/srv/lab/bin
UNITS=/etc/systemd/system
CRONTABS=(/etc/crontab /etc/cron.d /var/spool/cron/crontabs /etc/anacrontab)
# Cron starts its jobs at the next full minute.
WAIT_LIMIT_S=150

wait_until() {
    local end=$((SECONDS + WAIT_LIMIT_S))
    until "$@" >/dev/null 2>&1; do
        [ $SECONDS -lt $end ] || { echo "timeout: $*" >&2; journalctl --lines 30 >&2; exit 1; }
        sleep 0.2
    done
}

# Gives each job of a crontab its variable, and makes it due every minute.
prepare_crontab() {
    perl -i -pe '
        $number++;
        next if /^\s*(#|$|\@reboot|[^\s=]+\s*=)/;
        s/^\s*(\@\w+|(\S+\s+){4}\S+)/* * * * */ unless $ARGV =~ /anacrontab/;
        $_ = "PROBE_JOB=$ARGV:" . ++$number . "\n$_";' "$1"
}

enabled_timers() { for link in "$UNITS"/timers.target.wants/*.timer; do echo "${link##*/}"; done; }

prepare() {
    local file name user
    mkfifo -m 666 ../records
    echo LANG=C.UTF-8 >/etc/default/locale

    # Without conditions, the services of the packages run although the machine lacks their disks
    # and settings.
    sed -i -E '/^(Condition|Assert|Requisite=)/d' \
        $(sed -n 's#.* \(.*\.service\)$#/lib/systemd/system/\1#p' packages)
    mkdir -p /var/spool/{cron/crontabs,anacron} /etc/cron.hourly $UNITS/timers.target.wants \
        '/srv/a b'
    sed -n 's/^ReadWritePaths=-\?//p' /lib/systemd/system/*.service | xargs mkdir -p --
    install -d -m 777 /run/mailman3-web

    cp ../files/cron.d/* /etc/cron.d
    # Units are in one file, each below a line `==> NAME`.
    perl -ne 'if (m{^==> ((.*/)?.*)}) { mkdir "'$UNITS'/$2"; open OUT, ">", "'$UNITS'/$1" or die }
        else { print OUT }' ../files/units.txt
    ln -s /dev/null $UNITS/lynis.timer

    for file in /etc/crontab /etc/anacrontab /etc/cron.d/*; do prepare_crontab "$file"; done
    for user in $(awk '$1 == "*" && $6 ~ /^[A-Za-z-]+$/ { print $6 }' /etc/cron.d/*) \
        $(sed -n 's/^User=\([a-z_-]*\)$/\1/p' /lib/systemd/system/*.service) ann; do
        id "$user" >/dev/null 2>&1 || useradd --badname --create-home --groups users "$user"
        mkdir -p "$(getent passwd "$user" | cut -d: -f6)"
    done

    install -o ann -m 600 ../files/crontabs/ann /var/spool/cron/crontabs
    prepare_crontab /var/spool/cron/crontabs/ann

    for file in /lib/systemd/system/*.timer "$UNITS"/*.timer; do
        name=${file##*/}
        ln -sf "$file" "$UNITS/timers.target.wants/${name/@./@15-a\\x2db.}"
    done
    systemctl daemon-reload

    while read -r name; do
        file=$(systemctl show --value --property Unit "$name")
        [ -n "$file" ] || continue
        echo "$name $file" >>timers
        mkdir -p "$UNITS/$file.d"
        # Both sides start the service, so a limit of its starts would stop the second.
        printf '[Unit]\nStartLimitIntervalSec=0\n[Service]\nEnvironment=PROBE_JOB=%s\n' \
            "${name/@*/@.timer}" >"$UNITS/$file.d/zz-probe.conf"
    done < <(enabled_timers)
    systemctl daemon-reload
}

# Writes the records of the probe to a file while a command runs.
record() {
    sed -u '/^end$/Q' <>../records >"$1" &
    "${@:2}"
    echo end >../records
    wait $!
}

is_cron_idle() {
    local pid
    pid=$(systemctl show --value --property MainPID cron)
    [ "$(pgrep --cgroup /system.slice/cron.service --runstates R,S,D)" = "$pid" ] &&
        grep -q '^State:.S' "/proc/$pid/status"
}

start_originals() {
    local timer service
    systemctl start cron
    wait_until test -e /tmp/cron-has-run
    wait_until is_cron_idle
    systemctl stop cron

    env -i LANG=C.UTF-8 /srv/lab/bin/anacron -d -f -n -q </dev/null

    while read -r timer service; do
        [ "$(systemctl show --value --property LoadState "$timer")" = loaded ] || continue
        if systemctl start --wait "$service" 2>/dev/null; then
            echo "${timer/@*/@.timer} true"
        else
            echo "${timer/@*/@.timer} false"
        fi
    done <timers >there.results
    journalctl >journal
}

run_originals() { record there.records start_originals; }

import_jobs() {
    schedcli import crontab "${CRONTABS[@]}" --tz UTC >crontab.plan
    schedcli import crontab "${CRONTABS[@]}" --tz UTC -o json >crontab.json 2>/dev/null
    schedcli import systemd $UNITS /lib/systemd/system --tz UTC >systemd.plan
    schedcli import systemd $UNITS /lib/systemd/system --tz UTC -o json >systemd.json 2>/dev/null
}

# Whether a test in a line has kept it from its work. That is neither a success nor a failure.
has_said_no() { schedcli runs "$1" </dev/null | grep 'TERMINATED.*ended silently' >/dev/null; }

start_tasks() {
    local name
    while read -r name; do
        if schedcli run "$name" --wait >>runs.log 2>&1 </dev/null || has_said_no "$name"; then
            echo "$name true"
        else
            echo "$name false"
        fi
    done <names >here.results
}

run_tasks() {
    local users
    users=$(cat users)
    systemd-run --quiet --uid root /srv/lab/bin/schednode dev --data-dir /srv/lab/node
    wait_until schedcli list

    systemd-run --quiet --uid root /srv/lab/bin/schedworker --data-dir /var/lib/worker \
        --join 127.0.0.1:7400 --labels host=lab --allow-users "$users"

    schedcli namespace set default --users "$users" >/dev/null
    schedcli enqueue -f tasks.json >/dev/null
    record here.records start_tasks
}

"$1"
