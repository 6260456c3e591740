#!/usr/bin/env bash
# Of 1000 jobs, 995 take one second. Their 90th percentile is 805 seconds.
#
# The other five take 1000 seconds. A summary of prom-client 15.1.3 (npm) uses tdigest 0.1.3, which
# joins equal values into one point, and draws a line to the next one. If the short jobs differ by
# microseconds, the result is right.
# Expected: 1 1 each time.
#
# Affects: operators who alert on a summary of job durations from prom-client. If many durations are
# equal, it reports times that no job took.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
npm install --silent --prefix . prom-client@15.1.3 tdigest@0.1.3

cat > summary.mjs <<'END'
import { Summary } from "prom-client";

for (const [name, step] of [["equal", 0], ["different", 1e-6]]) {
  const summary = new Summary({ name, help: "Seconds of a job", percentiles: [0.5, 0.9] });
  for (let job = 0; job < 995; job++) summary.observe(1 + job * step);
  for (let job = 0; job < 5; job++) summary.observe(1000);
  const { values } = await summary.get();
  console.log(name, ...values.filter(({ labels }) => labels.quantile).map(({ value }) => Math.round(value)));
}
END

diff <(node summary.mjs) - <<'END'
equal 6 805
different 1 1
END
