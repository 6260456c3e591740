#!/usr/bin/env bash
# Runs the parts of the proof that have not passed on these files. `make prove` calls it;
# scripts/runner/parts.py lists the parts, and docs/contributing/proof.md explains them.
#
#   PGO=0   rehearses on programs without profile-guided optimisation, which build faster
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

./setup.sh build
exec python3 -B -m runner.prove "$@"
