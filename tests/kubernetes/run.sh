#!/usr/bin/env bash
# Tests the chart, the kustomizations and Jobs on a real Kubernetes. The commands of
# docs/guides/kubernetes.md run as printed. Needs root.
#
#   tests/kubernetes/run.sh [PART…]    `chart`, `jobs`; the default is both
#   TARGET_DIR=…                       folder of the programs (default: target/debug)
#   KEEP=1                             leaves the cluster running: see lab.sh
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

top=$PWD lab=$PWD/tests/kubernetes/lab.sh
programs=$(realpath "${TARGET_DIR:-target/debug}")
# The machine, as pods see it. Its ports are those of the lab's own network.
HOST=10.200.0.1
passed=0 failed=0 helpers=()

# Runs a command as the test with this name. Shows its last line of figures, and all of its output
# after a failure.
check() {
    local name=$1 start=$SECONDS status; shift

    # Not in a condition, where `set -e` would have no effect.
    set +e
    (set -ex; "$@") >"$work/log" 2>&1 </dev/null
    status=$?
    set -e

    if [ $status = 0 ]; then
        passed=$((passed + 1))
        echo "ok      $name," \
            "$((SECONDS - start)) s$(sed -n 's/^longest pause/, &/p' "$work/log" | tail -n 1)"
    else
        failed=$((failed + 1))
        echo "FAILED  $name, $((SECONDS - start)) s"
        { tail -n 40 "$work/log"; kubectl get pods -A; } | sed 's/^/        /'
    fi
}

# Waits until a command succeeds: `within SECONDS COMMAND…`.
within() {
    local - end=$((SECONDS + $1)); shift
    set +x
    until "$@"; do
        [ $SECONDS -lt $end ] || { echo "no success of: $*"; return 1; }
        sleep 0.5
    done
}

# Whether the output of a command matches a regular expression: `prints PATTERN COMMAND…`.
prints() {
    local - output
    set +x
    output=$("${@:2}" 2>&1) || true
    [[ $output =~ $1 ]] || { echo "expected $1 in: $output"; return 1; }
}

# Runs the commands of docs/guides/kubernetes.md under a heading:
# `printed HEADING [NUMBER OF THE BLOCK]`.
printed() {
    local commands
    commands=$(awk -v heading="## $1" -v wanted="${2:-1}" '
        /^## / { is_here = $0 == heading; count = 0 }
        /^```$/ { is_inside = 0 } is_inside;
        is_here && /^```sh$/ { is_inside = ++count == wanted }' "$top/docs/guides/kubernetes.md")
    [ -n "$commands" ]
    eval "$commands"
}

sc() { kubectl -n sched exec sched-0 -- schedcli "$@"; }

commands_are_separate() {
    local key
    key=$(kubectl -n sched exec deployment/sched-worker -- \
        sh -c 'test -s "$SCHED_CLUSTER_KEY_FILE" && echo "$SCHED_CLUSTER_KEY_FILE"')
    timeout 120 kubectl -n sched exec sched-0 -- schedcli enqueue --wait -- \
        sh -c "$(cat "$top/tests/separation.sh")" sh "$key"
}

# Starts a program in the network of the lab, until the tests end.
helper() {
    "$lab" run "$@" >>"$work/helpers.log" 2>&1 </dev/null &
    helpers+=($!)
}

# Imports the image of deploy/Dockerfile, which cannot be built without an engine.
import_image() {
    local root=$work/image program tag
    "$top/scripts/base-image.sh" "$top/.tools/kubernetes/base.tar" ca-certificates
    mkdir "$root"
    tar -C "$root" -xf "$top/.tools/kubernetes/base.tar"

    chroot "$root" sh -c 'groupadd -g 7400 sched &&
        useradd -u 7400 -g sched -d /var/lib/sched -M sched &&
        useradd -u 7401 -U -d /nonexistent -M sched-default &&
        install -d -o sched -g sched -m 0750 /var/lib/sched' 2>/dev/null
    for program in "$programs"/{schednode,schedworker,schedcli,sched-supervise-?}; do
        strip -o "$root/usr/local/bin/${program##*/}" "$program"
    done

    "$lab" image sched:0.2.0 "$root" '{"User": "7400:7400", "WorkingDir": "/var/lib/sched",
        "Entrypoint": ["/usr/local/bin/schednode"], "Cmd": ["run"],
        "Env": ["PATH=/usr/local/bin:/usr/bin:/bin", "SCHED_DATA_DIR=/var/lib/sched"]}'
    for tag in 0.2.1 latest; do ctr images tag docker.io/library/sched:{0.2.0,$tag} >/dev/null; done
    rm -rf "$root"
}

clean_up() {
    local status=$?
    [ ${#helpers[@]} = 0 ] || kill "${helpers[@]}" 2>/dev/null || true
    [ -n "${KEEP:-}" ] || "$lab" down || status=1
    rm -rf "$work"
    exit $status
}

reason=$("$lab" missing)
for program in jq python3 debootstrap; do
    command -v $program >/dev/null || reason=${reason:-"$program is missing"}
done
if [ -n "$reason" ]; then
    echo "NOT RUN: $reason"
    [ "${CI:-}" != true ]
    exit
fi

work=$(mktemp -d "${TMPDIR:-/tmp}/sched-kubernetes.XXXXXX")
trap clean_up EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

"$lab" up
eval "$("$lab" env)"
import_image
ln -s "$top/deploy" "$work/deploy"
cd "$work"

[ $# -gt 0 ] || set -- chart jobs
for part in "$@"; do
    # shellcheck disable=SC1090
    . "$top/tests/kubernetes/$part.sh"
done

echo "$passed passed, $failed failed"
[ $failed = 0 ]
