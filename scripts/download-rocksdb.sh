#!/usr/bin/env bash
# Fills FOLDER with conda-forge's static RocksDB, in the version of Cargo.lock:
# `scripts/download-rocksdb.sh FOLDER`. scripts/rocksdb.sh calls it for the profile `dev`, and
# compiles the library if this fails. Programs that are shipped or measured never contain it.
#
# The library is static, so the programs run in any folder, container and environment.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

folder=$1
prefix=$folder/conda
trap 'rm -rf "$prefix"' EXIT

# The version of the crate ends with that of RocksDB, as in 0.19.0+11.8.1.
version=$(grep -A 1 '^name = "librocksdb-sys"' Cargo.lock | sed -n 's/^version = ".*+\(.*\)"/\1/p')
case $(uname -m) in
    x86_64) platform=linux-64 ;;
    *) platform=linux-$(uname -m) ;;
esac

# The library needs a newer C++ library than Debian 12 has. Linkers look in this folder first.
scripts/setup.sh conda "$prefix" "rocksdb ==$version *_default" "libstdcxx-devel_$platform"
objcopy --strip-debug "$prefix"/lib/gcc/*/*/libstdc++.a "$folder/libstdc++.a"

# A node may exit while its threads use RocksDB's static objects, so these must never be destroyed.
library=$prefix/librocksdb.a
objcopy --redefine-sym __cxa_atexit=rocksdb_ignore_destructor "$prefix/lib/librocksdb.a" "$library"

# Prints C code that defines the library's missing symbols with these prefixes. Each aborts.
define_as_abort() {
    echo '#include <stdlib.h>'
    nm --undefined-only --format=just-symbols "$library" 2>/dev/null | grep -E "^($1)" | sort -u |
        sed 's/.*/void &(void) { abort(); }/'
}

# A node compresses only with LZ4, which the crate lz4-sys provides. Our own build has no other
# compressor either.
{
    define_as_abort 'ZSTD_|ZDICT_|deflate|inflate|_Z[A-Z]+6snappy'
    echo 'int rocksdb_ignore_destructor(void) { return 0; }'
} | cc -fPIC -x c -c -o "$prefix/stand_ins.o" -
ar rs "$library" "$prefix/stand_ins.o"

# A failure here is better than one at the end of the build.
{
    define_as_abort LZ4_
    echo 'void *rocksdb_options_create(void); int main(void) { return !rocksdb_options_create(); }'
} | cc -o "$prefix/probe" -x c - -x none "$library" "$folder/libstdc++.a" -lm
"$prefix/probe"

mv "$library" "$folder/librocksdb.a"
