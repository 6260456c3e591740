#!/usr/bin/env bash
# Types the commands with a prompt in docs/tutorials/cron.md on three new machines, and checks that
# their jobs are tasks.
#
#   moving_in.sh NEW_FOLDER PACKAGE     the caller halts the machines in NEW_FOLDER/*
set -euo pipefail
lab=tests/systemd/lab.sh
servers=$1 package=$2
COMMANDS_MAX=7

die() { echo "$*"; exit 1; }
on() { $lab exec "$servers/$1" timeout 300 sh -ec "$2"; }
same() { [ "$2" = "$3" ] || die "$1: expected '$2', found '$3'"; }

for host in a b c; do
    mkdir -p "$servers/$host"
    $lab create "$servers/$host" $host
    cp "$package" "$servers/$host/root/srv/sched.deb"
    $lab boot "$servers/$host"
    on $host 'dpkg -i /srv/sched.deb; touch -d "40 days ago" /var/tmp/old; touch /var/tmp/new'
done
$lab connect "$servers"/{a,b,c}

# The jobs that the servers have, beside those of Debian.
on a 'echo entry >/var/log/shop.log
    printf "/var/log/shop.log {\nsize 1\nrotate 3\n}\n" >/etc/logrotate.d/shop'
on b 'pg_ctlcluster $(pg_lsclusters --no-header | cut -d " " -f 1,2) start
    cd /
    su postgres -c "createdb shop &&
        psql --quiet shop -c \"create table orders as select 4711 as id\""
    install -d -o postgres /var/backups/postgres
    echo "30 2 * * * pg_dump shop >/var/backups/postgres/shop.sql" | crontab -u postgres -'

on b 'timedatectl set-timezone Asia/Tokyo'
refusal=$(on b '! TZ=Europe/Lisbon sudo schedcli import crontab 2>&1') ||
    die "the import takes the zone of a login"
[[ $refusal = *Europe/Lisbon*Asia/Tokyo* ]] || die "$refusal"

mapfile -t lines < <(sed -n 's/^\([abc]\)\$ /\1 /p' docs/tutorials/cron.md)
[[ ${#lines[@]} -gt 0 && ${#lines[@]} -le $COMMANDS_MAX ]] ||
    die "the page has ${#lines[@]} commands"
for line in "${lines[@]}"; do
    host=${line%% *} command=${line#* }
    if [[ $command = *…* ]]; then
        # The page shortens the command that the first one prints.
        [[ $pasted = ${command//…/*} ]] || die "the page shows '$command' for '$pasted'"
        command=$pasted
    fi

    echo "$host\$ ${command:0:100}"
    output=$(on "$host" "$command") || die "$output"
    echo "$output"
    pasted=${pasted:-$(sed -n 's/^ *\(echo .* --read-key .*\)/\1/p' <<<"$output")}
done

on a 'schedcli run a.logrotate.timer --wait'
same "the rotated log" entry "$(on a 'cat /var/log/shop.log.1')"

dump=$(on c 'schedcli --output json list --label sched.machine=b' |
    grep -o 'b\.postgres~pg_dump[^"]*' | sed -n 1p)
same "the time of the dump" '02:30 JST' \
    "$(on c 'schedcli list' | grep -F "$dump" | grep -o '02:30 [A-Z]*')"
on c "schedcli run $dump --wait"
same "the dump" 'postgres 644 1' "$(on b 'cd /var/backups/postgres
    echo $(stat --format "%U %a" shop.sql) $(grep -cx 4711 shop.sql)')"

same "active lines of the crontab of postgres" 1 "$(on b 'crontab -l -u postgres | grep -vc "^#"')"
on a 'schedcli check'
