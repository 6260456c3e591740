#!/usr/bin/env bash
# The jobs of README.md that need no library, as the command of examples/worker.sh.
set -eu

payload=$(cat)
folder=$(jq -r .folder <<<"$CONFORMANCE")
tag=$(jq -r .args.tag <<<"$payload")

case $(jq -r .job <<<"$payload") in
    echo) exec jq -c .args.value <<<"$payload" ;;
    mark) echo "start $tag" >>"$folder/events" ;;
    hold)
        echo "holding $tag" >&2
        # The worker stops a command with SIGKILL. A process outside of its group sees this pipe
        # close.
        exec 3> >(setsid sh -c 'echo "start $1"; cat; [ -e "$2/$1" ] || echo "stop $1"' \
            - "$tag" "$folder" >>"$folder/events")
        until [ -e "$folder/$tag" ]; do sleep 0.1; done ;;
    *) exit 1 ;;
esac

jq .args.tag <<<"$payload"
