#!/usr/bin/env bash
# Runs the tests of all crates and libraries, the book and the examples. `make test` calls it;
# `--help` lists its options, and scripts/runner has the code.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

./setup.sh build
PATH=$PWD/../.tools/node/bin:$PATH exec python3 -B -m runner.test "$@"
