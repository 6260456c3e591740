#!/usr/bin/env bash
# worker.sh QUEUE COMMAND…: the command reads a payload, and prints a result. Needs SCHED_ENDPOINT, SCHED_TOKEN and SCHED_CA_FILE.
queue=$1; shift
dir=$(mktemp -d) instance=$(od -An -N16 -tx1 /dev/urandom | tr -d ' ') seq=0 job=null ended='[]' pid='' stopped='' wait=0s
trap 'stop; rm -r "$dir"' EXIT
now() { read -r up _ </proc/uptime; echo "${up/./}0"; }
stop() { [ -n "$pid" ] && kill -KILL -- "-$pid" 2>/dev/null && stopped=stopped; }
get() { jq -ce "${@:1:$#-1}" '. as [$job, $ended, $answer] | '"${!#}" <<<"[$job, $ended, ${answer:-null}]"; }
while :; do
    if [ -n "$pid" ] && ! kill -0 "$pid" 2>/dev/null; then
        wait "$pid" && outcome=finished || outcome=${stopped:-failed} code=$?
        ended=$(get --arg outcome "$outcome" --arg reason "exit code $code" --arg out "$(head -c 16385 "$dir/out")" \
            --arg output "$(tail -c 4096 "$dir/err")" '$ended + [{attempt: $job.attempt, $outcome, $reason, $output,
            result: (try ($out | fromjson) catch $out)}]') job=null pid='' stopped=''
    fi
    sent=$(now) seq=$((seq + 1))
    answer=$(get --arg instance "$instance" --arg queue "$queue" --argjson seq $seq --arg worker "$HOSTNAME-$$" \
        '{$worker, $instance, $seq, queues: [$queue], slots: 1, running: [$job | values | {attempt}], $ended}' |
        curl -sS --fail-with-body -m 3 --cacert "$SCHED_CA_FILE" --connect-to "::$SCHED_ENDPOINT" --json @- \
            -H @<(echo "Authorization: Bearer $SCHED_TOKEN") "https://sched.internal/v1/poll?wait=$wait") &&
        contact=$sent wait=2s || { echo "$answer" >&2; answer='' wait=0s; sleep 0.2; }
    get "$(($(now) - contact))"' >= ($job.stop_after_ms // infinite) or IN($answer.stop[]?; $job.attempt)' >/dev/null && stop
    [ -n "$answer" ] || continue
    ended=$(get '[$ended[] | select(IN(.attempt; $answer.recorded[]) | not)] +
        [($answer.stop - [$job.attempt])[] | {attempt: ., outcome: "refused"}]')
    if [ -z "$pid" ] && job=$(get '$answer.start[0]'); then
        timeout -s KILL "$(get '($job.time_limit_ms // 0) / 1000')" "$@" <<<"$(get '$job.payload')" >"$dir/out" 2>"$dir/err" &
        pid=$! wait=50ms
    fi
done
