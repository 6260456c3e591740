#!/usr/bin/env bash
# Lives through the first month of three servers, with real cron, Ansible, restic and ntfy. All
# chapters take about 25 minutes. Each due time at which a server is up must have exactly one start.
# Each fault must send one message and one at its end, and nothing else may send any.
#
#   month.sh NEW_FOLDER PACKAGE CHAPTER…   the caller halts the machines in NEW_FOLDER/*
#
# The chapters `deployments`, `partition` and `outages` lie between the take-over and the purge.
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
expect_tick() { eventually grep -qx "$(($(minute) + 1)) $2" "$servers/$1/root/srv/ticks"; }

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

step "the take-over"
join=$(on a 'schednode setup --members a,b,c --allow-users root' |
    sed -n 's/^ *\(echo .* --read-key .*\)/\1/p')
# A repeated setup keeps the members.
on a 'schednode setup --allow-users root' >/dev/null
for host in b c; do on $host "$join"; done

on a 'schedcli namespace set default --users root
    schedcli channel set ops http://a:8080/ops --format ntfy
    schedcli config set notify=ops' >/dev/null
for host in a b c; do
    on $host 'schedcli import crontab --take-over; schedcli import systemd --take-over'
done
# Without a time limit, a job that keeps a daemon alive is reported as hanging after ten minutes.
for host in a b c; do
    on $host "schedcli update $host.root~keep-alive --time-limit 30d" >/dev/null
done

deployments() {
    step "a package with a cron file is upgraded, and removed"
    install_statistics 2
    on b 'dpkg -r statistics' >/dev/null

    step "the playbook runs again"
    run_playbook b
    began=$SECONDS
    expect_message '*on b are active again*'
    [ $((SECONDS - began)) -le 60 ] || die "reported after $((SECONDS - began)) s"
    expect_tick b cron
    on b 'schedcli import crontab --take-over' | tail -n 9
    expect_message 'Closed:*on b are active again*'
    on a 'schedcli list; schedcli logs a.backup | grep "snapshot .* saved"'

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
    expect_tick c alone
    halt c
    boot c
    expect_tick c alone
    expect_message '*node c*does not answer*'
    connect
    expect_message 'Closed:*node c*'
    on a 'schedcli runs c.shop-tick | grep "FINISHED.*without the cluster"'
}

outages() {
    step "b and c are down"
    halt b
    halt c
    expect_message '*no quorum*'
    backups=$(snapshots)
    expect_tick a alone
    eventually has_more_snapshots "$backups"
    boot b
    boot c
    connect
    expect_message 'Closed:*no quorum*'

    step "c is reinstalled"
    expect_tick c sched
    halt c
    mv "$servers/c/root/srv/ticks" "$servers/c/ticks"
    rm -r "$servers/c/root"
    create c
    mv "$servers/c/ticks" "$servers/c/root/srv/ticks"
    run_playbook c
    note_up c
    expect_tick c cron
    connect
    on c "$join" | grep 'The node is a voter'
    expect_message '*on c are active again*'
    on c 'schedcli import crontab --take-over' | tail -n 9
    expect_message 'Closed:*on c are active again*'
}

for chapter in "${@:3}"; do "$chapter"; done

step "sched is purged: on b with a cluster, then on a and c without one"
on b 'dpkg --purge sched'
on c 'systemctl stop schednode'
expect_message '*no quorum*'
for host in a c; do on $host 'dpkg --purge sched'; done

backups=$(snapshots) last=$(($(minute) + 1))
for host in a b c; do
    eventually grep -qx "$last cron" "$servers/$host/root/srv/ticks"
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
