#!/usr/bin/env bash
# Starts a node and compares it with docs/openapi.json: schemathesis sends requests that the
# description allows, others that it forbids, and checks the answers. tests/api.toml has the
# settings. Arguments go to `schemathesis run`, for example --include-path /tasks.
#
#   SEED=1           other requests
#   TARGET_DIR=…     folder of schednode and schedcli (default: target/debug)
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

BIN=$(realpath "${TARGET_DIR:-target/debug}")
TIMEOUT_S=60
work=$(mktemp -d "${TMPDIR:-/tmp}/sched-api.XXXXXX")
. scripts/nodes.sh

stop_all() {
    local status=$?
    trap - EXIT INT TERM
    stop_nodes
    [ $status = 0 ] || show_logs
    rm -rf "$work"
    exit $status
}

trap stop_all EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

schemathesis=.tools/schemathesis/bin/schemathesis
[ -x $schemathesis ] || die "schemathesis is missing (scripts/setup.sh prove installs it)"

# Whatever the requests ask for, nothing happens outside of the node.
export SCHED_ALLOW_ACTIONS=sample
plan_nodes 1
start_node 1
eventually "the node leads" all_reachable 1
schedcli namespace set default --http none >/dev/null

# The tasks and runs that tests/api.toml names.
{
    schedcli enqueue --name finished --sample ok
    schedcli enqueue --name failed --sample fail
    schedcli enqueue --name waiting --queue nobody
    schedcli enqueue --name hourly --every 1h --sample ok
    schedcli wait finished
} >/dev/null

TOKEN=$(schedcli token create api --role admin --program)
export TOKEN HYPOTHESIS_STORAGE_DIRECTORY=$work/hypothesis PYTHONWARNINGS=ignore

$schemathesis --config-file tests/api.toml run docs/openapi.json --url "https://${client[1]}/v1" \
    --seed "${SEED:-1}" --no-color "$@"

# Otherwise the last requests were only refused.
SCHED_TOKEN=$TOKEN schedcli token list >/dev/null || die "the token is no longer valid"
if grep -n panicked "$work/node1.log"; then die "the node panicked"; fi
