# A command for the worker of the compose file or the chart. It fails unless it is separate from
# nodes, worker and cluster key.
#
#   schedcli enqueue --wait -- sh -c "$(cat tests/separation.sh)" sh KEY_FILE
set -eux

is_denied() { head -c 1 "$1" 2>&1 | grep -q 'Permission denied'; }

[ "$(id -un)" = sched-default ]
[ "$(id -G)" = "$(id -g)" ]
grep -q '^CapPrm:[[:space:]]*0*$' /proc/self/status
grep -q '^NoNewPrivs:[[:space:]]*1$' /proc/self/status

# Its container has a worker, and neither a node nor the token of one.
worker=$(grep -lsx schedworker /proc/[0-9]*/comm | head -n 1 | cut -d/ -f3)
[ -n "$worker" ]
[ -z "$(grep -lsx schednode /proc/[0-9]*/comm)" ]
[ ! -e /var/run/secrets/kubernetes.io/serviceaccount/token ]

is_denied "$1"
is_denied "/proc/$worker/environ"
is_denied "/proc/$worker/mem"
for process in /proc/[0-9]*; do [ ! -r "$process/root$1" ]; done
if kill -0 "$worker"; then exit 1; fi

# It can write to its own folder, but cannot replace the data of the worker or temporary files of
# others.
touch probe
for folder in /var/lib/sched*; do [ ! -w "$folder" ]; done
[ -k /tmp ]
