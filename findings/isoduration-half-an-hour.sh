#!/usr/bin/env bash
# Half an hour from now is an hour from now, if the duration is written as PT0.5H.
#
# isoduration 20.11.0, with which jsonschema checks durations, reads the fraction correctly. When it
# adds the duration to a time, it rounds hours, days and the other units to whole numbers. isodate
# 0.7.2 (both PyPI) does not.
# Expected: 09:30 and 10:30 from both, and 12:00 on the 2nd.
#
# Affects: people who compute delays or intervals of jobs from ISO 8601 durations with fractions.
# The job starts at a rounded time.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q isoduration==20.11.0 isodate==0.7.2

cat > add.py <<'END'
from datetime import datetime
import isodate
import isoduration

for text in "PT0.5H", "PT1.5H", "P1.125D":
    for library in isoduration, isodate:
        print(text, library.__name__, datetime(2027, 1, 1, 9) + library.parse_duration(text))
END

diff <(py/bin/python add.py) - <<'END'
PT0.5H isoduration 2027-01-01 10:00:00
PT0.5H isodate 2027-01-01 09:30:00
PT1.5H isoduration 2027-01-01 11:00:00
PT1.5H isodate 2027-01-01 10:30:00
P1.125D isoduration 2027-01-02 09:00:00
P1.125D isodate 2027-01-02 12:00:00
END
