#!/usr/bin/env bash
# Creates a minimal Debian or Ubuntu root file system as a tar archive, for use as a base image
# without access to a registry.
#
#   scripts/base-image.sh FILE.tar && docker import FILE.tar NAME:TAG
#   scripts/base-image.sh FILE.tar PACKAGE,PACKAGE      with more packages
#
# Uses this machine's release and package mirror, so that binaries built here find their libraries
# in the image. Needs root and debootstrap. Keeps an existing archive.
set -euo pipefail

file=${1:?usage: base-image.sh FILE.tar [PACKAGE,PACKAGE]}
[ -s "$file" ] && exit 0
if [ "$(id -u)" != 0 ]; then
    echo "base-image: debootstrap needs root" >&2
    exit 1
fi
if ! command -v debootstrap >/dev/null; then
    echo "base-image: debootstrap is missing (scripts/setup.sh prove installs it)" >&2
    exit 1
fi

. /etc/os-release

# Prints the mirrors in apt's configuration, which has either of two formats.
list_mirrors() {
    sed -nE \
        -e 's/^URIs:[[:space:]]*([^[:space:]]+).*/\1/p' \
        -e 's/^deb[[:space:]]+(\[[^]]*\][[:space:]]+)?([^[:space:]]+).*/\2/p' \
        /etc/apt/sources.list.d/"$ID".sources /etc/apt/sources.list 2>/dev/null || true
}

# If there is none, debootstrap uses its default.
mirror=$(list_mirrors | head -n 1)

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

echo "base-image: running debootstrap $VERSION_CODENAME into $file (takes a minute, only once)" >&2
if ! debootstrap --variant=minbase ${2:+"--include=$2"} "$VERSION_CODENAME" "$work/root" \
    ${mirror:+"$mirror"} >"$work/log" 2>&1; then
    tail -n 20 "$work/log" >&2
    echo "base-image: debootstrap failed" >&2
    exit 1
fi
rm -rf "$work"/root/var/cache/apt/* "$work"/root/var/lib/apt/lists/* \
    "$work"/root/usr/share/{doc,man,locale}

# Rename at the end, so that an interrupted run leaves no incomplete archive.
mkdir -p "$(dirname "$file")"
tar -C "$work/root" -cf "$file.part" .
mv "$file.part" "$file"
