# shellcheck shell=bash
# Tests of `schedcli cron` with the real cron and systemd, for tests.sh to source.

STAND_IN=/usr/lib/sched/sched-cron
# Waits that include the turn of a minute.
MINUTE_LIMIT_S=150

# Starts a cluster on a machine whose crontabs are those of Debian.
set_up_cron() {
    local user
    [ ! -L /etc/systemd/system/cron.service.d/sched.conf ] || schedcli cron off
    rm -rf /etc/cron.d/lab* /var/spool/cron/crontabs/* /var/lib/sched-cron /var/mail/*
    install_package
    start_cluster

    chmod 777 jobs
    for user in ann bob; do id $user >/dev/null 2>&1 || useradd --create-home $user; done
    systemctl restart cron
}

minute() { echo $(($(date +%s) / 60)); }
is_second() { [ $(($(date +%s) % 60)) = "$1" ]; }
cron_pid() { systemctl show --value --property MainPID cron; }
cron_program() { cat "/proc/$(cron_pid)/comm"; }
shows() { local pattern=$1; shift; schedcli "$@" | grep -- "$pattern" >/dev/null; }
condition() { schedcli list -o wide | awk -v task="$1" '$2 == task { print $3 }'; }
count_runs() { schedcli --output json runs "$@" | grep -c '"scheduled_at"' || true; }

# Waits until the jobs of the next minute have ended, and moves what they have left into a folder.
collect_minute() {
    eventually "the minute is nearly over" is_second 55
    rm -rf jobs/* /var/mail/*
    eventually "the last line starts" test -e jobs/last
    eventually "the mail arrives" grep -qs 'printed text' /var/mail/ann
    eventually "all jobs have ended" is_second 10

    # Headers that name the time or the message differ.
    sed -n '/^\(From\|To\|Subject\|Content-Type\|X-Cron-Env\):\|^printed/p' /var/mail/ann |
        sort >jobs/mail
    awk '/^Pss:/ { print $2 }' "/proc/$(cron_pid)/smaps_rollup" >"/run/$1.pss"
    awk '/^Rss:/ { print $2 }' "/proc/$(cron_pid)/smaps_rollup" >"/run/$1.rss"
    mv jobs/time "/run/$1.time"
    rm -rf "/run/$1"
    cp -a jobs "/run/$1"
}

# One file for each rule of cron, first under cron and then under the stand-in.
test_same_as_cron() {
    local LIMIT_S=$MINUTE_LIMIT_S jobs=/srv/lab/jobs number
    set_up_cron
    write() { printf %b "$2" >"/etc/cron.d/$1"; }
    line() { echo "* * * * * ${2:-root} id -un >>$jobs/$1"; }

    id expired >/dev/null 2>&1 || useradd --create-home --expiredate 2001-01-01 expired
    echo 'https_proxy=http://proxy.example.net:3128' >/etc/environment
    printf 'ann - nofile 900\nann - priority 4\n' >/etc/security/limits.d/ann.conf

    write lab-plain "$(line plain)\n$(line other-user bob)\n$(line twice)\n$(line twice)\n"
    write lab-accounts "$(line expired expired)\n$(line nologin daemon)\n"
    write lab.dot "$(line dot)\n"
    write lab-backup~ "$(line tilde)\n"
    write lab-owner "$(line owner)\n" && chown ann /etc/cron.d/lab-owner
    write lab-writable "$(line writable)\n" && chmod 664 /etc/cron.d/lab-writable
    write lab-bad-line "$(line beside-bad-line)\n0 25 * * * root true\n"
    write lab-no-newline "$(line beside-no-newline)\n$(line no-newline)"
    write lab-no-user "$(line beside-no-user)\n$(line no-user nosuchuser)\n"
    line linked >/srv/lab/linked && ln -sf /srv/lab/linked /etc/cron.d/lab-link
    echo "* * * * * root cat >$jobs/input%one%two\\%" >/etc/cron.d/lab-input
    echo "* * * * * root date +\\%S.\\%N >$jobs/time" >/etc/cron.d/lab-time
    write lab-z "* * * * * root touch $jobs/last\n"
    for number in $(seq 100); do echo "0 0 1 1 * root job $number"; done >/etc/cron.d/lab-many

    printf '%s\n' 'A = " b "' 'LOGNAME=root' "* * * * * /srv/lab/probe.sh >$jobs/probe" \
        '* * * * * echo printed text' | crontab -u ann -
    # A file in the spool counts only if it belongs to the user whom it names.
    echo "* * * * * id -un >$jobs/foreign" | install -m 0600 -o ann /dev/stdin \
        /var/spool/cron/crontabs/root
    systemctl restart cron

    collect_minute cron
    schedcli cron on >/run/said 2>&1
    collect_minute stand-in

    diff --recursive /run/cron /run/stand-in || die "the stand-in differs from cron"
    same "the lines that have run" \
        'input last linked mail nologin other-user plain probe twice' "$(ls /run/cron | xargs)"
    grep -q 'nice: 4' /run/cron/probe || die "the probe has not seen the limits"

    for reason in 'lab-owner: ' 'lab-writable: ' 'lab-bad-line, line 2: ' \
        'lab-no-newline, line 2: ' 'lab-no-user, line 2: ' 'crontabs/root: '; do
        grep -q "$reason" /run/said || die "cron on does not name $reason"
        shows "cron ignores all of .*$reason" status || die "no problem names $reason"
    done
    shows 'PAM refuses' runs --state failed || die "no failure names the expired account"

    echo "start at second $(</run/cron.time) under cron, $(</run/stand-in.time) under the stand-in"
    echo "KiB of cron: $(</run/cron.pss) PSS, $(</run/cron.rss) RSS;" \
        "of the stand-in: $(</run/stand-in.pss) PSS, $(</run/stand-in.rss) RSS"
    cat /run/{stand-in,cron}.time | sort --check --numeric-sort ||
        die "the stand-in starts later than cron"
    rm /etc/security/limits.d/ann.conf
}

has_ticked() { grep -qx "$1" jobs/ticks; }

# Does something at a second of this minute, and waits for the start of the next minute.
at_second() {
    local second=$1 next; shift
    eventually "second $second" is_second "$second"
    next=$(($(minute) + 1))
    "$@"
    eventually "the line starts after: $*" has_ticked $next
}

kill_stand_in() { kill -KILL "$(cron_pid)"; }
freeze_stand_in() { kill -STOP "$(cron_pid)"; }
fails_once_more() { [ "$(cron_program)" = cron ] || { kill_stand_in; false; }; }

# Takes eight minutes.
test_cron_events() {
    local LIMIT_S=$MINUTE_LIMIT_S first last
    set_up_cron
    printf '%s\n' '#Ansible: tick' \
        '* * * * * root echo $(($(date +\%s) / 60)) >>/srv/lab/jobs/ticks' >/etc/cron.d/lab
    eventually "cron starts the line" test -s jobs/ticks
    schedcli cron on

    first=$(($(minute) + 1))
    at_second 59 kill_stand_in
    at_second 55 freeze_stand_in
    at_second 58 dpkg -i next/sched_*.deb
    same "the program after the upgrade" $STAND_IN "$(readlink "/proc/$(cron_pid)/exe")"
    at_second 59 systemctl restart cron
    last=$(minute)
    eventually "each minute has a run" is $((last - first + 1)) count_runs lab.tick --state finished

    eventually "second 10" is_second 10
    PAUSE_S=1 eventually "the real cron takes over" fails_once_more
    eventually "a problem says so" shows 'the real cron runs in place' status
    same "the task" UNVERIFIED "$(condition lab.tick)"
    at_second 40 true

    schedcli cron on
    at_second 55 true
    eventually "the task is well" is OK condition lab.tick
    eventually "no problem is left" shows '"problems": \[\]' --output json status

    schedcli cron off
    at_second 55 true
    schedcli cron on

    systemctl stop schedworker
    ! schedcli cron status >/dev/null || die "cron status succeeds without a worker"
    systemctl start schedworker

    schedcli pause lab.tick
    eventually "the machine has the pause" shows '(paused)' cron status
    dpkg --purge sched 2>&1 | tee /run/said
    grep -q 'starts these again: lab.tick' /run/said || die "the purge does not name the pause"
    same "the program after the purge" cron "$(cron_program)"
    at_second 58 true
    same "the minutes with a start" "$(seq "$(head -n 1 jobs/ticks)" "$(minute)")" "$(<jobs/ticks)"
    rm /etc/cron.d/lab
}

test_broken_jobs() {
    local LIMIT_S=$MINUTE_LIMIT_S task
    set_up_cron
    printf '#!/bin/sh\n[ ! -e /run/broken ] || { echo "$1" >&2; exit "$2"; }\n' |
        install /dev/stdin /usr/bin/job
    cp /usr/bin/job /usr/bin/deleted
    rm -f /run/broken
    line() { printf '#Ansible: %s\n* * * * * %s\n' "$1" "$2"; }
    {
        line plain 'job "no space" 1'
        line logged 'job "wrong password" 2 >>job.log 2>&1'
        line dated 'cd /tmp && job "no route" 3 >>"job-$(date +\%F).log" 2>&1'
        line muted 'job text 255 >/dev/null 2>&1'
        line locked 'flock -n /tmp/own.lock job "bad dump" 1 >>lock.log 2>&1'
        line deleted 'deleted >/dev/null 2>&1'
        line killed '[ ! -e /run/broken ] || kill -9 $$'
        line piped 'job text 1 2>&1 | logger'
        line winner 'flock -n /tmp/shared.lock sleep 5 >>shared.log 2>&1'
        line loser 'sleep 1; flock -n /tmp/shared.lock sleep 5 >>shared.log 2>&1'
        line guarded 'test -x /nowhere && /nowhere'
    } | crontab -u ann -
    line expired true | crontab -u bob -
    chage --expiredate -1 bob

    schedcli cron on
    eventually "the jobs work" is OK condition lab.ann~winner
    ! shows 'FAILING' list || die "$(schedcli status)"

    touch /run/broken
    rm /usr/bin/deleted
    chage --expiredate 2001-01-01 bob
    eventually "eight jobs fail" is 8 eval 'schedcli list | grep -c FAILING'
    chage --expiredate -1 bob

    for task in 'plain=no space' 'logged=wrong password' 'dated=no route' 'locked=bad dump'; do
        same "output of ${task%=*}" "${task#*=}" "$(schedcli logs "lab.ann~${task%=*}")"
    done
    for task in 'ann~muted=exit code 255' 'ann~deleted=exit code 127' 'ann~killed=signal 9' \
        'bob~expired=PAM refuses'; do
        shows "${task#*=}" runs "lab.${task%=*}" || die "$(schedcli runs "lab.${task%=*}")"
    done
    for task in piped loser guarded; do
        eventually "$task is unverified" is UNVERIFIED condition lab.ann~$task
    done
}

test_timers() {
    local LIMIT_S=$MINUTE_LIMIT_S name failed gate
    set_up_cron
    printf '#!/bin/sh\necho "state $(cat /run/code)"; exit "$(cat /run/code)"\n' |
        install /dev/stdin /usr/bin/job
    echo 0 >/run/code
    for name in loud quiet; do
        printf '[Service]\nType=oneshot\nExecStart=job\n' >/etc/systemd/system/$name.service
        printf '[Timer]\nOnCalendar=*:*:0/20\nAccuracySec=1ms\n' >/etc/systemd/system/$name.timer
    done
    echo LogLevelMax=notice >>/etc/systemd/system/quiet.service
    systemctl daemon-reload

    schedcli cron on
    systemctl start loud.timer quiet.timer
    for name in loud quiet; do eventually "$name works" is OK condition lab.$name.timer; done
    same "the output" 'state 0' "$(schedcli logs lab.loud.timer)"
    ! schedcli pause lab.loud.timer || die "a timer was paused"

    # The failure lies between two successes, and the worker sees none of them.
    systemctl stop schedworker
    echo 3 >/run/code
    for name in loud quiet; do eventually "$name fails" systemctl is-failed $name.service; done
    echo 0 >/run/code
    eventually "the service recovers" is success systemctl show --value --property Result loud
    systemctl start schedworker

    for name in loud quiet; do
        eventually "the failure of $name arrives" is 1 count_runs lab.$name.timer --state failed
        eventually "$name recovers" is OK condition lab.$name.timer
    done
    shows 'exit code 3' runs lab.loud.timer --state failed || die "the failure has no status"
    failed=$(schedcli runs lab.loud.timer --state failed | awk 'NR == 2 { print $1 }')
    same "the output of the failure" 'state 3' "$(schedcli logs "$failed")"

    schedcli run lab.loud.timer --wait
    systemctl stop loud.timer quiet.timer
    eventually "a stopped timer is gone" is GONE condition lab.loud.timer
    rm /etc/systemd/system/{loud,quiet}.*

    # This timer fires once when it is started. Its second run ends after it was stopped.
    printf '[Service]\nType=oneshot\nExecStart=flock /run/gate job\n' \
        >/etc/systemd/system/once.service
    printf '[Timer]\nOnActiveSec=1ms\nAccuracySec=1ms\n' >/etc/systemd/system/once.timer
    systemctl daemon-reload
    systemctl start once.timer
    eventually "the run of a new timer arrives" is 1 count_runs lab.once.timer

    exec {gate}>/run/gate
    flock $gate
    systemctl restart once.timer
    eventually "it fires again" is activating systemctl show --value --property ActiveState once
    eventually "a service that hangs is running" is RUNNING condition lab.once.timer
    systemctl restart schedworker
    systemctl stop once.timer
    exec {gate}>&-
    eventually "the timer is gone" is GONE condition lab.once.timer
    same "the finished runs" 2 "$(count_runs lab.once.timer --state finished)"

    exec {gate}>/run/gate
    flock $gate
    systemctl start once.timer
    eventually "it hangs again" is RUNNING condition lab.once.timer
    schedcli cancel lab.once.timer
    eventually "a cancel stops the service" is 1 count_runs lab.once.timer --state terminated
    ! pgrep -f 'flock /run/gate' || die "the service is still running"
    exec {gate}>&-
    systemctl stop once.timer

    printf '[Unit]\nRequires=loud.service\nAfter=loud.service\n' >>/etc/systemd/system/once.service
    printf '[Service]\nType=oneshot\nExecStart=false\n' >/etc/systemd/system/loud.service
    systemctl daemon-reload
    systemctl start once.timer
    eventually "a failed dependency is a failure" is FAILING condition lab.once.timer
    shows 'a unit that it requires' runs lab.once.timer || die "the failure has no cause"
    same "the number of runs" 4 "$(count_runs lab.once.timer)"

    systemctl stop once.timer
    eventually "the problem of a gone job closes" shows '"problems": \[\]' --output json status
    rm /etc/systemd/system/{once,loud}.*
}

test_broken_timers() {
    local LIMIT_S=$MINUTE_LIMIT_S name units=/etc/systemd/system
    set_up_cron
    for name in misspelt orphan stopped healthy; do
        printf '[Service]\nType=oneshot\nExecStart=true\n' >$units/$name.service
        printf '[Timer]\nOnCalendar=*:*:0/15\nAccuracySec=1ms\n' >$units/$name.timer
        printf '[Install]\nWantedBy=timers.target\n' >>$units/$name.timer
    done
    systemctl daemon-reload

    schedcli cron on
    systemctl enable --now {misspelt,orphan,stopped,healthy}.timer
    for name in misspelt orphan stopped healthy; do
        eventually "$name works" is OK condition lab.$name.timer
    done

    sed -i 's/^OnCalendar=.*/OnCalendar=dayly/' $units/misspelt.timer
    rm $units/orphan.service
    systemctl daemon-reload
    systemctl stop stopped.timer
    eventually "the invalid timer is a problem" shows 'misspelt.timer .* file is invalid' status
    eventually "the missing service is a problem" shows 'orphan.service is missing' status
    same "the state of the invalid timer" GONE "$(condition lab.misspelt.timer)"
    ! shows 'stopped.timer\|healthy.timer' status || die "a timer without a fault is a problem"

    echo EnvironmentFile=/etc/default/missing >>$units/healthy.service
    systemctl daemon-reload
    eventually "a service that cannot start fails" is FAILING condition lab.healthy.timer
    shows 'Failed to load environment files' logs lab.healthy.timer || die "the cause is missing"
    sed -i /EnvironmentFile/d $units/healthy.service
    systemctl daemon-reload
    eventually "it recovers" is OK condition lab.healthy.timer

    # A timer has no due times at which a report could be missed.
    systemctl stop schedworker
    eventually "the timer of an absent machine is not OK" is UNREPORTED condition lab.healthy.timer
    systemctl start schedworker
    eventually "it is OK again" is OK condition lab.healthy.timer

    systemctl disable --now {misspelt,orphan,stopped,healthy}.timer
    systemctl reset-failed orphan.timer
    eventually "the problems close" shows '"problems": \[\]' --output json status
    rm $units/{misspelt,orphan,stopped,healthy}.*
}

# Anacron ends with 0 although its job has failed.
test_anacron() {
    local LIMIT_S=$MINUTE_LIMIT_S
    set_up_cron
    dpkg -i anacron_*.deb
    systemctl stop anacron.timer anacron.service

    # Debian's own table waits five minutes, and its timer starts once an hour.
    mkdir -p /srv/lab/daily /etc/systemd/system/anacron.timer.d
    echo '1 0 cron.daily run-parts --report /srv/lab/daily' >/etc/anacrontab
    printf '[Timer]\nOnCalendar=*:*:0/30\nRandomizedDelaySec=0\nAccuracySec=1ms\n' \
        >/etc/systemd/system/anacron.timer.d/often.conf
    systemctl daemon-reload

    schedcli cron on
    systemctl start anacron.timer
    eventually "a good day is no proof" is UNVERIFIED condition lab.anacron.timer

    printf '#!/bin/sh\nexit 3\n' | install /dev/stdin /srv/lab/daily/backup
    rm -f /var/spool/anacron/cron.daily
    eventually "the silent script fails" shows "anacron's job cron.daily" \
        runs lab.anacron.timer --state failed
    shows 'lab.anacron.timer' status || die "no problem names the timer"

    rm -r /etc/systemd/system/anacron.timer.d
    dpkg --purge anacron
}
