#!/usr/bin/env bash
# Runs the long tests. Those of fixed length come first. The others share MINUTES (40), and cover more if they have more.
# Each prints how much it covered; docs/contributing/proof.md explains the results. ONLY="deploy faults" compiles, and runs only these.
# TARGET_DIR=target/release tests the programs that `make package` has built. They lack the assertions of those that are compiled here.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit

PROFILE=${PROFILE:-prove}
TARGET_DIR=$(realpath -m "${TARGET_DIR:-target/$PROFILE}")
export TARGET_DIR SCHED_TEST_BINARIES=$TARGET_DIR
failed=()

prove() {
    local name=$1 start=$SECONDS; shift
    [[ -z "${ONLY:-}" || " compile $ONLY " == *" $name "* ]] || return 0
    printf '\n== prove: %s\n' "$name"
    if "$@"; then printf 'prove: %-10s ok, %d s\n' "$name" $((SECONDS - start))
    else printf 'prove: %-10s FAILED, %d s\n' "$name" $((SECONDS - start)); failed+=("$name"); fi
}

# Prints a percentage of MINUTES, in seconds.
share() { echo $((${MINUTES:-40} * 60 * $1 / 100)); }

# Optimised builds of the whole workspace, as in the Makefile. PROVE tells tests to be thorough.
export PROVE=1
built() { cargo "$1" --quiet --locked --profile "$PROFILE" --workspace "${@:2}"; }
# Runs tests one at a time and shows their output. For tests that measure, or that need the whole machine.
alone() { built test "$@" -- --nocapture --test-threads 1; }

compile() {
    scripts/rocksdb.sh optimised &&
        built build --bins && built test --no-run --test schedule --test policies --test random --test properties --test storage \
            --test model --test checker --test deploy --test failover --test browser --test measured --test security --test replay \
            --test simulation --test cluster
}

measured() { alone --test browser --test cluster --test failover _promptly && alone --test measured; }

faults() {
    if [ "$(id -u)" != 0 ] && [ "${CI:-}" != true ]; then
        echo "NOT RUN: real faults need root"
        return
    fi
    "target/$PROFILE/chaos" --minutes $(($(share 50) / 60))
}

prove compile compile
# First, because only these need a machine that does nothing else.
# Most tests have a fixed length. Only the number of kills depends on the time: a kill and the wait for the next one take 7 s.
KILLS=$(($(share 10) / 7 + 1)) prove measured measured
prove core built test --test schedule --test policies --test random --test storage
prove model built test --test model --test checker -- --nocapture
prove deploy alone --test deploy
# Outages of two minutes and leases of five. These tests mostly wait, so they run side by side.
DEFAULT_LEASES=1 prove leases built test --test failover leases:: -- --nocapture --test-threads 4
prove herd .tools/python/bin/python -m pytest -qs clients/conformance/herd.py
prove bad-day .tools/python/bin/python -m pytest -q clients/conformance/test_bad_day.py
prove polls built test --test failover polls:: -- --nocapture
prove systemd tests/systemd/run.sh
prove import tests/import/run.sh
prove owners tests/import/owners.sh
prove fresh tests/fresh.sh
prove kubernetes tests/kubernetes/run.sh
prove neighbours tests/neighbours/run.sh
# With a thousand runs. `make test` runs the other tests in a browser, `make bench` has a million tasks.
prove browser alone --test browser bulk_actions_on_thousands_of_runs_apply_once
prove mixed scripts/mixed.sh
prove api tests/api.sh --max-time "$(share 5)"
# The number of revoked tokens depends on the time: each costs a leader, in about 8 s. The other attacks have a fixed length.
REVOCATIONS=$(($(share 5) / 8 + 1)) prove security built test --test security -- --nocapture --test-threads 2
# Eight parsers, two at a time. The seed is fixed, as in the simulation, so a new failure is caused by a change of the code.
SEED=${SEED:-1} FUZZ_SECONDS=$(($(share 8) * 2 / 8 + 1)) prove fuzz built test --test replay -- --nocapture --test-threads 2
PROPERTY_SECONDS=$(share 8) prove properties alone --test properties
SIM_SECONDS=$(share 14) prove simulation alone --test simulation
prove faults faults

if [ ${#failed[@]} -gt 0 ]; then
    echo "prove: ${failed[*]} failed" >&2
    exit 1
fi
printf 'prove: ok, %d s\n' "$SECONDS"
