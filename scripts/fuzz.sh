#!/usr/bin/env bash
# Fuzzes one parser: scripts/fuzz.sh TARGET SECONDS. SEED=n replays a run.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

target=${1:-}
seconds=${2:-60}
if [ -z "$target" ] || [ ! -d "tests/fuzz/corpus/$target" ]; then
    echo "fuzz: unknown target '$target';" \
        "expected one of: $(ls tests/fuzz/corpus | tr '\n' ' ')" >&2
    exit 2
fi

# The tier `prove` has no time limit, and shows the output of a test that passes.
FUZZ_SECONDS=$seconds exec scripts/test.sh --tier=prove "fuzz_$target"
