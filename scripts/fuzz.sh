#!/usr/bin/env bash
# Fuzzes one parser: scripts/fuzz.sh TARGET SECONDS. SEED=n replays a run.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

target=${1:-} seconds=${2:-60}
# Each test is in the same package as its parser.
case $target in
    document) where=(-p sched-document) ;;
    calendar | expression | jobs) where=(-p sched-import --test fuzz) ;;
    log) where=(-p sched-import --test compare) ;;
    poll) where=(-p sched-web --lib) ;;
    backup | sign_on) where=(-p schednode --lib) ;;
    manifest) where=(-p sched-storage --lib) ;;
    journal) where=(-p sched-worker --lib) ;;
    token | key) where=(-p sched-trust --lib) ;;
    *) where=(-p sched-fuzz --test replay) ;;
esac
if [ -z "$target" ] || [ ! -d "tests/fuzz/corpus/$target" ]; then
    echo "fuzz: unknown target '$target'; expected one of: $(ls tests/fuzz/corpus | tr '\n' ' ')" >&2
    exit 2
fi
FUZZ_SECONDS=$seconds cargo test --locked "${where[@]}" "fuzz_$target" -- --nocapture
