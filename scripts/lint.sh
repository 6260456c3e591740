#!/usr/bin/env bash
# Runs static checks. Changes nothing, and continues after a failure, so that one run shows all
# problems.
#
#   scripts/lint.sh [STAGE…]   style, clippy, rustdoc or dependencies; the default is all of them
#   ADVISORIES=FILE            an archive of RustSec's advisories, in place of today's from its
#                              repository
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit

ADVISORIES_GIT=${ADVISORIES_GIT:-https://github.com/RustSec/advisory-db.git}
failed=()

# Runs a command, and prints its verdict and duration: `check NAME COMMAND…`.
check() {
    local name=$1 start=$SECONDS verdict=ok
    shift

    if ! "$@"; then
        verdict=FAILED
        failed+=("$name")
    fi
    printf 'lint: %-10s %s, %d s\n' "$name" $verdict $((SECONDS - start))
}

scripts_parse() {
    local file
    for file in scripts/*.sh deploy/*.sh tests/*.sh tests/*/*.sh deploy/*/*.sh findings/*.sh \
        .ci/run; do
        bash -n "$file" || return 1
    done
}

python_style() {
    .tools/python/bin/python -m ruff check --quiet --no-cache &&
        .tools/python/bin/python -m ruff format --check --quiet --no-cache
}

# Compiles every program and test with clippy in place of rustc. `cargo clippy` would check all
# dependencies once more, and leave nothing that the tests can run.
compile_with_clippy() {
    local flags=(--quiet --locked --workspace)
    local -x RUSTC_WORKSPACE_WRAPPER=$PWD/scripts/clippy-rustc.sh
    cargo test "${flags[@]}" --no-run --lib --bin schedcli --test '*' --bench '*' &&
        cargo build "${flags[@]}" --bins --examples
}

# A flag that denies warnings would compile everything again. But cargo repeats the warnings of a
# crate that is up to date, so the second call prints nothing only if there are none.
clippy() {
    compile_with_clippy && [ -z "$(compile_with_clippy 2>&1)" ]
}

rustdoc() {
    RUSTDOCFLAGS='-D warnings' cargo doc --quiet --locked --workspace --no-deps
}

# Returns 0 if the audit passes, 1 if it fails, and 2 if the advisories cannot be fetched.
advisories() {
    local db status=0
    db=$(mktemp -d)

    if [ -n "${ADVISORIES:-}" ]; then
        if ! tar -xzf "$ADVISORIES" -C "$db" || ! audit "$db"; then
            status=1
        fi
    elif timeout 120 git clone --quiet --depth 1 "$ADVISORIES_GIT" "$db" 2>/dev/null; then
        audit "$db" || status=1
    else
        status=2
    fi

    rm -rf "$db"
    return $status
}

audit() { .tools/bin/cargo-audit audit --quiet --no-fetch --stale --deny warnings --db "$1"; }

# Unchecked advisories fail only a proof.
check_advisories() {
    advisories
    case $? in
        0) echo "lint: advisories ok" ;;
        1)
            echo "lint: advisories FAILED"
            failed+=(advisories)
            ;;
        *)
            echo "lint: advisories UNCHECKED: $ADVISORIES_GIT cannot be fetched;" \
                "ADVISORIES=FILE names an archive"
            [ -z "${PROVE:-}" ] || failed+=(advisories)
            ;;
    esac
}

[ $# -gt 0 ] || set -- style clippy rustdoc dependencies
for stage in "$@"; do
    case $stage in
        style)
            check scripts scripts_parse
            check python python_style
            check routes .tools/python/bin/python tests/neighbours/calls.py routes
            check prettier npm run --silent --prefix clients/typescript lint
            check rustfmt cargo fmt --all --check
            ;;
        clippy) check clippy clippy ;;
        rustdoc) check rustdoc rustdoc ;;
        dependencies)
            check licenses .tools/bin/cargo-deny --log-level warn check bans licenses sources
            check_advisories
            ;;
        *)
            echo "lint: unknown stage '$stage': expected style, clippy, rustdoc or dependencies" >&2
            exit 2
            ;;
    esac
done

if [ ${#failed[@]} -gt 0 ]; then
    echo "lint: ${failed[*]} failed;" \
        "'make fix' corrects formatting and applies clippy's suggestions" >&2
    exit 1
fi
