#!/usr/bin/env bash
# human-interval 2.0.1 (npm), which reads the intervals of Agenda and Bree: "one thousand seconds"
# is one second.
#
# Expected: 1000 seconds, because the documentation promises numbers in words. "1,500 seconds" is
# 1500 seconds, or refused.
# Seen: the parser removes each "and", also that of "thousand", and splits numbers at commas. A job
# of Bree 9.2.9 runs every second. It removes capitals, too: "Five minutes" is no time at all, and
# Agenda 6.2.6 waits for 0 seconds between two runs.
#
# Affects: people who write intervals in words for Agenda or Bree. A job runs every second, or
# without any pause.
set -euo pipefail
dir=$(mktemp -d) && trap 'rm -rf "$dir"' EXIT && cd "$dir"
npm install --silent --no-audit --no-fund --prefix . human-interval@2.0.1 bree@9.2.9 agenda@6.2.6

node --input-type=module > seen <<'JS'
import Bree from 'bree';
import humanInterval from 'human-interval';
import { computeFromInterval } from './node_modules/agenda/dist/utils/nextRunAt.js';

for (const text of ['five minutes', 'one thousand seconds', '1,500 seconds', 'Five minutes'])
  console.log(`${text}: ${humanInterval(text) / 1000} s`);
const bree = new Bree({ root: false, logger: false, jobs: [{ name: 'report', path: () => {}, interval: 'one thousand seconds' }] });
await bree.init();
console.log(`Bree: every ${bree.config.jobs[0].interval} ms`);
const lastRunAt = new Date();
console.log(`Agenda: next run after ${computeFromInterval({ name: 'report', repeatInterval: 'Five minutes', lastRunAt }) - lastRunAt} ms`);
JS
diff seen - <<'SEEN' && echo "unchanged"
five minutes: 300 s
one thousand seconds: 1 s
1,500 seconds: 1 s
Five minutes: 0 s
Bree: every 1000 ms
Agenda: next run after 0 ms
SEEN
