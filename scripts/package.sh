#!/usr/bin/env bash
# Builds what users install, for this machine's architecture.
#
#   FORMS="deb tar"             Debian package and its symbols, archive for other distributions. By
#                               default also `wheel` (the programs, for pip), `python` and `npm`
#                               (the libraries), and `image` if docker runs.
#                               `sbom` lists the crates in each program, in CycloneDX format
#   TARGET_DIR=target/release   folder of the programs (`make package` builds them)
#   OUT=target/packages         folder for the results
#   VERSION=0.2.0-1             version of the Debian package, by default that of the workspace
#   FAST=1                      does not compress, for tests
set -euo pipefail
umask 022
cd "$(dirname "${BASH_SOURCE[0]}")/.."

PROGRAMS=(schednode schedworker sched-supervise-8 schedcli)
TARGET_DIR=$(realpath "${TARGET_DIR:-target/release}")
mkdir -p "${OUT:-target/packages}"
OUT=$(realpath "${OUT:-target/packages}")
RELEASE=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' Cargo.toml)
PYTHON=.tools/python/bin/python
IMAGE=${IMAGE:-sched:$RELEASE}

die() {
    echo "package: $*" >&2
    exit 1
}

work=$(mktemp -d "$OUT/.work.XXXXXX")
trap 'rm -rf "$work"' EXIT

# Puts the files of the package into a folder.
install_files() {
    local root=$1 program
    for program in "${PROGRAMS[@]}"; do
        [ -x "$TARGET_DIR/$program" ] || die "$TARGET_DIR/$program is missing: run 'make package'"
        install -Dt "$root/usr/bin" "$TARGET_DIR/$program"
    done

    install -Dt "$root/usr/lib/sched" "$TARGET_DIR/sched-cron"
    install -m 644 -Dt "$root/usr/lib/sched" deploy/systemd/cron.conf

    install -Dt "$root/etc/sched" deploy/systemd/*.env
    install -D deploy/debian/schedworker.pam "$root/etc/pam.d/schedworker"
    # debhelper 13.11.4 (Debian 12) ignores units in usr/lib. They move there when it has seen them.
    install -Dt "$root/lib/systemd/system" deploy/systemd/*.service

    install -Dt "$root/usr/share/sched/observability" deploy/observability/*
    install -D LICENSE "$root/usr/share/doc/sched/copyright"
    cp --parents README.md CHANGELOG.md docs/*.md \
        docs/{tutorials,guides,reference,explanation}/*.md examples/*.* "$root/usr/share/doc/sched"
    for program in schednode schedworker schedcli; do
        "$TARGET_DIR/$program" write-manual "$root/usr/share"
    done
    "$TARGET_DIR/schedcli" export --schema >"$root/usr/share/sched/tasks.schema.json"

    find "$root/usr/share/man" -type f -exec gzip -9n {} +
    find "$root"/{etc,lib,usr/share} -type f -exec chmod 644 {} +
    chmod 640 "$root"/etc/sched/*
}

# Builds `sched` with stripped programs, and `sched-dbgsym` with their symbols.
deb() {
    local version=${VERSION:-$RELEASE-1}
    command -v dh_builddeb >/dev/null || die "debhelper is missing: run 'scripts/setup.sh package'"

    package=$OUT/sched_${version}_$(dpkg --print-architecture).deb
    install_files "$work/debian/sched"
    cp deploy/debian/{control,postinst,prerm,postrm} "$work/debian"

    (
        cd "$work"
        printf 'sched (%s) stable; urgency=medium\n\n  * See CHANGELOG.md.\n\n -- %s  %s\n' \
            "$version" "$(sed -n 's/^Maintainer: //p' debian/control)" "$(date -R)" \
            >debian/changelog
        export DEB_RULES_REQUIRES_ROOT=no

        # An upgrade restarts the services that run. Nothing is started or enabled by itself.
        dh_installsystemd --no-enable --no-start --restart-after-upgrade
        mv debian/sched/{,usr/}lib/systemd
        rmdir debian/sched/lib

        dh_strip
        dh_shlibdeps
        dh_installdeb
        dh_gencontrol
        dh_md5sums

        # With xz, the package is a tenth smaller, and this script takes four times as long.
        dh_builddeb --destdir "$OUT" -- -Zzstd -z9 ${FAST:+-Znone} >/dev/null
    )
}

# The archive has the same files as the package.
archive() {
    local name
    name=sched-$RELEASE-$(dpkg --print-architecture)
    if [ -z "${package:-}" ]; then
        die "the archive is made from the Debian package: put deb before tar in FORMS"
    fi

    dpkg-deb --extract "$package" "$work/root"
    mv "$work/root/usr" "$work/$name"
    mv "$work/root/etc" "$work/$name/"
    tar -C "$work" --sort=name --owner=0 --group=0 --numeric-owner -czf "$OUT/$name.tar.gz" "$name"
}

# The tag keeps pip from installing the programs on a system whose C library is older than this
# machine's.
wheel() {
    local name=$work/wheel/sched_programs-$RELEASE glibc
    glibc=$(getconf GNU_LIBC_VERSION | cut -d' ' -f2)

    install -sDt "$name.data/scripts" "${PROGRAMS[@]/#/$TARGET_DIR/}"
    install -m 644 -Dt "$name.dist-info/licenses" LICENSE

    cat >"$name.dist-info/METADATA" <<END
Metadata-Version: 2.4
Name: sched-programs
Version: $RELEASE
Summary: The programs of the sched replicated task scheduler
License-Expression: Apache-2.0
License-File: LICENSE
END
    cat >"$name.dist-info/WHEEL" <<END
Wheel-Version: 1.0
Root-Is-Purelib: false
Tag: py3-none-manylinux_${glibc/./_}_$(uname -m)
END

    $PYTHON -m wheel pack --dest-dir "$OUT" "$work/wheel" >/dev/null
}

# cargo-cyclonedx writes a file for each program of the workspace, beside its manifest.
sbom() {
    local program find_lists
    if [ ! -x .tools/bin/cargo-cyclonedx ]; then
        die "cargo-cyclonedx is missing: run 'scripts/setup.sh sbom'"
    fi

    .tools/bin/cargo-cyclonedx cyclonedx --quiet --format json --describe binaries

    # Move all files out of the source tree, and keep those of the programs that are shipped.
    mkdir "$work/sbom"
    find_lists=(find . \( -path ./target -o -path ./.tools \) -prune -o -type f -name '*.cdx.json')
    "${find_lists[@]}" -exec mv -t "$work/sbom" {} +
    for program in "${PROGRAMS[@]}"; do
        mv "$work/sbom/$program.cdx.json" "$OUT/"
    done
}

if [ -z "${FORMS:-}" ]; then
    FORMS='deb tar wheel python npm'
    if docker version >/dev/null 2>&1; then
        FORMS+=' image'
    else
        echo "package: docker is not running, so there is no container image" >&2
    fi
fi

for form in $FORMS; do
    case $form in
        deb) deb ;;
        tar) archive ;;
        wheel) wheel ;;
        python) $PYTHON -m build --quiet --no-isolation --outdir "$OUT" clients/python ;;
        npm) (cd clients/typescript && npm pack --silent --pack-destination "$OUT" >/dev/null) ;;
        image) IMAGE=$IMAGE TARGET_DIR=$TARGET_DIR deploy/image.sh ;;
        sbom) sbom ;;
        *) die "unknown form '$form': expected deb, tar, wheel, python, npm, image or sbom" ;;
    esac
done

find "$OUT" -maxdepth 1 -type f -printf 'package: %p, %s bytes\n' >&2
