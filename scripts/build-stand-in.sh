#!/usr/bin/env bash
# Builds the stand-in for cron in its own profile, and puts it beside the other programs of a
# release.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

target=${CARGO_TARGET_DIR:-target}
cargo build --locked --profile stand-in -p sched-cron

mkdir -p "$target/release"
cp --preserve=timestamps --remove-destination "$target/stand-in/sched-cron" "$target/release/"
