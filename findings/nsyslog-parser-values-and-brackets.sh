#!/usr/bin/env bash
# Of one line of syslog, one reader loses the option of a command, and the other its exit status.
#
# RFC 5424 allows spaces and equals signs in a quoted value, and brackets in the message.
# nsyslog-parser 0.10.1 takes `--keep=7` for another field. For glossy 0.1.7 (both npm), the fields
# end with the last closing bracket of the line, so that half of the message is missing.
# Expected: backup --keep=7 | ended [status 0] after 3 s
#
# Affects: operators who read the commands and results of jobs from syslog with these libraries. The
# record lacks an option, or the exit status.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
npm install --silent --prefix . glossy@0.1.7 nsyslog-parser@0.10.1

cat > read.cjs <<'END'
const { Parse } = require("glossy");
const parse = require("nsyslog-parser");

const line = '<14>1 2027-01-05T08:30:00Z node1 sched - - [job@32473 command="backup --keep=7"] ended [status 0] after 3 s';
const glossy = Parse.parse(line);
console.log("glossy:", glossy.structuredData["job@32473"].command, "|", glossy.message);
const nsyslog = parse(line);
console.log("nsyslog-parser:", nsyslog.structuredData[0].command, "|", nsyslog.message);
END

diff <(node read.cjs) - <<'END'
glossy: backup --keep=7 | after 3 s
nsyslog-parser: backup | ended [status 0] after 3 s
END
