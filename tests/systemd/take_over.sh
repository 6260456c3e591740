# shellcheck shell=bash
# Tests of `schedcli import --take-over`, `undo` and `--compare` under the real cron and systemd,
# for tests.sh to source.

# Period of the timers.
TICK_S=5
TICKS=/srv/lab/ticks
TICK_CRONTABS=(/etc/cron.d/lab-tick /var/spool/cron/crontabs/root)
TICK_TIMERS=(/etc/systemd/system/lab-{plain,persistent}.timer)

# Starts a cluster that allows root, and installs a script that appends the number of the present
# period and its starter to a file: tick NAME SECONDS
install_tick() {
    rm -rf /var/lib/sched-import
    remove_ticks
    install_package
    start_cluster
    allow_users root

    install -d $TICKS
    cat >$TICKS/tick <<'SCRIPT'
#!/bin/sh
if grep -q sched /proc/self/cgroup ||
    pgrep --full "^systemctl .*start --wait.*lab-$1" >/dev/null; then
    starter=sched
else
    starter=original
fi
echo "$(($(date +%s) / $2)) $starter" >>"/srv/lab/ticks/$1"
SCRIPT
    chmod +x $TICKS/tick
}

remove_ticks() {
    [ ! -e /var/lib/sched-import/taken-over.json ] || schedcli import undo >/dev/null
    systemctl disable --quiet --now lab-{plain,persistent}.timer 2>/dev/null || true
    systemctl stop 'lab-*.timer' 'lab-long*'
    rm -rf $TICKS "${TICK_CRONTABS[@]}" \
        /etc/systemd/system/{,timers.target.wants/}lab-{plain,persistent,long}.*
    rm -f /var/lib/systemd/timers/stamp-lab-*
    systemctl daemon-reload
}

# install_timer NAME COMMAND [SETTING OF THE TIMER] [SETTING OF THE SERVICE'S UNIT]
install_timer() {
    printf '[Unit]\n%s\n[Service]\nType=oneshot\nExecStart=%s\n' "${4:-}" "$2" \
        >"/etc/systemd/system/lab-$1.service"
    printf \
        '[Timer]\nOnCalendar=*:*:0/%s\nAccuracySec=1ms\n%s\n[Install]\nWantedBy=timers.target\n' \
        $TICK_S "${3:-}" >"/etc/systemd/system/lab-$1.timer"
    systemctl enable --quiet --now "lab-$1.timer"
}

install_tick_crontabs() {
    echo "* * * * * root $TICKS/tick system 60 \\%kept%input" >/etc/cron.d/lab-tick
    echo "* * * * * $TICKS/tick user 60" | crontab -
}

ticks() { if [ -e "$TICKS/$1" ]; then grep -c " $2\$" "$TICKS/$1" || true; else echo 0; fi; }
has_ticks() { [ "$(ticks "$1" "$2")" -ge "$3" ]; }

# Waits until a starter has made more starts of each job: more_ticks STARTER COUNT NAME…
more_ticks() {
    local name starter=$1 count=$2 LIMIT_S=$((LIMIT_S + 60)); shift 2
    local -A wanted
    for name; do wanted[$name]=$(($(ticks "$name" "$starter") + count)); done
    for name; do
        eventually "$starter starts $name" has_ticks "$name" "$starter" "${wanted[$name]}"
    done
}

each_period_has_one_start() {
    local name periods
    for name; do
        periods=$(cut -d ' ' -f 1 "$TICKS/$name" | sort -n)
        same "periods of $name" \
            "$(seq "$(head -n 1 <<<"$periods")" "$(tail -n 1 <<<"$periods")" | xargs)" \
            "$(xargs <<<"$periods")"
    done
}

crontab_files() { stat --format '%n %a %U:%G' "${TICK_CRONTABS[@]}"; cat "${TICK_CRONTABS[@]}"; }

# Takes three minutes.
test_take_over_cron() {
    local before
    install_tick
    install_tick_crontabs
    before=$(crontab_files)
    more_ticks original 1 system user

    schedcli import crontab "${TICK_CRONTABS[@]}" --take-over
    schedcli import crontab "${TICK_CRONTABS[@]}" --take-over
    more_ticks sched 1 system user

    schedcli import undo
    same "the crontabs" "$before" "$(crontab_files)"
    more_ticks original 1 system user
    each_period_has_one_start system user

    printf 'MAILTO=games\n@yearly root echo report\n' >"${TICK_CRONTABS[0]}"
    schedcli import crontab "${TICK_CRONTABS[0]}" --take-over
    schedcli update lab.lab-tick-echo-report --unset action.like_cron
    schedcli run lab.lab-tick-echo-report --wait
    eventually "the output is mailed" grep -q '^Subject: Cron <root@lab> echo report' \
        /var/mail/games
    schedcli import undo
    remove_ticks
}

test_take_over_timers() {
    local round
    install_tick
    install_timer plain "$TICKS/tick plain $TICK_S"
    install_timer persistent "$TICKS/tick persistent $TICK_S" Persistent=true

    for round in 0 2 4; do
        more_ticks original 1 plain persistent
        # Each round switches at another moment of the period.
        sleep $round
        schedcli import systemd "${TICK_TIMERS[@]}" --take-over
        # The upgrade of a package does this.
        systemctl restart lab-plain.timer
        same "the timer" inactive "$(systemctl show --value --property ActiveState lab-plain.timer)"
        more_ticks sched 2 plain persistent
        sleep $round
        schedcli import undo
    done

    more_ticks original 2 plain persistent
    each_period_has_one_start plain persistent
    remove_ticks
}

test_take_over_running_service() {
    local pid
    install_tick
    install_timer long \
        "/usr/bin/flock --nonblock --conflict-exit-code 0 $TICKS/lock sleep infinity" '' \
        Requires=lab-long.timer
    eventually "the service holds its lock" pgrep --full '^sleep infinity'
    pid=$(systemctl show --value --property MainPID lab-long.service)

    schedcli import systemd /etc/systemd/system/lab-long.timer --take-over
    same "process of the service" "$pid" \
        "$(systemctl show --value --property MainPID lab-long.service)"
    remove_ticks
}

# The task starts the service itself, so it has the result and the output of each kind of service,
# and a cancel stops it.
test_take_over_services() {
    local state settings
    install_tick
    install_timer long /bin/true $'OnCalendar=\nOnCalendar=yearly'
    schedcli import systemd /etc/systemd/system/lab-long.timer --take-over

    while read -r state settings; do
        printf '[Service]\n%b\n' "$settings" >/etc/systemd/system/lab-long.service
        systemctl daemon-reload
        systemctl reset-failed
        same "a service with $settings" "$state" \
            "$(schedcli run lab.lab-long --wait >/dev/null 2>&1 && echo finished || echo failed)"
    done <<'SERVICES'
finished Type=oneshot\nExecStart=false\n[Unit]\nConditionPathExists=/nowhere
finished Type=oneshot\nExecCondition=false\nExecStart=false
finished ExecStart=false\nSuccessExitStatus=1
failed ExecStart=sh -c 'sleep 1; exit 3'
failed Type=oneshot\nProtectSystem=strict\nExecStart=touch /etc/new
SERVICES
    schedcli logs lab.lab-long | grep 'Read-only file system'

    printf '[Service]\nExecStart=sleep infinity\n' >/etc/systemd/system/lab-long.service
    systemctl daemon-reload
    systemctl reset-failed
    schedcli run lab.lab-long
    eventually "the service runs" systemctl is-active lab-long.service
    schedcli cancel lab.lab-long
    eventually "the service stops" is inactive systemctl show --value --property ActiveState \
        lab-long.service
    remove_ticks
}

test_take_over_bad_input() {
    local before flags
    install_tick
    install_tick_crontabs
    cp /etc/cron.d/lab-tick $TICKS/crontab
    before=$(crontab_files)

    for flags in '--require host=elsewhere' '--endpoint 127.0.0.1:1' '--tz Mars/Olympus' \
        $TICKS/crontab; do
        # shellcheck disable=SC2086
        ! command schedcli import crontab "${TICK_CRONTABS[@]}" $flags --take-over ||
            die "taken over with $flags"
    done

    # The namespace does not allow this user.
    echo '@daily games true' >/etc/cron.d/lab-user
    ! schedcli import crontab "${TICK_CRONTABS[@]}" /etc/cron.d/lab-user --take-over ||
        die "taken over for the user games"

    # Now only the worker does not.
    schedcli namespace set default --users root,games
    ! schedcli import crontab "${TICK_CRONTABS[@]}" /etc/cron.d/lab-user --take-over ||
        die "taken over against the worker's owner"
    rm /etc/cron.d/lab-user

    same "the crontabs" "$before" "$(crontab_files)"
    same "tasks that were taken over" '[]' "$(schedcli --output json list --label taken-over=lab)"
    [ ! -e /var/lib/sched-import/taken-over.json ] || die "a record was written"
    remove_ticks
}

# Compares the journal of a period with the jobs: compare_journal FORMAT SINCE UNTIL SYSTEM PATH…
compare_journal() {
    journalctl --output "$1" --since "@$2" --until "@$3" | schedcli import "${@:4}" --compare -
}

test_compare_journal() {
    local format since until starts found
    install_tick
    install_timer plain "$TICKS/tick plain $TICK_S"
    more_ticks original 1 plain
    install_tick_crontabs

    # From here on, cron knows the files.
    more_ticks original 1 system user
    since=$(($(tail -n 1 $TICKS/system | cut -d ' ' -f 1) * 60))
    more_ticks original 1 system user
    until=$((since + 60 + 2 * TICK_S - 1))
    more_ticks original 3 plain
    starts=$(((until - since) / TICK_S + 1))
    journalctl --sync

    for format in short short-iso json; do
        found=$(compare_journal $format $since $until crontab "${TICK_CRONTABS[@]}")
        grep -qx 'the same 4 starts; cron missed 0' <<<"$found" || die "$format: $found"
        found=$(compare_journal $format $since $until systemd \
            /etc/systemd/system/lab-plain.{timer,service})
        grep -qx "the same $starts starts; systemd missed 0" <<<"$found" || die "$format: $found"
        ! grep 'Not understood' <<<"$found" || die "$format has lines that are not understood"
    done
    remove_ticks
}
