#!/usr/bin/env bash
# Starts three nodes on this machine, and runs tasks of several kinds. A job with steps continues
# while the leader and its worker are killed.
#
#   KEEP=1           keep the nodes running, and print how to reach and stop them
#   TARGET_DIR=…     folder of schednode and schedcli (default: target/debug)
#
# Exits with 0 only if everything worked as documented. Stops everything it has started, even after
# Ctrl-C.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

BIN=$(realpath "${TARGET_DIR:-target/debug}")
NODES=3
# Number of one-shot tasks that become due around the loss of the leader, and the time between them.
ONE_SHOTS=10
ONE_SHOT_GAP_MS=250
# Maximum delay of a due task when the leader dies, mainly the election.
LATE_MS_MAX=5000
# Maximum wait for a single event. Only failures take this long.
TIMEOUT_S=90

work=$(mktemp -d "${TMPDIR:-/tmp}/sched-demo.XXXXXX")
# A task writes here. Nodes that run as root start commands as another user.
[ "$(id -u)" != 0 ] || chmod 1777 "$work"
. scripts/nodes.sh

bold=''
dim=''
plain=''
if [ -t 1 ]; then
    bold=$'\e[1m'
    dim=$'\e[2m'
    plain=$'\e[0m'
fi

step() { printf '\n%s== %s%s\n' "$bold" "$*" "$plain"; }
info() { printf '   %s\n' "$*"; }

# Prints a command as a user would type it, then runs it.
show() {
    printf '%s$ %s%s\n' "$dim" "$(printf '%q ' "$@")" "$plain"
    "$@"
}

stop_all() {
    local status=$?
    trap - EXIT INT TERM
    stop_nodes

    case $status in
        0 | 130 | 143) rm -rf "$work" ;;
        *)
            show_logs
            printf '\ndemo: logs and data are in %s\n' "$work" >&2
            ;;
    esac
    exit $status
}

trap stop_all EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# Prints the number of the leader's node, found by its client address in the status.
leader() {
    local status id address n
    status=$(json status | tr -d ' \n')
    id=$(value leader <<<"$status")
    address=$(grep -oE "\{[^{}]*\"id\":\"?$id\"?[,}][^{}]*" <<<"$status" | value client_address)

    for n in $(seq $NODES); do
        if [ "${client[n]}" = "$address" ]; then
            echo "$n"
            return
        fi
    done

    echo "no leader found in $status" >&2
    return 1
}

# Enqueues a task and prints its id.
enqueue() { json enqueue "$@" | value id; }

is_in_state() {
    local state
    state=$(json get "$1" | value state)
    echo "task $1 is $state"
    [ "$state" = "$2" ]
}

another_leads() {
    local current
    current=$(leader) && [ "$current" != "$1" ]
}

is_finished() { is_in_state "$1" FINISHED; }
has_finished_runs() { [ "$(json runs "$1" | grep -oE '"state": ?"FINISHED"' | wc -l)" -ge "$2" ]; }
is_suspended() { schedcli explain "$1" | grep suspended; }
has_begun_packing() { [ "$(grep -c packing "$work/order.txt")" -ge "$1" ]; }

kill_node() {
    kill -KILL "${pid[$1]}"
    wait "${pid[$1]}" 2>/dev/null || true
    unset "pid[$1]"
}

plan_nodes $NODES

step "Start three nodes with the same member list"
for n in $(seq $NODES); do
    start_node "$n"
    info "node$n: clients at ${client[n]}, peers at ${peer[n]}, process ${pid[n]}"
done
eventually "the cluster forms" all_reachable $NODES
show schedcli status

step "Enqueue tasks of several kinds"
once=$(enqueue --in 1s --sample ok)
info "task $once: one-shot, due in a second, sample executor"

beat=$(enqueue --every 1s --name heartbeat -- \
    /bin/sh -c "date -u +%T.%3N >> $work/heartbeat.txt")
info "task $beat: every second, a command"

# A rule that fires once a minute, first in a few seconds.
second=$(date -u -d '+3 seconds' +%-S)
rule=$(enqueue --rrule "FREQ=MINUTELY;BYSECOND=$second" --name minutely -- \
    /bin/sh -c "echo 'by the rule, on' \$(hostname)")
info "task $rule: RRULE FREQ=MINUTELY;BYSECOND=$second, a command"

cron=$(enqueue --cron '*/2 * * * * *' --name even-seconds --sample ok,20)
info "task $cron: cron with seconds, sample executor"

http=$(enqueue --in 1s --name health --http "GET http://${client[1]}/livez")
info "task $http: one-shot, HTTP request to the health endpoint of node1"

fail=$(enqueue --in 1s --name broken --sample fail)
info "task $fail: one-shot that fails"

step "Wait for the tasks to run"
for task in "$once" "$http"; do
    eventually "task $task is finished" is_finished "$task"
done
eventually "task $fail fails" is_in_state "$fail" FAILED
eventually "the rule fires" has_finished_runs "$rule" 1
eventually "the heartbeat task runs three times" has_finished_runs "$beat" 3
eventually "the cron task runs" has_finished_runs "$cron" 1

show schedcli list
show schedcli runs "$rule"
run=$(json runs "$rule" | value run)
show schedcli logs "$run"
show tail -n 3 "$work/heartbeat.txt"

step "Start a job with steps, which waits for an approval"
cat >"$work/order.sh" <<'END'
set -e
schedcli step run charge -- echo charged >>order.txt
schedcli step wait approval --timeout 1h --prompt 'Ship it?'
schedcli step run pack -- sh -c 'echo packing; until [ -e packed ]; do sleep 0.1; done' >>order.txt
schedcli step run ship -- echo shipped >>order.txt
END
cat "$work/order.sh"

order=$(enqueue --name order --delivery at-least-once --lease 10s -- \
    /bin/sh -c "cd $work; $(<"$work/order.sh")")
eventually "the job waits" is_suspended "$order:1"

step "Kill the leader while tasks become due every $ONE_SHOT_GAP_MS ms"
due=()
start=$(($(now_ms) + 1500))
for i in $(seq 0 $((ONE_SHOTS - 1))); do
    ms=$((start + i * ONE_SHOT_GAP_MS))
    due_at=$(date -u -d "@$((ms / 1000))" +%Y-%m-%dT%H:%M:%S).$(printf %03d $((ms % 1000)))Z
    due+=("$(enqueue --at "$due_at" --late-ok --sample ok)")
done
eventually "the first one-shot is finished" is_finished "${due[0]}"

old=$(leader) || die "there is no leader"
killed_at=$(now_ms)
kill_node "$old"
info "killed node$old, the leader"

eventually "another node becomes leader" another_leads "$old"
new=$(leader)
info "node$new is the leader, seen after $(($(now_ms) - killed_at)) ms"

beats=$(json runs "$beat" --limit 1000 | grep -c '"state": \?"FINISHED"' || true)
for task in "${due[@]}"; do
    eventually "task $task is finished" is_finished "$task"
done
eventually "the heartbeat task continues" has_finished_runs "$beat" $((beats + 2))

step "Effect on the tasks"
worst=0
again=0
for task in "${due[@]}"; do
    document=$(json runs "$task")
    late=$(value late_ms <<<"$document")
    attempts=$(value attempts <<<"$document")

    [ "$late" -le "$worst" ] || worst=$late
    [ "$attempts" -le 1 ] || again=$((again + 1))
    printf '   task %-4s %5s ms late, attempts %s\n' "$task" "$late" "$attempts"
done

info "all $ONE_SHOTS tasks ran, at most $worst ms late;" \
    "$again needed a second attempt, because their worker was on the killed node"
info "output of the heartbeat task before and after:"
tail -n 8 "$work/heartbeat.txt" | sed 's/^/     /'
[ "$worst" -le $LATE_MS_MAX ] || die "a task was $worst ms late, maximum is $LATE_MS_MAX ms"

step "Restart the killed node with its data"
start_node "$old"
eventually "all nodes are reachable" all_reachable $NODES
show schedcli status
show schedcli dequeue heartbeat minutely even-seconds

step "Approve the job, and kill its worker in the middle of a step"
show schedcli answer order approval yes
eventually "the job packs" has_begun_packing 1

host=$(json runs "$order" | value worker)
kill_node "${host#node}"
info "killed $host; the job moves when its lease ends"
eventually "another worker repeats the step" has_begun_packing 2

touch "$work/packed"
start_node "${host#node}"
eventually "the job is finished" is_finished "$order"

show schedcli get "$order:1"
effects=$(xargs <"$work/order.txt")
[ "$effects" = "charged packing packing shipped" ] || die "the job had the effects: $effects"
info "only the interrupted step ran twice: $effects"
eventually "all nodes are reachable" all_reachable $NODES

if [ -n "${KEEP:-}" ]; then
    trap - EXIT INT TERM
    step "KEEP=1: the nodes keep running"
    info "export SCHED_ENDPOINT=$SCHED_ENDPOINT" \
        "XDG_STATE_HOME=$XDG_STATE_HOME XDG_CONFIG_HOME=$XDG_CONFIG_HOME"
    info "$BIN/schedcli status"
    info "stop them:   kill ${pid[*]}"
    info "data folder: $work"
    disown -a
    exit 0
fi

step "Stop all nodes"
for n in $(seq $NODES); do
    kill -TERM "${pid[n]}"
    wait "${pid[n]}" || die "node$n exited with status $? after SIGTERM"
    unset "pid[n]"
    info "node$n has stopped"
done
printf '\ndemo: passed in %d s\n' "$SECONDS"
