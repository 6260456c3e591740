#!/usr/bin/env bash
# Lives through the first month of three servers, with real cron, Ansible, restic and ntfy. All
# chapters take about 25 minutes. Each due time at which a server is up must have exactly one start,
# and one run in the history. No crontab may change. Each fault must send one message and one at
# its end, and nothing else may send any.
#
#   month.sh NEW_FOLDER PACKAGE CHAPTER…   the caller halts the machines in NEW_FOLDER/*
#
# The chapters `deployments`, `partition`, `outages` and `copies` lie between `schedcli cron on` and
# the purge.
set -euo pipefail
lab=tests/systemd/lab.sh
servers=$1 package=$2
# Longest wait for an event. A node that is down is reported after five minutes.
LIMIT_S=480
# For each server, the minutes that began while it was down.
declare -A down halted_at
messages_seen=0

die() { echo "$*"; messages; on a 'schedcli status; schedcli list'; exit 1; }
on() { $lab exec "$servers/$1" timeout 300 bash -ec "$2"; }
same() { [ "$2" = "$3" ] || die "$1: expected '$2', found '$3'"; }
step() { echo "== $(date +%T) $*"; }
minute() { echo $(($(date +%s) / 60)); }

eventually() {
    local end=$((SECONDS + LIMIT_S))
    until "$@"; do
        [ $SECONDS -lt $end ] || die "not in time: $*"
        sleep 1
    done
}

messages() { on a "curl -s 'http://a:8080/ops/raw?poll=1'"; }
has_new_message() { [ "$(messages | wc -l)" -gt $messages_seen ]; }

# Waits for the next message, which must match a pattern.
expect_message() {
    local text
    eventually has_new_message
    text=$(messages | sed -n "$((messages_seen + 1))p")
    messages_seen=$((messages_seen + 1))
    echo "$(date +%T) message: $text"
    # shellcheck disable=SC2053
    [[ $text = $1 ]] || die "expected the message '$1'"
}

# Waits until a starter has run the job of a server in a minute that begins after now.
expect_tick() { eventually grep -qsx "$(($(minute) + 1)) $2" "$servers/$1/root/srv/ticks"; }

halt() { halted_at[$1]=$(minute); $lab halt "$servers/$1"; }
note_up() { down[$1]+=" $(seq $((halted_at[$1] + 1)) "$(minute)" | xargs) "; }
boot() { $lab boot "$servers/$1"; note_up "$1"; }
connect() { $lab connect "$servers"/{a,b,c}; }

run_playbook() {
    on "$1" 'ansible-playbook --connection local --inventory localhost, /srv/jobs.yaml \
        </dev/null 2>&1 | tail -n 2'
}

create() {
    local root=$servers/$1/root
    mkdir -p "$servers/$1"
    $lab create "$servers/$1" "$1"
    cp "$package" "$root/srv/sched.deb"
    cp .tools/bin/ntfy tests/systemd/jobs.yaml "$root/srv"

    # The library lets the test set the clock of the node, which a container shares with its host.
    cc -shared -fPIC -o "$root/usr/lib/shim.so" tests/src/chaos/tools/shim.c -ldl
    head -c 32 /dev/zero | install -m 0666 /dev/stdin "$root/srv/clock"
    printf '%s\n' '[Service]' 'Environment=LD_PRELOAD=/usr/lib/shim.so CHAOS_SHIM=/srv/clock' \
        'ReadWritePaths=/srv/clock' |
        install -D -m 0644 /dev/stdin "$root/etc/systemd/system/schednode.service.d/clock.conf"

    $lab boot "$servers/$1"
    on "$1" 'dpkg -i /srv/sched.deb >/dev/null'
}

set_clock() {
    perl -e 'print pack("q", shift() * 1e9)' "$2" |
        dd of="$servers/$1/root/srv/clock" conv=notrunc status=none
}

# Installs a version of a package with a cron file on b. Without a terminal, dpkg fails if both
# sides have changed that file.
install_statistics() {
    on b "mkdir -p /srv/p/{DEBIAN,etc/cron.d}; cd /srv/p
        printf '%s\n' 'Package: statistics' 'Version: $1' 'Architecture: all' \
            'Maintainer: nobody' 'Description: test' >DEBIAN/control
        echo /etc/cron.d/statistics >DEBIAN/conffiles
        echo '* * * * * root true $1' >etc/cron.d/statistics
        dpkg-deb --build . /srv/p.deb; dpkg -i /srv/p.deb </dev/null" >/dev/null
}

snapshots() { find "$servers/a/root/srv/restic/snapshots" -type f | wc -l; }
has_more_snapshots() { [ "$(snapshots)" -gt "$1" ]; }

step "three servers with cron jobs, and a backup on a timer"
for host in a b c; do create $host; run_playbook $host; done
connect
install_statistics 1
on a 'systemd-run --quiet /srv/ntfy serve --listen-http :8080 --visitor-request-limit-burst 100000
    printf "RESTIC_REPOSITORY=/srv/restic\nRESTIC_PASSWORD=test\n" >/etc/restic.env
    env $(cat /etc/restic.env) restic --quiet init
    cd /etc/systemd/system
    printf "%s\n" "[Service]" Type=oneshot EnvironmentFile=/etc/restic.env Nice=19 \
        "ExecStart=restic --no-cache backup /etc/cron.d" >backup.service
    printf "%s\n" "[Timer]" OnCalendar=minutely AccuracySec=1s Persistent=true \
        "[Install]" WantedBy=timers.target >backup.timer
    systemctl enable --quiet --now backup.timer'

checksums() { on "$1" 'sha256sum /etc/crontab /etc/cron.d/shop /var/spool/cron/crontabs/root'; }
declare -A first_checksums
for host in a b c; do first_checksums[$host]=$(checksums $host); done

step "the jobs become tasks"
join=$(on a 'schednode setup --members a,b,c' |
    sed -n 's/^ *\(echo .* --read-key .*\)/\1/p')
# A repeated setup keeps the members.
on a 'schednode setup' >/dev/null
for host in b c; do on $host "$join"; done

on a 'schedcli channel set ops http://a:8080/ops --format ntfy
    schedcli config set notify=ops' >/dev/null
for host in a b c; do on $host 'schedcli cron on' >/dev/null; done

condition() { on a 'schedcli list -o wide' | awk -v task="$1" '$2 == task { print $3 }'; }
is() { [ "$("${@:2}")" = "$1" ]; }
has_output() { [ "$(on a "schedcli logs $1" 2>/dev/null)" = "$2" ]; }
ansible_cron() {
    on b "ansible localhost --module-name cron --args '$1' </dev/null >/dev/null 2>&1"
}

# Whether the history has one run for each minute in which the stand-in has started the job.
has_history() {
    local ticks=$servers/$1/root/srv/ticks runs
    runs=$(on a "schedcli --output json runs $1.tick --state finished" |
        sed -n 's/.*"scheduled_at": "\(.*\)".*/\1/p' | date --file - +%s | sort)
    [ "$runs" = "$(awk '$2 == "sched-cron" { print $1 * 60 }' "$ticks")" ]
}

deployments() {
    step "a package with a cron file is upgraded, and removed"
    install_statistics 2
    on b 'dpkg -r statistics' >/dev/null

    step "lines are deployed, edited and removed, and the playbook runs again"
    on b 'useradd --create-home deploy; mkdir -p /srv/releases/{20270101,20270105}
        printf "%s\n" "MAILTO=\"\"" "* * * * * cd /srv/releases/20270101 && pwd" \
            "* * * * * echo report daily" | crontab -u deploy -'
    for name in absent disabled; do
        ansible_cron "name=$name user=root cron_file=more job=true"
    done
    eventually has_output b.deploy~echo-report-daily 'report daily'
    on a 'schedcli pause b.disabled'

    on b 'EDITOR="sleep 1; sed -i -e s/0101/0105/ -e s/daily/summary/" crontab -u deploy -e'
    ansible_cron 'name=absent cron_file=more state=absent'
    ansible_cron 'name=disabled user=root cron_file=more job=true disabled=true'
    run_playbook b | grep changed=0
    eventually has_output b.deploy~echo-report-daily 'report summary'
    eventually has_output b.deploy~pwd /srv/releases/20270105
    for name in absent disabled; do eventually is GONE condition b.$name; done

    ansible_cron 'name=disabled user=root cron_file=more job=true'
    eventually is PAUSED condition b.disabled
    on a 'schedcli list; schedcli logs a.backup.timer | grep "snapshot .* saved"'

    step "the clock of the leader is an hour wrong"
    leader=$(on a 'schedcli cluster nodes' | grep -i leader | grep -ow '[abc]' | sed -n 1p)
    set_clock "$leader" 3600
    expect_message "*clock of node $leader*ahead*"
    set_clock "$leader" 0
    expect_message 'Closed:*clock*'
    on a 'schedcli check'
}

partition() {
    step "c is cut off, and rebooted meanwhile"
    on a 'ip link delete port3'
    expect_tick c sched-cron
    halt c
    boot c
    expect_tick c sched-cron
    expect_message '*node c*does not answer*'
    connect
    expect_message 'Closed:*node c*'
}

outages() {
    step "b and c are down"
    halt b
    halt c
    expect_message '*no quorum*'
    backups=$(snapshots)
    expect_tick a sched-cron
    eventually has_more_snapshots "$backups"
    boot b
    boot c
    connect
    expect_message 'Closed:*no quorum*'

    step "c is reinstalled"
    expect_tick c sched-cron
    eventually has_history c
    halt c
    mv "$servers/c/root/srv/ticks" "$servers/c/ticks"
    rm -r "$servers/c/root"
    create c
    mv "$servers/c/ticks" "$servers/c/root/srv/ticks"
    run_playbook c
    first_checksums[c]=$(checksums c)
    note_up c
    expect_tick c cron
    connect
    on c "$join" | grep 'The node is a voter'
    on c 'schedcli cron on' >/dev/null
    expect_tick c sched-cron
    eventually is OK condition c.tick
}

# Boots a copy of c's disk as the machine d, without its node.
boot_copy() {
    mkdir -p "$servers/d"
    cp -a "$servers/c/root" "$servers/d/"
    rm "$servers"/d/root/etc/systemd/system/multi-user.target.wants/schednode.service
    [ "$1" = same-id ] || tr -d - </proc/sys/kernel/random/uuid >"$servers/d/root/etc/machine-id"
    $lab boot "$servers/d"
    $lab connect "$servers"/{a,b,c,d}
}

purge_copy() {
    on d 'dpkg --purge sched'
    $lab halt "$servers/d"
    rm -r "$servers/d"
}

copies() {
    local copy daemon
    step "a copy of c has another machine id, and is purged"
    expect_tick c sched-cron
    daemon=$(on c 'pgrep --full "^sleep infinity"')
    boot_copy new-id
    copy=c-$(head -c 6 "$servers/d/root/etc/machine-id")
    eventually is OK condition "$copy.tick"
    purge_copy
    same "the task of the copy" GONE "$(condition "$copy.tick")"

    step "a copy of c has the same machine id, and is purged"
    boot_copy same-id
    expect_message '*two machines claim to be c: * is connected, and 192.0.2.4 is refused*'
    purge_copy
    expect_message 'Closed:*two machines*'
    same "the job that ran all the time" "$daemon" "$(on c 'pgrep --full "^sleep infinity"')"

    step "the host name of c changes"
    on c 'hostname renamed; systemctl restart schedworker'
    expect_tick c sched-cron
}

for chapter in "${@:3}"; do "$chapter"; done
for host in a b c; do eventually has_history $host; done

step "sched is purged: on b with a cluster, then on a and c without one"
on b 'dpkg --purge sched'
on c 'systemctl stop schednode'
expect_message '*no quorum*'
for host in a c; do on $host 'dpkg --purge sched'; done

backups=$(snapshots) last=$(($(minute) + 1))
for host in a b c; do
    eventually grep -qx "$last cron" "$servers/$host/root/srv/ticks"
    same "crontabs of $host" "${first_checksums[$host]}" "$(checksums $host)"
    same "keys on $host" '' "$(on $host 'find /etc /var /root -name "*.key" -path "*sched*"')"
done
eventually has_more_snapshots "$backups"
same "the number of messages" $messages_seen "$(messages | wc -l)"

for host in a b c; do
    ticks=$servers/$host/root/srv/ticks
    echo "$host: $(cut -d ' ' -f 2 "$ticks" | uniq -c | xargs)"
    for ((due = $(cut -d ' ' -f 1 "$ticks" | sed -n 1p); due <= last; due++)); do
        starts=$(grep -c "^$due " "$ticks" || true)
        [[ $starts = 1 || $starts = 0 && ${down[$host]:-} = *" $due "* ]] ||
            die "$host has $starts starts at $(date -d @$((due * 60)))"
    done
done
