#!/usr/bin/env bash
# Of two queues that report how long their jobs take, one disappears.
#
# parse-prometheus-text-format 1.1.1 keeps only the last histogram of a name, without its labels and
# count. @platformatic/promotel 0.2.2 (both npm), which converts metrics for OpenTelemetry, keeps
# both queues, but not their buckets.
# Expected: "mail" with 7 of 9 jobs within a second, and "video" with 0 of 4.
#
# Affects: operators who read the durations of jobs by queue through these libraries. They lose a
# whole queue, or the buckets that percentiles need.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
npm install --silent --prefix . parse-prometheus-text-format@1.1.1 @platformatic/promotel@0.2.2

cat > read.mjs <<'END'
import { convert, parse } from "@platformatic/promotel";
import parsePrometheusTextFormat from "parse-prometheus-text-format";

const text = `# TYPE job_seconds histogram
job_seconds_bucket{le="1",queue="mail"} 7
job_seconds_bucket{le="+Inf",queue="mail"} 9
job_seconds_sum{queue="mail"} 12
job_seconds_count{queue="mail"} 9
job_seconds_bucket{le="1",queue="video"} 0
job_seconds_bucket{le="+Inf",queue="video"} 4
job_seconds_sum{queue="video"} 240
job_seconds_count{queue="video"} 4
`;
console.log(JSON.stringify(parsePrometheusTextFormat(text)[0].metrics));
const [metric] = convert(parse(text)).resource_metrics[0].scope_metrics[0].metrics;
for (const { attributes, bucket_counts, explicit_bounds } of metric.histogram.data_points) {
  console.log(attributes[0].value.string_value, { bucket_counts, explicit_bounds });
}
END

diff <(node read.mjs) - <<'END'
[{"buckets":{"1":"0","+Inf":"4"}}]
mail { bucket_counts: [ 9 ], explicit_bounds: [] }
video { bucket_counts: [ 4 ], explicit_bounds: [] }
END
