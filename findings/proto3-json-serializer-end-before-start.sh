#!/usr/bin/env bash
# A run of 650 ms ends before it starts if its end is written with "+00:00" instead of "Z".
#
# proto3-json-serializer 4.2.0 (npm) reads the fraction of a timestamp with an offset as a count of
# nanoseconds: .900 becomes 900 ns. The JSON form of Protocol Buffers allows offsets, and
# @bufbuild/protobuf 2.17.0 (npm) reads the same text correctly.
# Expected: 650 ms each time. Seen: -250 ms with the offset.
#
# Affects: people who read the times of runs from JSON with this library. A time with an offset
# loses its fraction, so short runs get wrong or negative durations.
set -euo pipefail
dir=$(mktemp -d) && trap 'rm -rf "$dir"' EXIT && cd "$dir"
npm install --silent --no-audit --no-fund --ignore-scripts --prefix . proto3-json-serializer@4.2.0 protobufjs@7.5.4 @bufbuild/protobuf@2.17.0

node > seen <<'JS'
const { fromProto3JSON } = require("proto3-json-serializer");
const { fromJson } = require("@bufbuild/protobuf");
const { TimestampSchema } = require("@bufbuild/protobuf/wkt");
const Timestamp = require("protobufjs").loadSync("google/protobuf/timestamp.proto").lookupType("Timestamp");

const readers = { serializer: (text) => fromProto3JSON(Timestamp, text), buf: (text) => fromJson(TimestampSchema, text) };
for (const [name, read] of Object.entries(readers)) {
  for (const zone of ["Z", "+00:00"]) {
    const start = read("2027-01-04T08:30:00.250Z");
    const end = read("2027-01-04T08:30:00.900" + zone);
    const took = Number(end.seconds - start.seconds) * 1000 + (end.nanos - start.nanos) / 1e6;
    console.log(`${name} ${zone}: nanos ${end.nanos}, took ${Math.round(took)} ms`);
  }
}
JS
diff seen - <<'SEEN' && echo "unchanged"
serializer Z: nanos 900000000, took 650 ms
serializer +00:00: nanos 900, took -250 ms
buf Z: nanos 900000000, took 650 ms
buf +00:00: nanos 900000000, took 650 ms
SEEN
