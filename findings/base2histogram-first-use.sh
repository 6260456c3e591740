#!/usr/bin/env bash
# The first histogram of a process takes more than 20 MiB, although it has some hundred buckets.
#
# base2histogram 0.2.4 (crates.io) then fills the tables of all sixteen precisions, and keeps them.
# openraft 0.10.0-alpha.37 creates such histograms for each node, also without its feature
# `runtime-stats`.
# Expected: some KiB, as for the second one.
#
# Affects: operators of a cluster that is built on openraft, as sched is. Each node needs over
# 20 MiB more memory.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
cargo init --quiet --vcs none --name first-use
cargo add --quiet base2histogram@=0.2.4

cat > src/main.rs <<'END'
use base2histogram::Histogram;

fn resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

fn main() {
    let mut kept = Vec::new();
    for name in ["first", "second"] {
        let before = resident_kib();
        kept.push(Histogram::<()>::new());
        println!("{name} takes more than 20 MiB: {}", resident_kib() - before > 20 * 1024);
    }
}
END

diff <(cargo run --quiet) - <<'END'
first takes more than 20 MiB: true
second takes more than 20 MiB: false
END
