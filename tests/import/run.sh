#!/usr/bin/env bash
# Runs the same crontabs and timers under real cron, anacron, systemd and sched, and fails if a job
# differs in a way that the plan of the import does not mention. The jobs are those of the packages
# in packages.txt, and those in files/. Needs root, Debian and its mirror.
#
#   TARGET_DIR=…    folder of the programs (default: target/debug)
#   KEEP=FOLDER     gets a copy of the plans and records
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

lab=tests/systemd/lab.sh here=tests/import
# Programs of other packages that jobs start. The probe stands for them, too.
OTHER_PROGRAMS=(probe sleep sponge perl find install systemd-inhibit)
OTHER_FILES=(usr/bin/{certbot,django-admin,ipmitool,mailman} usr/sbin/ctlinnd)

reason=$($lab missing)
grep -qx ID=debian /etc/os-release || reason=${reason:-"the list of packages is for Debian"}
if [ -n "$reason" ]; then
    echo "NOT RUN: $reason"
    [ "${CI:-}" != true ]
    exit
fi

clean_up() {
    local status=$?
    [ -z "${KEEP:-}" ] || cp -r "$results" "$KEEP"
    $lab halt "$work" || status=1
    rm -rf "$work"
    exit $status
}

# Not in /tmp, which often forbids programs and devices.
mkdir -p target
work=$(mktemp -d "$PWD/target/import.XXXXXX")
root=$work/root results=$work/root/srv/lab/results
trap clean_up EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# Unpacks each package into a folder with its name. A mirror may lack some; compare.py checks that
# enough are left.
download() {
    local file
    (cd "$work" && apt-cache show --no-all-versions "$@" | sed -n 's/^Package: //p' |
        xargs apt-get download -qq -o APT::Sandbox::User=root) || true
    for file in "$work"/*.deb; do dpkg-deb --extract "$file" "${file%_*_*}"; done
}

install_probe() { [ -e "$root/$1" ] || install -D $here/probe.pl "$root/$1"; }

# Installs the jobs of a package, and the probe in place of its programs.
install_jobs() {
    local file
    while read -r file; do
        case $file in
            etc/crontab | etc/anacrontab | etc/cron.d/* | etc/default/* | \
                *lib/systemd/system/*.timer | *lib/systemd/system/*.service)
                mkdir -p "$root/${file%/*}"
                sed -E 's#(/usr)?/bin/(find|install|systemctl) #/usr/local/bin/\2 #' \
                    "$work/$1/$file" >"$root/$file"
                echo "$1 ${file##*/}" >>"$results/packages" ;;
            *) [ ! -x "$work/$1/$file" ] || install_probe "$file" ;;
        esac
    done < <(find "$work/$1" -xtype f ! -name '.*' ! -path '*/systemd/*-generators/*' \
        -printf '%P\n')
}

$lab create "$work"
mkdir -p "$results" "$root/srv/lab/bin"

# The programs of these jobs are real.
find "$root"/etc/{systemd,cron.*} "$root/usr/lib/systemd" \
    \( -name '*.timer' -o -path '*/cron.*/*' \) -delete

$lab boot "$work"
# Otherwise cron starts the jobs while they are being installed.
$lab exec "$work" systemctl stop cron

mapfile -t packages < <(grep -v '^#' $here/packages.txt)
download cron cronic "${packages[@]}"
for package in cron cronic; do
    tar -C "$work/$package" -c . | tar -C "$root" -x --keep-directory-symlink
done
for package in "${packages[@]}"; do [ ! -d "$work/$package" ] || install_jobs "$package"; done
for file in "${OTHER_PROGRAMS[@]/#/usr/local/bin/}" "${OTHER_FILES[@]}"; do
    install_probe "$file"
done

programs=${TARGET_DIR:-target/debug}
cp "$programs"/{schedcli,schednode,schedworker} "$programs"/sched-supervise-*[0-9] \
    "$work/anacron/usr/sbin/anacron" "$root/srv/lab/bin"
cp -r $here/files $here/machine.sh "$root/srv/lab"

inside() { $lab exec "$work" /srv/lab/machine.sh "$1"; }
inside prepare
inside run_originals
inside import_jobs
python3 $here/compare.py tasks "$results"
inside run_tasks
python3 $here/compare.py compare "$results"
