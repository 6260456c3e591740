#!/usr/bin/env bash
# Builds the programs that users run, in target/release. With PGO=1, as in the release workflow, `schednode` gets
# profile-guided optimisation, which takes about three times as long:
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
# Code that no part runs is optimised for size, so the parts cover every kind of work, not only the fastest.
PARTS=enqueue,cycle,lateness,recurring,rolling,idle,queue,lists,pages

die() { printf 'release: %s\n' "$*" >&2; exit 1; }

# Compiles schednode with more flags. With --target, build scripts and macros do not get them, and both builds share those.
#
# Value profiles are off: a process that is killed does not write them, and llvm-profdata 22 then refuses its whole file as truncated.
compile() {
    local flags; flags=$(printf '"%s",' "$@" -Cllvm-args=-disable-vp)
    cargo build --locked --release -p schednode --bin schednode --target "$HOST" --target-dir "$WORK" \
        --config "target.$HOST.rustflags=[$flags]"
}

# The benchmarks kill their nodes, so the counters must be in a mapped file from the start. On Linux, that needs their relocation.
instrument() { compile "-Cprofile-generate=$WORK/counters" -Cllvm-args=-runtime-counter-relocation; }

train() {
    rm -rf "$WORK/counters" "$WORK/programs" "$WORK"/*.profdata
    mkdir -p "$WORK/programs"
    cp "$BUILT" target/release/{schedworker,schedcli,sched-supervise-?} "$WORK/programs"
    LLVM_PROFILE_FILE=$WORK/counters/%c%p.profraw SCHED_TEST_BINARIES=$WORK/programs \
        target/release/bench --parts $PARTS --seconds 2 --rounds 1 --tasks 20000 >/dev/null
    "$PROFDATA" merge --output "$WORK/merged" "$WORK/counters"
    # Cargo compiles again when the flags change, and so the name must change with the contents.
    mv "$WORK/merged" "$WORK/$(sha256sum <"$WORK/merged" | cut -c1-16).profdata"
    rm -rf "$WORK/counters" "$WORK/programs"
}

optimise() {
    compile "-Cprofile-use=$(compgen -G "$WORK/*.profdata")"
    # A new file, because cargo's own is a hard link into its cache.
    cp --remove-destination "$BUILT" target/release/schednode
}

[ "${PGO:-0}" != 0 ] || exec scripts/build.sh --release
[ -x "$PROFDATA" ] || { [ -z "${LLVM_PROFDATA:-}" ] && rustup component add llvm-tools; } ||
    die "$PROFDATA is missing; set LLVM_PROFDATA to llvm-profdata of $(rustc -vV | sed -n 's/^LLVM version:/LLVM/p'), or build without PGO=1"
scripts/rocksdb.sh optimised
cargo build --locked --release --workspace --bin schedworker --bin sched-supervise-7 --bin schedcli --bin bench
instrument
train
optimise
