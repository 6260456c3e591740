#!/usr/bin/env bash
# Gives Debian's cron, cronie and BusyBox the same crontabs, with all kinds of owners, modes and
# names. Fails unless the import plans exactly the jobs that each of them starts, and as the same
# users. Needs root and Debian's mirror; cronie is in Debian 13.
#
#   TARGET_DIR=…    folder of the programs (default: target/debug)
#   BASE=FOLDER     a Debian 13 to copy, instead of a new one
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

CRONS=(debian cronie busybox)
# Cron starts its jobs at the next full minute.
WAIT_LIMIT_S=150

# Writes a crontab whose job records its file and its user: `crontab PATH OWNER MODE [FIRST WORD]`.
crontab() {
    echo "* * * * * ${4:-} echo $1 \$(id -un) >>/out/ran" |
        install -D -o "$2" -m "$3" /dev/stdin "$1"
}

prepare() {
    local user spool=/var/spool/cron/crontabs
    apt-get update -qq
    cd /opt
    apt-get download -qq -o APT::Sandbox::User=root cron cronie busybox
    for package in cron cronie busybox; do dpkg --extract "$package"_*.deb $package; done

    mkdir -p /out /etc/cron.d
    printf '%s required pam_permit.so\n' auth account session |
        tee /etc/pam.d/cron >/etc/pam.d/crond
    # A program named root shows a line that is taken for one with a user.
    printf '#!/bin/sh\nexec "$@"\n' | install /dev/stdin /usr/bin/root

    for user in ann ann@corp.example macron anacrontab of-root of-ann readable writable linked \
        names-root; do
        useradd --badname --create-home "$user" 2>/dev/null
        crontab "$spool/$user" "$user" 600
    done
    crontab $spool/names-root names-root 600 root
    crontab $spool/no-account root 600
    chown root $spool/of-root
    chown ann $spool/of-ann
    chmod 644 $spool/readable
    chmod 666 $spool/writable
    ln $spool/linked /opt/second-name

    for mode in 644 600 664 646 755; do crontab /etc/cron.d/mode-$mode root $mode ann; done
    crontab /etc/cron.d/of-ann ann 644 root
    crontab /etc/cron.d/for-address root 644 ann@corp.example
    crontab /opt/of-root root 644 root
    crontab /opt/of-ann ann 644 root
    ln -s /opt/of-root /etc/cron.d/link-to-root
    ln -s /opt/of-ann /etc/cron.d/link-to-ann

    # A second minute shows that the jobs of the first have started.
    echo '* * * * * echo >>/out/minutes' | install -m 600 /dev/stdin $spool/root
}

# Runs one cron, in namespaces of its own, and compares its jobs with the plan.
compare() {
    mount -t tmpfs tmpfs /run
    mount -t tmpfs tmpfs /out
    install -m 666 /dev/null /out/ran
    touch /out/minutes

    case $1 in
        debian) /opt/cron/usr/sbin/cron -f & ;;
        cronie) /opt/cronie/usr/sbin/crond -n -m off & ;;
        busybox) /opt/busybox/usr/bin/busybox crond -f -L /dev/null -c /var/spool/cron/crontabs & ;;
    esac
    until [ "$(wc -l </out/minutes)" -ge 2 ]; do
        [ $SECONDS -lt $WAIT_LIMIT_S ] || { echo "$1 has started nothing"; exit 1; }
        sleep 1
    done

    /opt/schedcli import crontab --from "$1" --tz UTC |
        sed -nE 's/^  as ([^:]+): (root )?echo (\/[^ ]+) .*/\3 \1/p' | sort >/out/planned
    sort -u /out/ran | diff --label "$1" - --label plan /out/planned -u
    echo "$1: $(wc -l </out/planned) jobs, as planned"
}

[ $# = 0 ] || { "$@"; exit; }
if [ "$(id -u)" != 0 ] || ! command -v debootstrap >/dev/null; then
    echo "NOT RUN: it needs root and debootstrap"
    [ "${CI:-}" != true ]
    exit
fi

mkdir -p target
root=$(mktemp -d "$PWD/target/owners.XXXXXX")
trap 'rm -rf "$root"' EXIT
if [ -n "${BASE:-}" ]; then
    cp -a "$BASE/." "$root"
else
    debootstrap --variant=minbase trixie "$root" >/dev/null
fi
chmod 755 "$root"
install -D tests/import/owners.sh "$root/opt/tests/import/owners.sh"
cp "${TARGET_DIR:-target/debug}/schedcli" "$root/opt"

inside() {
    unshare --mount --pid --fork --kill-child bash -c \
        'mount -t proc proc "$0/proc" && exec chroot "$0" /opt/tests/import/owners.sh "$@"' \
        "$root" "$@"
}

inside prepare

pids=() status=0
for cron in "${CRONS[@]}"; do inside compare "$cron" & pids+=($!); done
for pid in "${pids[@]}"; do wait "$pid" || status=1; done
exit $status
