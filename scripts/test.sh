#!/usr/bin/env bash
# Runs the tests that take minutes. scripts/prove.sh runs the long ones.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# Most tests wait for elections, leases or due times, so two share a core. More would not be faster: three nodes without work take a third of
# a core, and a leader that gets no processor in time loses its office.
export NEXTEST_TEST_THREADS=$((2 * $(nproc)))
logs=$(mktemp -d "${TMPDIR:-/tmp}/sched-test.XXXXXX")
trap 'rm -rf "$logs"' EXIT

# Runs pytest against the new programs, if its virtual environment exists.
python_tests() {
    if [ -x .tools/python/bin/python ]; then
        .tools/python/bin/python -m pytest -q "$@"
    elif [ "${CI:-}" = true ]; then
        echo "test: .tools/python is missing; create it with scripts/setup.sh test" >&2
        return 1
    else
        echo "test: $1 not tested: .tools/python is missing; create it with scripts/setup.sh test" >&2
    fi
}

echo "test: compiling" >&2
.tools/bin/cargo-nextest nextest run --locked --workspace --cargo-quiet --no-run
echo "test: running, after $SECONDS s" >&2
status=0
python_tests clients/python >"$logs/python" 2>&1 &
python=$!
.tools/bin/cargo-nextest nextest run --locked --workspace --cargo-quiet || status=1
cargo test --quiet --locked --workspace --doc >"$logs/doc" 2>&1 || { cat "$logs/doc"; status=1; }
wait "$python" || status=1
cat "$logs/python"
# After the others, because these tests mostly wait for leases, and so run many at once.
{ npm test --silent --prefix clients/typescript && npm test --silent --prefix examples/node; } >"$logs/typescript" 2>&1 &
typescript=$!
python_tests clients/conformance --numprocesses 6 --dist worksteal || status=1
wait "$typescript" || status=1
cat "$logs/typescript"
printf 'test: %s, %d s\n' "$([ $status = 0 ] && echo ok || echo FAILED)" "$SECONDS"
exit $status
