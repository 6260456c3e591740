#!/usr/bin/env bash
# A server asks its client to wait for two minutes. The client learns that the limit ended in 1970.
#
# If a response has no header for the reset, ratelimit-header-parser 0.2.1 (npm) takes the seconds
# of Retry-After for a Unix time. The other form of that header, a date, becomes an invalid one.
# Expected: two minutes from now, and 2027-01-01T09:02:00.000Z.
#
# Affects: people whose jobs wait for the end of a rate limit that this library reports. The job
# retries at once, while the limit still holds.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
npm install --silent --prefix . ratelimit-header-parser@0.2.1

cat > reset.mjs <<'END'
import { getRateLimit } from "ratelimit-header-parser";

for (const wait of ["120", "Fri, 01 Jan 2027 09:02:00 GMT"]) {
  const headers = new Headers({ "X-RateLimit-Limit": "10", "X-RateLimit-Remaining": "0", "Retry-After": wait });
  console.log(wait, "|", getRateLimit(new Response(null, { status: 429, headers })).reset);
}
END

diff <(node reset.mjs) - <<'END'
120 | 1970-01-01T00:02:00.000Z
Fri, 01 Jan 2027 09:02:00 GMT | Invalid Date
END
