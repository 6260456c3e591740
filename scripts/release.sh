#!/usr/bin/env bash
# Builds the programs that users run, in target/release. `schednode` gets link-time and
# profile-guided optimisation, in three steps. PGO=0 leaves them out, which saves more than half of
# the time.
#
#   1. instrument   compile it with counters
#   2. train        run the benchmarks on it, and merge the counters into a profile
#   3. optimise     compile it again with the profile
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

HOST=$(rustc -vV | sed -n 's/^host: //p')
WORK=$PWD/target/pgo
BUILT=$WORK/$HOST/release/schednode
# Its version must be that of the compiler's LLVM.
PROFDATA=${LLVM_PROFDATA:-$(rustc --print sysroot)/lib/rustlib/$HOST/bin/llvm-profdata}
# Code that no load runs is optimised for size. Lone jobs gain most, because their code then lies on
# few pages.
LOADS=(ordinary steady:300:20 burst recurring idle_workers:200)

die() {
    printf 'release: %s\n' "$*" >&2
    exit 1
}

# Compiles schednode with more flags. With --target, build scripts and macros do not get them, and
# both builds share those. Level 2 lets the compiler inline at hot calls, and it optimises the cold
# code for size anyway.
#
# Value profiles are off: a process that is killed does not write them, and llvm-profdata 22 then
# refuses its whole file as truncated.
compile() {
    local flags
    flags=$(printf '"%s",' "$@" -Cllvm-args=-disable-vp)
    cargo build --locked --release -p schednode --bin schednode \
        --target "$HOST" --target-dir "$WORK" \
        --config "target.$HOST.rustflags=[$flags]" \
        --config profile.release.opt-level=2 \
        --config 'profile.release.lto="fat"'
}

# The benchmarks kill their nodes, so the counters must be in a mapped file from the start. On
# Linux, that needs their relocation.
#
# This build needs no link-time optimisation. Flags turn it off, because a change of cargo's profile
# would rename the symbols.
instrument() {
    compile "-Cprofile-generate=$WORK/counters" -Cllvm-args=-runtime-counter-relocation \
        -Clto=off -Clinker-plugin-lto=no
}

train() {
    rm -rf "$WORK/counters" "$WORK"/*.profdata
    unset "${!SCHED_@}"

    for load in "${LOADS[@]}"; do
        echo "release: training with the load $load" >&2
        LLVM_PROFILE_FILE=$WORK/counters/%c%p.profraw BENCH_NODE=$BUILT BENCH_CHECKOUT=$PWD \
            PYTHONPATH=clients/python PATH=$PWD/.tools/node/bin:$PATH \
            .tools/python/bin/python tests/bench/jobs/loads.py sched "$load" >/dev/null
    done

    "$PROFDATA" merge --output "$WORK/merged" "$WORK/counters"
    # Cargo compiles again when the flags change, and so the name must change with the contents.
    mv "$WORK/merged" "$WORK/$(sha256sum <"$WORK/merged" | cut -c1-16).profdata"
    rm -rf "$WORK/counters"
}

optimise() {
    compile "-Cprofile-use=$(compgen -G "$WORK/*.profdata")" \
        -Clink-arg=-Wl,-z,keep-text-section-prefix
}

# Each training gives another profile, so cargo cannot tell that the node is up to date. Its list of
# the node's sources can.
checksum() {
    local sources
    read -ra sources <"$BUILT.d"
    {
        rustc -vV
        find "$BUILT" "${sources[@]:1}" Cargo.* .cargo scripts/release.sh -type f \
            -exec sha256sum {} + | sort
    } | sha256sum
}

if [ "${PGO:-1}" = 0 ]; then
    exec scripts/build.sh --release
fi

if [ ! -x "$PROFDATA" ]; then
    if [ -n "${LLVM_PROFDATA:-}" ] || ! rustup component add llvm-tools; then
        die "$PROFDATA is missing; set LLVM_PROFDATA to llvm-profdata of" \
            "$(rustc -vV | sed -n 's/^LLVM version:/LLVM/p'), or build with PGO=0"
    fi
fi

scripts/rocksdb.sh optimised
scripts/setup.sh client
cargo build --locked --release -p sched-worker -p sched-supervisor -p schedcli
scripts/build-stand-in.sh

if ! [ -f "$WORK/checksum" ] || [ "$(checksum)" != "$(<"$WORK/checksum")" ]; then
    instrument
    train
    optimise
    checksum >"$WORK/checksum"
fi

# A new file, because cargo's own is a hard link into its cache.
cp --remove-destination "$BUILT" target/release/schednode
