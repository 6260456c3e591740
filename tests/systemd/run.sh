#!/usr/bin/env bash
# Tests the Debian package under a real systemd, on a new machine for each group. Needs root.
# docs/contributing/proof.md lists the tests.
#
#   tests/systemd/run.sh [TEST…]    only the tests with these names, such as `restart`, the
#                                   group `schedworker`, or `schedworker/shutdown`
#   TARGET_DIR=…                    folder of the programs (default: target/debug)
#   PACKAGES=…                      folder that keeps the packages; those that it already has are
#                                   not built again
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

lab=tests/systemd/lab.sh
# Two packages with the same programs.
VERSIONS=(0.2.0-1 0.2.0-2)
wanted=("$@") passed=0 failed=0 not_run=0

cannot_run() {
    echo "NOT RUN: $1"
    not_run=$((not_run + 1))
}

finish() {
    echo "$passed passed, $failed failed"
    [ $failed = 0 ] || exit 1
    if [ $not_run = 0 ]; then [ $passed -gt 0 ]; else [ "${CI:-}" != true ]; fi
    exit
}

clean_up() {
    local status=$? machine
    for machine in "$work" "$work"/{servers,month}/*/; do
        [ ! -d "$machine" ] || $lab halt "$machine" || status=1
    done
    rm -rf "$work"
    exit $status
}

# Whether the arguments name a test, its group, or its name without the group.
is_wanted() {
    local name
    [ ${#wanted[@]} != 0 ] || return 0
    for name in "$1" "${1%/*}" "${1#*/}"; do
        [[ " ${wanted[*]} " != *" $name "* ]] || return 0
    done
    return 1
}

# Runs a command as the test with this name. Shows its output only after a failure.
check() {
    local name=$1 start=$SECONDS; shift
    is_wanted "$name" || return 0
    if "$@" >"$work/log" 2>&1 </dev/null; then
        passed=$((passed + 1))
        echo "ok      $name, $((SECONDS - start)) s"
    else
        failed=$((failed + 1))
        echo "FAILED  $name, $((SECONDS - start)) s"
        sed 's/^/        /' "$work/log"
    fi
}

build_packages() {
    local version forms='deb tar'
    for version in "${VERSIONS[@]}"; do
        compgen -G "$packages/sched_${version}_*.deb" >/dev/null ||
            TARGET_DIR=${TARGET_DIR:-target/debug} OUT=$packages VERSION=$version FORMS=$forms \
                FAST=1 scripts/package.sh 2>"$work/log" ||
            { cat "$work/log" >&2; exit 1; }
        forms=deb
    done
}

archive_has_the_files() {
    local file
    tar -tzf "$packages"/sched-*.tar.gz >"$work/files" || return
    for file in bin/schednode 'bin/sched-supervise-[0-9]*' lib/systemd/system/schednode.service \
        lib/sched/sched-cron etc/sched/schednode.env share/man/man1/schedcli-enqueue.1.gz; do
        grep -q "/$file\$" "$work/files" || { echo "no $file in the archive"; return 1; }
    done
}

symbols_are_separate() {
    local package program id
    for package in sched sched-dbgsym; do
        dpkg-deb --extract "$packages/${package}_${VERSIONS[0]}"_*deb "$work/unpacked" || return
    done

    for program in "$work"/unpacked/usr/bin/*; do
        [ -z "$(nm "$program" 2>/dev/null)" ] || { echo "$program is not stripped"; return 1; }
        id=$(LC_ALL=C readelf --notes "$program" | sed -n 's/.*Build ID: //p')
        nm "$work/unpacked/usr/lib/debug/.build-id/${id:0:2}/${id:2}.debug" | grep ' main$' ||
            return
    done
}

new_machine() {
    local files=$work/root/srv/lab
    $lab halt "$work"
    rm -rf "$work/root"
    $lab create "$work"

    mkdir -p "$files/next"
    cp tests/systemd/{tests,job,hosts,probe,crontabs}.sh README.md \
        "$packages/sched_${VERSIONS[0]}"_*.deb "$files"
    cp "$packages/sched_${VERSIONS[1]}"_*.deb "$files/next"
    (cd "$files" && apt-get download -qq -o APT::Sandbox::User=root anacron)
    $lab boot "$work"
}

# Runs a function of tests.sh for the current daemon.
inside() { $lab exec "$work" /srv/lab/tests.sh "$daemon" "$1"; }

across_shutdown() {
    inside before_shutdown && $lab halt "$work" && $lab boot "$work" && inside after_shutdown
}

emulated() {
    inside before_emulation && $lab halt "$work" &&
        $lab emulate "$work" sh -c '"$@" && echo passed' sh /srv/lab/tests.sh "$daemon" "$1" |
        tee "$work/emulated" &&
        grep -qx passed "$work/emulated"
}

# Lives through one chapter of the month, on new machines.
month() {
    local machine
    for machine in "$work"/month/*/; do [ ! -d "$machine" ] || $lab halt "$machine" || return; done
    rm -rf "$work/month"
    tests/systemd/month.sh "$work/month" "$packages/sched_${VERSIONS[0]}"_*.deb "$1"
}

# Whether any of these tests of a group is wanted: `is_any_wanted GROUP TEST…`.
is_any_wanted() {
    local group=$1 name; shift
    for name in "$@"; do is_wanted "$group/$name" && return; done
}

# Runs the wanted tests of a group on a new machine: `check_group GROUP TEST…`.
check_group() {
    local group=$1 name; shift
    is_any_wanted "$group" "$@" || return 0

    new_machine
    for name in "$@"; do check "$group/$name" inside "test_$name"; done
}

reason=$($lab missing)
command -v dh_builddeb >/dev/null ||
    reason=${reason:-"debhelper is missing (scripts/setup.sh package installs it)"}
[ -z "$reason" ] || { cannot_run "$reason"; finish; }

# Not in /tmp, which often forbids programs and devices.
mkdir -p target
work=$(mktemp -d "$PWD/target/systemd.XXXXXX")
trap clean_up EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

packages=${PACKAGES:-$work/packages}
build_packages
check archive archive_has_the_files
check symbols symbols_are_separate

service_tests=(restart sigkill upgrade invalid_setting repeated_failures)

daemon=schednode
check_group schednode "${service_tests[@]}" readme no_quorum bad_setup

daemon=schedworker
check_group schedworker "${service_tests[@]}" end_while_stopped needrestart removal \
    systemctl_kill priorities journal cgroups separation root_needs_both join like_cron
check_group stand-in same_as_cron cron_events
check_group watched broken_jobs timers broken_timers anacron

if is_any_wanted $daemon shutdown out_of_memory; then new_machine; fi
check $daemon/shutdown across_shutdown
if is_wanted $daemon/out_of_memory; then
    reason=$($lab missing emulate)
    if [ -n "$reason" ]; then cannot_run "$daemon/out_of_memory: $reason"
    else check $daemon/out_of_memory emulated test_out_of_memory; fi
fi

$lab halt "$work"
check moving_in tests/systemd/moving_in.sh "$work/servers" "$packages/sched_${VERSIONS[0]}"_*.deb
for chapter in deployments partition outages copies; do check month/$chapter month $chapter; done
finish
