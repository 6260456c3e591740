# Shared functions of the demo and the smoke test: running nodes on this machine and waiting for
# events. To be sourced, not run.
#
# Requires the variables BIN (folder of the binaries), work (temporary folder) and TIMEOUT_S
# (maximum wait for one event).
# shellcheck shell=bash disable=SC2154

declare -a pid client peer

# The nodes create a cluster key here, and schedcli finds it. The user's own key and contexts stay
# out of it.
export XDG_STATE_HOME=$work/state XDG_CONFIG_HOME=$work/config
unset SCHED_TOKEN SCHED_TOKEN_FILE SCHED_TRUST SCHED_DATA_DIR

# Prints an error with the name of the calling script and exits.
die() {
    printf '\n%s: FAILED: %s\n' "$(basename "$0" .sh)" "$*" >&2
    exit 1
}

schedcli() { "$BIN/schedcli" "$@"; }
json() { "$BIN/schedcli" --output json "$@"; }
now_ms() { date +%s%3N; }

# Prints the first value of a key in a JSON document on standard input. Sufficient for the documents
# read here.
value() {
    tr -d '\n' |
        grep -oE "\"$1\": ?(\"[^\"]*\"|[^],} ]+)" |
        head -n 1 |
        sed -E 's/^"[^"]*": ?"?//; s/"$//'
}

# Repeats a command until it succeeds. Prints the last attempt's output on timeout.
eventually() {
    local description=$1 end=$((SECONDS + TIMEOUT_S))
    shift

    until "$@" >"$work/look" 2>&1; do
        if [ $SECONDS -ge $end ]; then
            cat "$work/look" >&2
            die "timeout after $TIMEOUT_S s: $description"
        fi
        sleep 0.1
    done
}

# Prints an unused port below the range from which the system assigns ports.
free_port() {
    local port
    while :; do
        port=$((20000 + RANDOM % 12000))
        case " ${client[*]:-} ${peer[*]:-} " in
            *":$port "*) continue ;;
        esac

        if ! (exec 3<>"/dev/tcp/127.0.0.1/$port") 2>/dev/null; then
            echo "$port"
            return
        fi
    done
}

# Chooses addresses for nodes 1 to $1 and sets them as schedcli's endpoints.
plan_nodes() {
    local n
    for n in $(seq "$1"); do
        client[n]=127.0.0.1:$(free_port)
        peer[n]=127.0.0.1:$(free_port)
    done

    members=$(join_with_commas "${peer[@]}")
    SCHED_ENDPOINT=$(join_with_commas "${client[@]}")
    export SCHED_ENDPOINT
}

join_with_commas() {
    local IFS=,
    echo "$*"
}

start_node() {
    local n=$1
    "$BIN/schednode" run --data-dir "$work/node$n" --name "node$n" \
        --listen "${client[n]}" --peer-listen "${peer[n]}" \
        --initial-cluster "$members" >>"$work/node$n.log" 2>&1 </dev/null &
    pid[n]=$!
}

# Stops all running nodes, with SIGTERM first.
stop_nodes() {
    local n
    for n in "${!pid[@]}"; do
        kill -TERM "${pid[n]}" 2>/dev/null || true
    done

    for n in "${!pid[@]}"; do
        # Wait for the process to exit, and kill it after the timeout.
        if ! timeout 20 tail --pid "${pid[n]}" -f /dev/null; then
            kill -KILL "${pid[n]}" 2>/dev/null || true
        fi
        wait "${pid[n]}" 2>/dev/null || true
    done
}

# Prints the last log lines of every node, after a failure.
show_logs() {
    local log
    for log in "$work"/*.log; do
        [ -e "$log" ] || continue
        printf '\n--- %s, last lines\n' "$(basename "$log")" >&2
        tail -n 15 "$log" >&2
    done
}

all_reachable() {
    local status
    status=$(json status) || return 1
    echo "$status"
    [ "$(grep -oE '"reachable": ?true' <<<"$status" | wc -l)" = "$1" ]
}
