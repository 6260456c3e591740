#!/usr/bin/env bash
# worker.sh QUEUE COMMAND…: the command reads a payload, and prints a result.
# Needs SCHED_ENDPOINT, SCHED_TOKEN and SCHED_CA_FILE.
queue=$1
shift
dir=$(mktemp -d)
instance=$(od -An -N16 -tx1 /dev/urandom | tr -d ' ')
trap 'stop_command; rm -r "$dir"' EXIT

seq=0
assignment=null # The running attempt, as JSON.
ended='[]'      # Reports that the cluster has not recorded yet, as JSON.
pid=''          # Process of the running command.
stopped=''      # "stopped" if this worker has killed the command.
wait=0s         # How long the node may hold the next request.

now_ms() {
    read -r uptime _ </proc/uptime
    echo "${uptime/./}0"
}

# query [OPTION…] FILTER: runs jq on the worker's state. Fails if the result is false or null.
query() {
    jq -ce "${@:1:$#-1}" '. as [$assignment, $ended, $response] | '"${!#}" \
        <<<"[$assignment, $ended, ${response:-null}]"
}

start_command() {
    timeout -s KILL "$(query '($assignment.time_limit_ms // 0) / 1000')" "$@" \
        <<<"$(query '$assignment.payload')" >"$dir/out" 2>"$dir/err" &
    pid=$!
}

stop_command() {
    if [ -n "$pid" ] && kill -KILL -- "-$pid" 2>/dev/null; then
        stopped=stopped
    fi
}

# Adds the report of the command that has exited to `ended`, and frees the slot.
collect_result() {
    wait "$pid"
    code=$?
    if [ "$code" = 0 ]; then
        outcome=finished
    else
        outcome=${stopped:-failed}
    fi

    ended=$(query --arg outcome "$outcome" --arg reason "exit code $code" \
        --arg out "$(head -c 16385 "$dir/out")" --arg output "$(tail -c 4096 "$dir/err")" \
        '$ended + [{attempt: $assignment.attempt, $outcome, $reason, $output,
            result: (try ($out | fromjson) catch $out)}]')

    assignment=null
    pid=''
    stopped=''
}

# Sends the worker's state, and prints the response.
poll() {
    query --arg instance "$instance" --arg queue "$queue" --argjson seq $seq \
        --arg worker "$HOSTNAME-$$" \
        '{$worker, $instance, $seq, queues: [$queue], slots: 1,
            running: [$assignment | values | {attempt}], $ended}' |
        curl -sS --fail-with-body -m 3 --cacert "$SCHED_CA_FILE" \
            --connect-to "::$SCHED_ENDPOINT" --json @- \
            -H @<(echo "Authorization: Bearer $SCHED_TOKEN") \
            "https://sched.internal/v1/poll?wait=$wait"
}

# Whether the cluster has been silent for too long, or asks to stop the running attempt.
must_stop() {
    query --argjson silence_ms "$(($(now_ms) - last_contact))" \
        '$silence_ms >= ($assignment.stop_after_ms // infinite)
            or IN($response.stop[]?; $assignment.attempt)' >/dev/null
}

while :; do
    if [ -n "$pid" ] && ! kill -0 "$pid" 2>/dev/null; then
        collect_result
    fi

    sent=$(now_ms)
    seq=$((seq + 1))
    if response=$(poll); then
        last_contact=$sent
        wait=2s
    else
        echo "$response" >&2
        response=''
        wait=0s
        sleep 0.2
    fi

    if must_stop; then
        stop_command
    fi
    [ -n "$response" ] || continue

    # Forget the recorded reports, and refuse the attempts to stop that are not running here.
    ended=$(query '[$ended[] | select(IN(.attempt; $response.recorded[]) | not)] +
        [($response.stop - [$assignment.attempt])[] | {attempt: ., outcome: "refused"}]')

    if [ -z "$pid" ] && assignment=$(query '$response.start[0]'); then
        start_command "$@"
        wait=50ms
    fi
done
