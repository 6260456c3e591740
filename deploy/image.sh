#!/usr/bin/env bash
# Builds the container image with a docker client that has BuildKit.
#
#   IMAGE=sched:latest           name of the image
#   BINARIES=prebuilt|build      copy the binaries from TARGET_DIR, or compile inside the image
#   BASE=debian:bookworm-slim    base image; its C library must not be older than the one the
#                                binaries were built with
#   CERTIFICATES=FILE            certificate authorities that tasks trust, by default those of this
#                                machine
#   TARGET_DIR=target/release    folder of schednode, schedworker, sched-supervise-8 and schedcli
#                                (`make image` builds them)
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

IMAGE=${IMAGE:-sched:latest}
BINARIES=${BINARIES:-prebuilt}
BASE=${BASE:-debian:bookworm-slim}
CERTIFICATES=${CERTIFICATES:-/etc/ssl/certs/ca-certificates.crt}
TARGET_DIR=${TARGET_DIR:-target/release}

# Since version 23, the client needs the buildx plugin. Older versions include BuildKit, enabled by
# a variable.
docker_with_buildkit() {
    local client major
    for client in docker /usr/bin/docker; do
        command -v "$client" >/dev/null || continue
        major=$("$client" --version | sed -nE 's/.*version ([0-9]+).*/\1/p')
        if "$client" buildx version >/dev/null 2>&1 || [ "${major:-99}" -lt 23 ]; then
            echo "$client"
            return
        fi
    done

    echo "image: no docker client with BuildKit; install docker.io or the buildx plugin" >&2
    return 1
}

docker=$(docker_with_buildkit)

case $BINARIES in
    build) context=. ;;
    prebuilt)
        if [ ! -f "$CERTIFICATES" ]; then
            echo "image: $CERTIFICATES is missing: install ca-certificates, or set CERTIFICATES" >&2
            exit 1
        fi

        context=$(mktemp -d)
        trap 'rm -rf "$context"' EXIT

        for binary in schednode schedworker sched-supervise-8 schedcli; do
            if [ ! -x "$TARGET_DIR/$binary" ]; then
                echo "image: $TARGET_DIR/$binary is missing: run 'make image'" >&2
                exit 1
            fi
            strip -o "$context/$binary" "$TARGET_DIR/$binary"
        done
        cp --dereference "$CERTIFICATES" "$context/ca-certificates.crt"
        ;;
    *)
        echo "image: BINARIES is '$BINARIES': expected prebuilt or build" >&2
        exit 2
        ;;
esac

DOCKER_BUILDKIT=1 "$docker" build --quiet --file deploy/Dockerfile \
    --build-arg "BINARIES=$BINARIES" --build-arg "BASE=$BASE" --tag "$IMAGE" "$context"

# Prints the size of the image, such as "120 MB".
image_size() {
    "$docker" image inspect --format '{{.Size}}' "$IMAGE" | awk '{printf "%.0f MB", $1 / 1e6}'
}

echo "image: $IMAGE, $(image_size)" >&2
