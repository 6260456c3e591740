#!/usr/bin/env bash
# A run at 08:30 in Berlin arrives as 08:30 UTC, and one that took 15 microseconds as one that took
# a second.
#
# betterproto 1.2.5 (PyPI) writes messages of Protocol Buffers as JSON without the time zone, and
# with a duration of "1.5e-050s", which the official library, protobuf 7.37.1 (PyPI), reads as a
# second. In binary form, both values are right.
# Expected: 07:30 and 0.000015 each time.
#
# Affects: people who send the times of runs to a scheduler as JSON with betterproto. A run moves by
# the offset of its time zone.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q betterproto==1.2.5 protobuf==7.37.1

cat > send.py <<'END'
from dataclasses import dataclass
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo
import betterproto
from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp


@dataclass
class Run(betterproto.Message):
    start: datetime = betterproto.message_field(1)
    took: timedelta = betterproto.message_field(2)


run = Run(datetime(2027, 1, 5, 8, 30, tzinfo=ZoneInfo("Europe/Berlin")), timedelta(microseconds=15))
binary = Run().parse(bytes(run))
print("binary:", binary.start, binary.took)
text = run.to_dict()
start, took = Timestamp(), Duration()
start.FromJsonString(text["start"])
took.FromJsonString(text["took"])
print("JSON:", text["took"], start.ToDatetime(), took.ToTimedelta())
END

diff <(py/bin/python send.py) - <<'END'
binary: 2027-01-05 07:30:00+00:00 0:00:00.000015
JSON: 1.5e-050s 2027-01-05 08:30:00 0:00:01
END
