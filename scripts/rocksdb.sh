#!/usr/bin/env bash
# Puts RocksDB into .tools/librocksdb/KIND. storage/build.rs calls it with the kind `debug` or
# `optimised`. The kind `debug` is downloaded if that is possible (download-rocksdb.sh). Otherwise
# the library is compiled.
#
# The RocksDB crate compiles more than 300 files separately and parses most headers each time. This
# script uses a unity build, which RocksDB supports: a few files include all others. It produces the
# same library from the crate's sources, definitions and flags, in a sixth of the processor time.
#
# Continues after an interruption. Compiles again when the crate's version, the compiler or this
# script changes.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# clang++ is a fifth faster than g++ at the same optimisation level.
CXX=${CXX:-$(command -v clang++ || echo g++)}

die() {
    printf 'rocksdb: %s\n' "$*" >&2
    exit 1
}

# Enough parts to keep two processors busy, but no more, because each one parses the headers.
PARTS=2

# Sources that are never optimised: features that a node does not use, and code that runs once for
# each start or snapshot.
COLD='^rocksdb/(utilities|tools|test_util|trace_replay|options|table/(plain|cuckoo)|'
COLD+='db/(blob|wide))/'
COLD+='|clock_cache|secondary|follower|readonly|experimental|encryption|mock_env|tracer|ingestion'
COLD+='|import_column|compaction_service|repair|dumper'

case ${1:-} in
    debug)
        LEVEL=0
        COLD='^$'
        ;;
    optimised) LEVEL=s ;;
    *) die "expected debug or optimised" ;;
esac

FOLDER=$PWD/.tools/librocksdb/$1
mkdir -p "$FOLDER"
exec {lock}>"$FOLDER.lock"
flock $lock

# Prints everything that decides what the library contains.
describe_inputs() {
    "$CXX" --version
    grep -A 1 -E '^name = "(librocksdb|lz4)-sys"' Cargo.lock
    cat scripts/*rocksdb.sh
}

key=$(describe_inputs | sha256sum | cut -c1-16)
if [ "$(cat "$FOLDER/key" 2>/dev/null)" = "$key" ] && [ -e "$FOLDER/librocksdb.a" ]; then
    exit 0
fi

if [ "$1" = debug ] && [ "$(cat "$FOLDER/key" 2>/dev/null)" != "$key" ]; then
    rm -rf "$FOLDER"
    mkdir -p "$FOLDER"
    if scripts/download-rocksdb.sh "$FOLDER"; then
        echo "$key" >"$FOLDER/key"
        exit 0
    fi
    echo "rocksdb: the download has failed, so it is compiled, which takes a minute longer" >&2
fi

# Prints the folder of a dependency's sources.
sources_of() {
    grep -oE "\"manifest_path\":\"[^\"]*/$1-[0-9][^\"/]*/Cargo.toml\"" <<<"$metadata" |
        head -n 1 |
        cut -d'"' -f4 |
        xargs -r dirname
}

metadata=$(cargo metadata --quiet --locked --format-version 1 \
    --filter-platform "$(rustc -vV | sed -n 's/^host: //p')")
# The check below reports a missing crate.
crate=$(sources_of librocksdb-sys) || true
lz4=$(sources_of lz4-sys) || true
if [ -z "$crate" ] || [ -z "$lz4" ]; then
    die "cargo metadata has no librocksdb-sys or lz4-sys"
fi

flags=(
    -fPIC -ffunction-sections -fdata-sections -std=c++20
    -include cstdint -include no_static_destructors.h -w
    -I"$crate/rocksdb/include" -I"$crate/rocksdb" -I"$crate" -I"$lz4/liblz4/lib"
    -DNDEBUG -DLZ4 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION
    -DOS_LINUX -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX
    -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT
    -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT
)
# Hardware checksums, as in .cargo/config.toml.
if [ "$(uname -m)" = x86_64 ]; then
    flags+=(-march=x86-64-v2)
fi

# Prints the library's source files, relative to the crate.
list_sources() {
    grep -v '^util/build_version.cc$' "$crate/rocksdb_lib_sources.txt" | sed 's|^|rocksdb/|'
    echo build_version.cc
}

if [ "$(cat "$FOLDER/key" 2>/dev/null)" != "$key" ]; then
    rm -rf "$FOLDER"
    mkdir -p "$FOLDER/parts"

    # A node may exit while its threads use the static objects of RocksDB 11.8.1, so they must never
    # be destroyed. Each part registers their destructors with a local function that ignores them.
    # g++ 12 has no flag for this, and -fno-c++-static-destructors of clang 14 leaks thread-local
    # objects too.
    cat >"$FOLDER/parts/no_static_destructors.h" <<'END'
[[gnu::used]] static int ignore_destructor(void (*)(void *), void *, void *) asm("__cxa_atexit");
static int ignore_destructor(void (*)(void *), void *, void *) { return 0; }
END

    # Split the source list into parts of similar size. Keep its order, as RocksDB's own unity build
    # does.
    list_sources |
        (cd "$crate" && xargs stat -c '%s %n') |
        awk -v parts=$PARTS -v cold="$COLD" -v folder="$FOLDER/parts" '
            $2 ~ cold { printf "#include \"%s\"\n", $2 > (folder "/cold.cc"); next }
            { size[++count] = $1; name[count] = $2; total += $1 }
            END {
                for (n = 1; n <= count; n++) {
                    part = sprintf("%s/%02d.cc", folder, int(done * parts / total))
                    printf "#include \"%s\"\n", name[n] > part
                    done += size[n]
                }
            }'

    echo "$key" >"$FOLDER/key"
fi

# Compiles one part: `compile FILE FLAG…`. The object gets its name only when it is complete.
compile() {
    [ "$1" != cold.cc ] || LEVEL=0
    "$CXX" "-O$LEVEL" "${@:2}" -c "$1" -o "$1.part" && mv "$1.part" "${1%.cc}.o"
}

list_uncompiled_parts() {
    local part
    for part in *.cc; do
        [ -e "${part%.cc}.o" ] || echo "$part"
    done
}

cd "$FOLDER/parts"
export CXX LEVEL
export -f compile
list_uncompiled_parts | xargs -r -P "$(nproc)" -I{} bash -c 'compile "$@"' _ {} "${flags[@]}"

rm -f ../librocksdb.part
objects=(./*.o)
# A linker keeps the first copy of an inline function that it meets. One object with the cold part
# last makes that an optimised copy.
if [ -e cold.o ]; then
    ld -r -o ../all.o "${objects[@]}"
    objects=(../all.o)
fi
ar crs ../librocksdb.part "${objects[@]}"

if nm --undefined-only ../librocksdb.part | grep -w __cxa_atexit; then
    die "$CXX kept the static destructors; set CXX to another compiler"
fi
mv ../librocksdb.part ../librocksdb.a
