#!/usr/bin/env bash
# Builds schednode, schedworker, their helpers and schedcli: `scripts/build.sh [FLAG…]`, with
# flags of `cargo build`.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

if [ "${1:-}" = --release ]; then
    kind=optimised
else
    kind=debug
fi
if [ ! -e .tools/librocksdb/$kind/librocksdb.a ]; then
    echo "build: the first build compiles about 400 crates, which takes several minutes" >&2
fi

# With jemalloc and huge pages, clang 14 takes a fifth less time for the same output. rustc has
# jemalloc built in, and gains less.
export MALLOC_CONF=${MALLOC_CONF-thp:always,metadata_thp:always}
jemalloc=$(compgen -G "/usr/lib/$(uname -m)-linux-gnu/libjemalloc.so.2" || true)

# Cargo would start RocksDB late, and the largest crates would wait for it. A process group of its
# own lets the trap stop its compilers.
set -m
LD_PRELOAD=${LD_PRELOAD:-$jemalloc} scripts/rocksdb.sh $kind </dev/null &
set +m
trap 'kill -- -$! 2>/dev/null || true' EXIT

programs=(-p schednode -p sched-worker -p sched-supervisor -p schedcli)
if [ $kind = optimised ]; then
    cargo build --locked "$@" "${programs[@]}"
    scripts/build-stand-in.sh
else
    cargo build --locked "$@" "${programs[@]}" -p sched-cron
fi
wait $!
trap - EXIT
