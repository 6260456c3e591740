#!/usr/bin/env bash
# Runs the parts of the proof that have not passed on these files. `make prove` calls it;
# scripts/runner/parts.py lists the parts, and docs/contributing/proof.md explains them.
#
#   PGO=1   proves the programs that `make package` builds; by default they are built without
#           profile-guided optimisation
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

./setup.sh build
export PGO=${PGO:-0}

# The part `build` may have passed without PGO. It is stale once the programs differ, and then finds
# them up to date.
if [ "$PGO" != 0 ] && [[ " $* " != *" --status "* ]]; then
    ./release.sh
fi

exec python3 -B -m runner.prove "$@"
