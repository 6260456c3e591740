#!/usr/bin/env bash
# A program that imports date-holidays knows 18 holidays of Korea in 2027. One that requires it gets
# an error.
#
# date-holidays 3.39.2 (npm) computes the Chinese calendar with a table of astronomia 4.3.0, which
# `require` returns in a different form. 13 other countries that need this calendar fail, too.
# Expected: the same number for both.
#
# Affects: people whose CommonJS programs skip jobs on the holidays of Korea, or of another country
# with the Chinese calendar. They get an error instead of the days.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
npm install --silent --prefix . date-holidays@3.39.2 date-holidays-parser@3.7.0 date-chinese@2.2.0 astronomia@4.3.0

cat > count.mjs <<'END'
import { createRequire } from "node:module";
import Imported from "date-holidays";

const Required = createRequire(import.meta.url)("date-holidays");
for (const country of ["KR", "JP"]) {
  for (const [way, Holidays] of Object.entries({ Imported, Required })) {
    try {
      console.log(country, way, new Holidays(country).getHolidays(2027).length);
    } catch (error) {
      console.log(country, way, error.message);
    }
  }
}
END

diff <(node count.mjs) - <<'END'
KR Imported 18
KR Required Cannot convert undefined or null to object
JP Imported 22
JP Required 22
END
