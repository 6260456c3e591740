#!/usr/bin/env bash
# A job that is repeated until it succeeds is not repeated after it was killed.
#
# With `--stop-exit-codes 0`, pm2 7.0.4 (npm) restarts a program unless it exits with 0. A program
# that a signal ends, as after a lack of memory, has no exit code. pm2 records 0 for it.
# Expected: two starts of each job.
#
# Affects: people who let pm2 repeat a job until it succeeds. A killed job counts as a success, and
# its work stays undone.
set -euo pipefail
folder=$(mktemp -d)
export PM2_HOME=$folder/pm2 PATH=$folder/node_modules/.bin:$PATH
trap 'pm2 kill >/dev/null; rm -r "$folder"' EXIT
cd "$folder"
npm install --silent --no-audit --prefix . pm2@7.0.4

# Each job fails the first time, and would succeed the second time.
cat > job.sh <<'END'
echo >> "$1.starts"
[ "$(wc -l < "$1.starts")" = 1 ] || exit 0
if [ "$1" = killed ]; then kill -9 $$; else exit 1; fi
END
state() { pm2 jlist | node -p 'const job = JSON.parse(fs.readFileSync(0)).find(job => job.name == process.argv[1]).pm2_env;
    `${job.status} with ${job.exit_code}`' "$1"; }
for job in failed killed; do
    pm2 start job.sh --name $job --stop-exit-codes 0 -- $job >/dev/null
    for _ in {1..30}; do [ "$(state $job)" = 'stopped with 0' ] && break; sleep 1; done
    echo "$job: $(state $job), starts: $(wc -l < $job.starts)"
done > seen
diff seen - <<'END' && echo unchanged
failed: stopped with 0, starts: 2
killed: stopped with 0, starts: 1
END
