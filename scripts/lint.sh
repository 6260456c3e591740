#!/usr/bin/env bash
# Runs all static checks. Changes nothing, and continues after a failure, so that one run shows all problems.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit

# RustSec's advisories from a fixed archive, so that the result does not depend on the machine or the day.
ADVISORIES=${ADVISORIES:-../shared/advisory-db.tar.gz}
ADVISORIES_GIT=${ADVISORIES_GIT:-https://github.com/RustSec/advisory-db.git}
failed=()

stage() {
    local name=$1 start=$SECONDS; shift
    if "$@"; then printf 'lint: %-8s ok, %d s\n' "$name" $((SECONDS - start))
    else printf 'lint: %-8s FAILED, %d s\n' "$name" $((SECONDS - start)); failed+=("$name"); fi
}

advisories() {
    if [ ! -f "$ADVISORIES" ]; then
        fetched_advisories
        return
    fi
    local db
    db=$(mktemp -d)
    tar -xzf "$ADVISORIES" -C "$db" && .tools/bin/cargo-audit audit --no-fetch --stale --deny warnings --db "$db"
    local status=$?
    rm -rf "$db"
    return $status
}

# Without the archive, fetches today's advisories. Only a machine that is not CI may do without them.
fetched_advisories() {
    local db=.tools/advisory-db
    rm -rf $db
    if timeout 120 git clone --quiet --depth 1 "$ADVISORIES_GIT" $db; then
        .tools/bin/cargo-audit audit --no-fetch --stale --deny warnings --db $db
    else
        echo "lint: advisories not checked: $ADVISORIES is missing, and $ADVISORIES_GIT cannot be fetched" >&2
        [ -z "${CI:-}" ]
    fi
}

scripts_parse() {
    local file
    for file in scripts/*.sh deploy/*.sh tests/*.sh tests/*/*.sh deploy/*/*.sh findings/*.sh .ci/run; do bash -n "$file" || return 1; done
}

python_style() {
    local flags=(--quiet --no-cache --config clients/ruff.toml clients/python clients/conformance examples/django examples/fastapi)
    .tools/python/bin/python -m ruff check "${flags[@]}" && .tools/python/bin/python -m ruff format --check "${flags[@]}"
}

documentation() { RUSTDOCFLAGS='-D warnings' cargo doc --quiet --locked --workspace --no-deps; }

stage scripts scripts_parse
stage python python_style
stage prettier npm run --silent --prefix clients/typescript lint -- --log-level warn
stage fmt cargo fmt --all --check
stage clippy cargo clippy --quiet --locked --workspace --all-targets -- -D warnings
# `--all-targets` leaves out tests that `cargo test` does not run by default.
stage proofs cargo clippy --quiet --locked --workspace --test '*' -- -D warnings
stage doc documentation
stage deny .tools/bin/cargo-deny --log-level warn check bans licenses sources
stage audit advisories

if [ ${#failed[@]} -gt 0 ]; then
    echo "lint: ${failed[*]} failed; 'make fix' corrects formatting and applies clippy's suggestions" >&2
    exit 1
fi
