#!/usr/bin/env bash
# Runs the tests of all crates and libraries, the book and the examples. ALL=1, as in CI, adds the thorough tests of real clusters and with
# random input. scripts/prove.sh runs the long proofs.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

logs=$(mktemp -d "${TMPDIR:-/tmp}/sched-test.XXXXXX")
trap 'rm -rf "$logs"' EXIT
PYTHON=.tools/python/bin/python
[ "${ALL:-}" = 1 ] && conformance=clients/conformance || conformance=clients/conformance/test_examples.py

echo "test: compiling" >&2
cargo test --quiet --locked --workspace --exclude sched-sim --no-run --message-format=json-render-diagnostics >"$logs/programs" &
scripts/setup.sh test || { wait; exit 1; }
status=0
# These tests mostly wait, so they run beside the compiler. The many programs of the later tests would starve them.
{ npm test --silent --prefix clients/typescript && npm test --silent --prefix examples/node; } >"$logs/typescript" 2>&1 || status=1
wait $!

echo "test: running, after $SECONDS s" >&2
$PYTHON -m pytest -q clients/python >"$logs/python" 2>&1 &
$PYTHON scripts/run-tests.py <"$logs/programs" || status=1
cargo test --quiet --locked --workspace --exclude sched-sim --doc >"$logs/doc" 2>&1 || { cat "$logs/doc"; status=1; }
wait $! || status=1
cat "$logs/python"
# These tests run after the others, two for each processor. With four, a worker can need half a minute just to start.
processors=$($PYTHON -c 'import os; print(os.process_cpu_count())')
$PYTHON -m pytest -q $conformance --numprocesses $((2 * processors)) --maxprocesses 8 --dist worksteal || status=1
cat "$logs/typescript"
printf 'test: %s, %d s\n' "$([ $status = 0 ] && echo ok || echo FAILED)" "$SECONDS"
exit $status
