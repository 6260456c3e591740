#!/usr/bin/env bash
# Builds schednode, schedworker, sched-supervise-7 and schedcli. The first build shows its progress and the remaining time.
#
# RocksDB is compiled in parallel with the crates, at low priority: it depends on nothing, while crates wait for each other.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

PROGRAMS=(-p schednode -p sched-worker -p sched-supervisor -p schedcli)
LOG=.tools/build.log
# Processor time of a first build on a fast machine, in seconds: for one part of RocksDB, and for ten crates.
PART_S=55
TEN_CRATES_S=9

# Stops the background jobs and their compilers.
stop() {
    local group
    for group in ${groups[@]+"${groups[@]}"}; do kill -- "-$group" 2>/dev/null || true; done
}
groups=()
trap stop EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

count() { compgen -G "$1" | wc -l; }

# Prints the percentage of processor time already spent. For unfinished parts, it uses the processor time of their compilers.
percent() {
    local parts finished begun under_way
    parts=$(count '.tools/rocksdb/parts/*.cc')
    finished=$(count '.tools/rocksdb/parts/*.o')
    begun=$(grep -c ' Compiling ' $LOG || true)
    under_way=$({ ps -eo pgid=,cputimes= 2>/dev/null || true; } | awk -v group="$1" -v most=$PART_S '$1 == group { sum += $2 < most ? $2 : most } END { print sum + 0 }')
    echo $((100 * (finished * PART_S + under_way + begun * TEN_CRATES_S / 10) / (parts * PART_S + crates * TEN_CRATES_S / 10 + 1)))
}

# Prints the progress repeatedly, on a single line if this is a terminal.
progress() {
    local done every=20 end='\n'
    [ ! -t 2 ] || every=2 end='\r'
    while sleep $every; do
        done=$(percent "$1")
        [ "$done" -lt 5 ] || [ "$done" -gt 99 ] ||
            printf "build: %2d %% done, about %d min left   $end" "$done" $(((SECONDS * (100 - done) / done + 59) / 60)) >&2
    done
}

# Output for cargo's messages. A first build has hundreds, which are logged and counted instead of shown.
exec 3>&2
first=
if [ ! -e .tools/rocksdb/cargo.toml ]; then
    first=1
    exec 3>$LOG
    echo "build: downloading dependencies" >&2
    crates=$(cargo tree --quiet --locked "${PROGRAMS[@]}" --edges normal,build --prefix none | cut -d' ' -f1,2 | sort -u | wc -l)
    echo "build: the first build compiles RocksDB and $crates crates; later builds take seconds" >&2
fi

# Each background job is a process group of its own.
set -m
nice -n 19 scripts/rocksdb.sh </dev/null &
rocksdb=$!
groups+=("$rocksdb")
if [ -n "$first" ]; then
    progress "$rocksdb" &
    groups+=("$!")
fi
set +m

# Build the libraries first, because only programs need RocksDB. The path must be the one that cargo uses later (scripts/rocksdb.sh).
ROCKSDB_LIB_DIR=$PWD/.cargo/../.tools/rocksdb cargo build --locked "${PROGRAMS[@]}" --lib 2>&3 || { [ -z "$first" ] || cat $LOG >&2; exit 1; }
wait "$rocksdb"
if [ -n "$first" ]; then
    stop
    wait 2>/dev/null || true
    [ ! -t 2 ] || printf '\r\e[K' >&2
    echo "build: linking" >&2
fi
groups=()
cargo build --quiet --locked "${PROGRAMS[@]}" --bins
