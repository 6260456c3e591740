#!/usr/bin/env bash
# Runs `make demo` and `make test` on the last commit, in new systems that have nothing but Rust,
# git and make, as README promises. Needs root and debootstrap. Each system compiles everything,
# which takes about 12 minutes on two cores.
#
#   tests/fresh.sh [RELEASE/USER…]    only these systems, such as `trixie/root`; a user other than
#                                     root gets sudo
#   PACKAGES=…                        folder of `make package`: only runs the set-up, installs the
#                                     Debian package, and starts a task
#   SYSTEMS=…                         folder that keeps the systems; a second run there only
#                                     compiles what has changed
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

[ $# -gt 0 ] || set -- {bookworm,trixie}/{root,ann}
CERTIFICATES=/etc/ssl/certs/ca-certificates.crt

# Runs a shell command in the current system: `inside USER COMMAND`. Its mounts and processes end
# with it. The root is pivoted, because the kernel refuses user namespaces after chroot, and the
# sandbox of Chromium needs them.
inside() {
    # shellcheck disable=SC2016
    unshare --mount --pid --fork --kill-child bash -ec '
        mount --bind "$0" "$0" && cd "$0"
        mount -t proc proc proc
        for folder in dev sys; do mount --rbind /$folder $folder; done
        mount --bind --read-only "$1" opt/rust
        pivot_root . mnt && umount --lazy /mnt
        # This shell stays the first process, and reaps orphans.
        env -i /usr/sbin/runuser --login "$2" --command "$3" || exit
    ' "$root" "$(rustc --print sysroot)" "$@" </dev/null
}

create() {
    debootstrap --variant=minbase --include=ca-certificates,git,make "$release" "$root" || return
    mkdir "$root/opt/rust"
    printf '127.0.0.1 localhost\n127.0.1.1 %s\n' "$HOSTNAME" >"$root/etc/hosts"

    # The system reaches the registries as this machine does, also through a proxy with a
    # certificate authority of its own.
    cp -r /usr/local/share/ca-certificates "$root/usr/local/share"
    # With CI=true, a test that cannot run fails.
    echo "export PATH=/opt/rust/bin:\$PATH CI=true" \
        {SSL_CERT_FILE,PIP_CERT,NODE_EXTRA_CA_CERTS}=$CERTIFICATES >"$root/etc/profile.d/lab.sh"
    inside root update-ca-certificates || return

    [ "$user" = root ] ||
        inside root "apt-get install -y sudo && useradd --create-home --shell /bin/bash $user &&
        echo '$user ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/$user" || return
    inside "$user" 'git init --quiet sched'
}

check() {
    [ -d "$root" ] || create || return
    git bundle create --quiet "$root/opt/sched.bundle" HEAD || return
    inside "$user" 'cd sched && git fetch /opt/sched.bundle && git checkout --quiet FETCH_HEAD' ||
        return

    if [ -z "${PACKAGES:-}" ]; then
        inside "$user" 'cd sched && time make demo && time make test'
    else
        inside "$user" 'cd sched && scripts/setup.sh build client commands' && check_package
    fi
}

check_package() {
    cp "$PACKAGES"/sched_*.deb "$root/opt/sched.deb" &&
        inside root 'apt-get install -y /opt/sched.deb' &&
        inside "$user" \
            'schednode dev >dev.log 2>&1 & schedcli --deadline 30s enqueue --wait -- true'
}

if [ "$(id -u)" != 0 ] || ! command -v debootstrap >/dev/null; then
    echo "NOT RUN: it needs root and debootstrap"
    [ "${CI:-}" != true ]
    exit
fi

# A proof is recorded for the files of the working tree, and the systems get the last commit.
if [ -n "${PROVE:-}" ] && [ -n "$(git status --porcelain)" ]; then
    echo "fresh: commit your changes first, because the new systems test the last commit" >&2
    exit 1
fi

# Not in /tmp, which often forbids programs and devices.
mkdir -p "${SYSTEMS:-target}"
work=$(realpath "${SYSTEMS:-$(mktemp -d target/fresh.XXXXXX)}")
[ -n "${SYSTEMS:-}" ] || trap 'rm -rf "$work"' EXIT

failed=0
for system in "$@"; do
    release=${system%/*} user=${system#*/} start=$SECONDS
    root=$work/$release-$user
    if check >"$root.log" 2>&1; then
        echo "ok      $system, $((SECONDS - start)) s"
    else
        failed=$((failed + 1))
        echo "FAILED  $system, $((SECONDS - start)) s"
        tail -n 200 "$root.log" | sed 's/^/        /'
    fi
    [ -n "${SYSTEMS:-}" ] || rm -rf "$root"
done

echo "$(($# - failed)) passed, $failed failed"
[ $failed = 0 ]
