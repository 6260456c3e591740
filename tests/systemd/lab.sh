#!/usr/bin/env bash
# A machine with this host's release of Debian or Ubuntu and systemd as its first process. Needs
# root, but no systemd on the host. The machine reaches no other by itself. FOLDER contains its
# files in `root`, and the output of its console in `console`.
#
#   lab.sh missing [emulate]            prints what this host lacks
#   lab.sh create FOLDER [HOST_NAME]    unpacks a new system in an existing folder; the first call
#                                       builds it in .tools/, which takes minutes
#   lab.sh boot FOLDER                  starts it as a container
#   lab.sh connect FOLDER FOLDER…       joins running containers in a network of their own, under
#                                       their host names; repeat it after a boot
#   lab.sh exec FOLDER COMMAND…         runs a command in the container, as root
#   lab.sh halt FOLDER                  shuts the container down, and keeps its files
#   lab.sh emulate FOLDER COMMAND…      boots a copy of the files in QEMU, runs the command, and
#                                       prints its output
#
# A container shares the kernel and the memory of the host. The emulated machine has its own, but is
# much slower.
set -euo pipefail
top=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")

PACKAGES=systemd,systemd-sysv,dbus,procps,iproute2,needrestart,ca-certificates,libpam-systemd,cron
PACKAGES+=,sudo,logrotate,exim4-daemon-light,bsd-mailx,postgresql
# debootstrap does not find the backend that Ansible needs through a virtual package.
PACKAGES+=,python3-cffi-backend,ansible-core,restic,curl
# It has the driver for NVMe built in, so it needs no initrd.
KERNEL_PACKAGE=linux-image-cloud-amd64
EMULATED_MEMORY=640M
# The programs need x86-64-v2, which the default processor of QEMU lacks.
EMULATED_CPU=Nehalem
# Limits for a busy host. A container boots in 3 s on a quiet one, and the emulated machine in a
# minute.
BOOT_LIMIT_S=120
HALT_LIMIT_S=200
EMULATE_LIMIT_S=1200

# shellcheck disable=SC1091
release=$(. /etc/os-release && echo "${VERSION_CODENAME:-unknown}")-$(uname -m)
image=$top/.tools/systemd-$release-$(cksum <<<$PACKAGES | cut -d" " -f1).tar
kernel=$top/.tools/kernel-$release
PATH=$PATH:$top/.tools/qemu

die() { echo "lab: $*" >&2; exit 1; }

cgroup_mount() { findmnt --noheadings --first-only --types cgroup2 --output TARGET; }

cgroup_of() { echo "$(cgroup_mount)/sched-lab-$(stat --format %d-%i "$1")"; }

missing() {
    local program programs=(systemd-nspawn unshare nsenter)
    [ -s "$image" ] || programs+=(debootstrap)
    [ "${1:-}" != emulate ] || programs+=(qemu-system-x86_64 mke2fs)

    [ "$(id -u)" = 0 ] || { echo "only root can start another system"; return; }
    [ -w "$(cgroup_mount)" ] ||
        { echo "no writable cgroup file system of version 2 is mounted"; return; }
    for program in "${programs[@]}"; do
        command -v "$program" >/dev/null ||
            { echo "$program is missing (scripts/setup.sh prove installs it)"; return; }
    done
    if [ "${1:-}" = emulate ] && [ ! -s "$kernel" ] && [ -z "$(kernel_package)" ]; then
        echo "apt does not know $KERNEL_PACKAGE, which only Debian for x86-64 has"
    fi
}

create() {
    "$top/scripts/base-image.sh" "$image" $PACKAGES
    mkdir "$folder/root"
    tar -C "$folder/root" -xf "$image"
    echo "${1:-lab}" >"$folder/root/etc/hostname"
    printf '127.0.0.1 localhost\n127.0.1.1 %s\n' "${1:-lab}" >"$folder/root/etc/hosts"
    # The tests that need them start them.
    rm "$folder"/root/etc/systemd/system/multi-user.target.wants/postgresql.service
    rm -f "$folder"/root/etc/rc?.d/S*exim4
    tr -d - </proc/sys/kernel/random/uuid >"$folder/root/etc/machine-id"
}

# Prints the pid of the machine's systemd, as the host sees it.
init_pid() { grep -s -m 1 . "$cgroup/payload/init.scope/cgroup.procs"; }

is_populated() { grep -sq 'populated 1' "$cgroup/cgroup.events"; }

boot() {
    local end=$((SECONDS + BOOT_LIMIT_S)) container state
    mkdir "$cgroup" || die "$folder is running"

    # With the new cgroup namespace and mount, systemd-nspawn sees only version 2, also on a host
    # with both.
    # shellcheck disable=SC2016
    setsid sh -c 'echo $$ >"$0/cgroup.procs" && exec "$@"' "$cgroup" \
        unshare --net --mount --cgroup --pid --fork --mount-proc sh -ec '
            mount -t sysfs sysfs /sys
            mount -t cgroup2 cgroup2 /sys/fs/cgroup
            mount -t tmpfs tmpfs /run
            exec env -i PATH=/usr/sbin:/usr/bin SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 \
                systemd-nspawn --boot --directory "$0" --machine lab \
                --private-network --register=no --keep-unit --link-journal=no \
                --resolv-conf=off --timezone=off --console=read-only
        ' "$folder/root" </dev/null >"$folder/console" 2>&1 &
    container=$!

    until state=$(run systemctl is-system-running 2>/dev/null) || [ "$state" = degraded ]; do
        if [ $SECONDS -ge $end ] || [ ! -e "/proc/$container" ]; then
            die "no boot: $(tail -n 5 "$folder/console")"
        fi
        sleep 0.2
    done
}

run() {
    local pid
    pid=$(init_pid) || die "$folder is not running"
    env -i PATH=/usr/sbin:/usr/bin HOME=~root USER=root LANG=C.UTF-8 SYSTEMD_PAGER= \
        nsenter --target "$pid" --all --root --wd "$@"
}

# The first machine has the bridge, so nothing is left when they halt. Hardware addresses are fixed,
# because the other machines cache them.
connect() {
    local hub pid other number=0 hosts=
    hub=$(init_pid)
    run sh -ec \
        '[ -e /sys/class/net/lab ] || ip link add lab address 02:00:00:00:01:00 up type bridge'

    for other in "$folder" "$@"; do
        pid=$(cgroup=$(cgroup_of "$other") init_pid)
        hosts+="192.0.2.$((++number)) $(cat "$other/root/etc/hostname")"$'\n'
        ! cgroup=$(cgroup_of "$other") run test -e /sys/class/net/host0 || continue

        # The kernel removes the link of a halted machine only after a while.
        run ip link delete "port$number" 2>/dev/null || true
        ip link add "port$number" netns "$hub" type veth peer name host0 \
            address "02:00:00:00:00:0$number" netns "$pid"
        run ip link set "port$number" up master lab
        cgroup=$(cgroup_of "$other") \
            run sh -ec "ip address add 192.0.2.$number/24 dev host0; ip link set host0 up"
    done

    # As on Debian, the own name stays an address of loopback, which is listed first.
    for other in "$folder" "$@"; do
        grep -q ^192 "$other/root/etc/hosts" || printf %s "$hosts" >>"$other/root/etc/hosts"
    done
}

halt() {
    local end=$((SECONDS + HALT_LIMIT_S)) pid killed=
    [ -d "$cgroup" ] || return 0

    # For systemd, this signal means `poweroff`.
    if pid=$(init_pid); then kill -s RTMIN+4 "$pid"; else end=0; fi
    while is_populated; do
        [ $SECONDS -lt $end ] || { echo 1 >"$cgroup/cgroup.kill"; killed=yes; }
        sleep 0.1
    done

    find "$cgroup" -depth -type d -exec rmdir {} +
    [ -z "$killed" ] || die "$folder did not shut down, and was killed"
}

kernel_package() {
    apt-cache depends $KERNEL_PACKAGE 2>/dev/null | sed -n 's/^ *Depends: \(linux-image-.*\)/\1/p' |
        head -n 1 || true
}

emulate() {
    if [ ! -s "$kernel" ]; then
        (cd "$folder" && apt-get download -qq -o APT::Sandbox::User=root "$(kernel_package)")
        dpkg --fsys-tarfile "$folder"/linux-image-*.deb |
            tar -xO --wildcards './boot/vmlinuz-*' >"$kernel.part"
        mv "$kernel.part" "$kernel"
    fi

    # The second serial port has only the output of the command.
    printf '#!/bin/bash\nstty -F /dev/ttyS1 -opost\nHOME=~root USER=root %s >/dev/ttyS1 2>&1\n' \
        "${*@Q}" >"$folder/root/command"
    chmod +x "$folder/root/command"
    mke2fs -q -F -t ext4 -d "$folder/root" "$folder/disk" 4G >/dev/null

    timeout --foreground $EMULATE_LIMIT_S qemu-system-x86_64 -nodefaults -display none -no-reboot \
        -cpu $EMULATED_CPU -m $EMULATED_MEMORY \
        -serial "file:$folder/console" -serial stdio -kernel "$kernel" \
        -drive "file=$folder/disk,format=raw,if=none,id=disk,cache=unsafe" \
        -device nvme,drive=disk,serial=lab \
        -append "root=/dev/nvme0n1 rw console=ttyS0 quiet panic=-1 mitigations=off \
            systemd.run=/command \
            systemd.run_success_action=poweroff-immediate \
            systemd.run_failure_action=poweroff-immediate" </dev/null
}

case ${1:-} in
    missing) missing "${2:-}"; exit ;;
    create | boot | connect | exec | halt | emulate)
        [ -d "${2:-}" ] || die "expected a folder after $1" ;;
    *) die "expected missing, create, boot, connect, exec, halt or emulate" ;;
esac

folder=$(realpath "$2")
cgroup=$(cgroup_of "$folder")
if [ "$1" = exec ]; then run "${@:3}"; else "$1" "${@:3}"; fi
