#!/usr/bin/env bash
# A job of priority -1 comes before one of priority 0, but a job of priority -1.0 comes after it.
#
# rocksdict 0.3.29 (PyPI) keeps a dictionary in RocksDB, sorted by key. Negative integers are in
# order. Negative floats follow the positive ones, the lowest last, so that a search from -1.0
# upwards finds no higher number.
# Expected: -2 -1 0 1, then -2.0 -1.0 0.0 1.0, then -1.0 0.0 1.0
#
# Affects: people who keep a job queue in rocksdict, with a float as the priority. Jobs of negative
# priority come last, and in reverse order.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q rocksdict==0.3.29

cat > sort.py <<'END'
from rocksdict import Rdict

for kind in int, float:
    jobs = Rdict(kind.__name__)
    for priority in -2, -1, 0, 1:
        jobs[kind(priority)] = "report"
    print(*jobs.keys())
print(*jobs.keys(from_key=-1.0))
END

diff <(py/bin/python sort.py) - <<'END'
-2 -1 0 1
0.0 1.0 -1.0 -2.0
-1.0 -2.0
END
