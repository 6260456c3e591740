#!/usr/bin/env bash
# Tests each form of deployment: starts it, runs one task, stops it.
#
#   deploy/smoke.sh [dev|nodes|compose|kubernetes|systemd]…
#
# Without arguments, tests all forms that this machine supports. Kubernetes and systemd must be set
# up beforehand: with `kubectl apply -k deploy/kubernetes`, and with the commands at the top of
# schednode.service.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

BIN=$(realpath "${TARGET_DIR:-target/debug}")
TIMEOUT_S=90
work=$(mktemp -d "${TMPDIR:-/tmp}/sched-smoke.XXXXXX")
. scripts/nodes.sh
COMPOSE=

finish() {
    local status=$?
    trap - EXIT

    [ $status = 0 ] || show_logs
    stop_nodes
    if [ -n "$COMPOSE" ]; then
        compose down --volumes --timeout 5 >/dev/null 2>&1 || true
    fi
    rm -rf "$work"
    exit $status
}

trap finish EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# Enqueues a task that is due after a second, and waits until it has run. The arguments are the
# command that runs schedcli.
task() { eventually "a task runs" "$@" enqueue --in 1s --sample ok --wait; }

# The same for a command, which must run as the user of its namespace.
command_task() {
    eventually "a command runs" "$@" enqueue --in 1s --wait -- \
        sh -c '[ "$(id -un)" = sched-default ]'
}

dev() {
    client[1]=127.0.0.1:$(free_port)
    peer[1]=127.0.0.1:$(free_port)
    "$BIN/schednode" dev --data-dir "$work/dev" --listen "${client[1]}" --peer-listen "${peer[1]}" \
        >"$work/dev.log" 2>&1 </dev/null &
    pid[1]=$!

    task "$BIN/schedcli" --endpoint "${client[1]}"

    stop_nodes
    pid=()
}

nodes() {
    plan_nodes 3
    for n in 1 2 3; do
        start_node "$n"
    done
    eventually "the cluster forms" all_reachable 3

    task schedcli

    stop_nodes
    pid=()
}

compose() {
    # shellcheck disable=SC2086 # COMPOSE is two words if compose is a docker plugin
    $COMPOSE --project-name "sched-smoke-$$" --file deploy/compose.yaml "$@"
}

# Prints the command for compose. Fails if there is none, or if docker is not running.
find_compose() {
    docker info >/dev/null 2>&1 || return 1
    if docker compose version >/dev/null 2>&1; then
        echo docker compose
    else
        command -v docker-compose || return 1
    fi
}

in_compose() {
    COMPOSE=$(find_compose) || die "docker is not running, or docker-compose is missing"
    SCHED_PORT_1=$(free_port)
    SCHED_PORT_2=$(free_port)
    SCHED_PORT_3=$(free_port)
    export SCHED_PORT_1 SCHED_PORT_2 SCHED_PORT_3

    TARGET_DIR=$BIN deploy/image.sh
    compose up -d --no-build
    command_task compose exec -T node1 schedcli

    compose down --volumes --timeout 30
    COMPOSE=
}

in_kubernetes() {
    kubectl --namespace sched rollout status statefulset/sched --timeout "${TIMEOUT_S}s"
    kubectl --namespace sched rollout status deployment/sched-worker --timeout "${TIMEOUT_S}s"
    command_task kubectl --namespace sched exec sched-0 -- schedcli
}

in_systemd() {
    systemctl is-active --quiet schednode || die "schednode.service is not active"
    systemctl is-active --quiet schedworker || die "schedworker.service is not active"

    # Root can read the cluster key in the node's data folder.
    local -x SCHED_DATA_DIR=/var/lib/sched/data
    task schedcli
}

# Prints the forms of deployment that this machine supports.
possible() {
    printf '%s\n' dev nodes
    if find_compose >/dev/null; then
        echo compose
    fi
    if command -v kubectl >/dev/null &&
        kubectl --request-timeout 3s get namespace sched >/dev/null 2>&1; then
        echo kubernetes
    fi
    if command -v systemctl >/dev/null && systemctl is-active --quiet schednode 2>/dev/null; then
        echo systemd
    fi
}

if [ $# -gt 0 ]; then
    forms=("$@")
else
    mapfile -t forms < <(possible)
fi

for form in "${forms[@]}"; do
    start=$SECONDS
    case $form in
        dev | nodes) "$form" ;;
        compose | kubernetes | systemd) "in_$form" ;;
        *) die "unknown form '$form': expected dev, nodes, compose, kubernetes or systemd" ;;
    esac
    printf 'smoke: %-10s ok, %d s\n' "$form" $((SECONDS - start))
done
