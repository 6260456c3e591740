#!/usr/bin/env bash
# A job that starts five minutes early is two days early for three readers of its report, and two
# days late for a fourth.
#
# Python writes that duration as "-1 day, 23:55:00", where the sign belongs only to the days.
# pydantic 2.14.4, pytimeparse 1.1.10 and pytimeparse2 1.7.1 accept this form, but apply the sign to
# all of it. tempora 5.13.0 (all PyPI) ignores the sign.
# Expected: -5 minutes from each.
#
# Affects: people who pass a negative offset or lateness of a job as Python's text. The reader is
# off by two days.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q pydantic==2.14.4 pytimeparse==1.1.10 pytimeparse2==1.7.1 tempora==5.13.0

cat > read.py <<'END'
from datetime import timedelta
import pydantic, pytimeparse, pytimeparse2, tempora

text = str(timedelta(minutes=-5))
print(text)
for library, seconds in {
    "pydantic": pydantic.TypeAdapter(timedelta).validate_python(text).total_seconds(),
    "pytimeparse": pytimeparse.parse(text),
    "pytimeparse2": pytimeparse2.parse(text),
    "tempora": tempora.parse_timedelta(text).total_seconds(),
}.items():
    print(library, round(seconds / 60), "minutes")
END

diff <(py/bin/python read.py) - <<'END'
-1 day, 23:55:00
pydantic -2875 minutes
pytimeparse -2875 minutes
pytimeparse2 -2875 minutes
tempora 2875 minutes
END
