#!/usr/bin/env bash
# Tests a rolling upgrade: builds the last release in tests/RELEASES, and runs its programs and
# those of this checkout in one cluster.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

read -r version commit < <(tail -n 1 tests/RELEASES)
if ! git cat-file -e "$commit^{commit}"; then
    echo "mixed: this clone lacks the commit of $version; run 'git fetch --unshallow'" >&2
    exit 1
fi

old=$PWD/.tools/releases/$commit
if [ ! -d "$old" ]; then
    echo "mixed: building $version" >&2
    rm -rf "$old.build"
    mkdir -p "$old.build"/{.tools,programs}
    git archive "$commit" | tar -xC "$old.build"

    # The release compiles RocksDB again only if it has another version or another
    # scripts/rocksdb.sh.
    cp -a .tools/librocksdb "$old.build/.tools/"
    make -C "$old.build" --silent build

    cp "$old.build"/target/debug/{schednode,schedworker,schedcli,sched-supervise-?} \
        "$old.build/examples/tasks.yaml" "$old.build/programs"
    mv "$old.build/programs" "$old"
    rm -rf "$old.build"
fi

OLD_RELEASE=$old cargo test --quiet --locked --profile "${PROFILE:-dev}" --workspace \
    --test mixed -- --nocapture
