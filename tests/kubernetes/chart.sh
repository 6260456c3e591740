# The life of a release with the default values, while a task is due every 100 ms. Part of run.sh.

export AWS_ACCESS_KEY_ID=key AWS_SECRET_ACCESS_KEY=secret AWS_REGION=lab \
    AWS_ENDPOINT=http://$HOST:9000
mkdir -p s3/bucket
helper "$top/.tools/kubernetes/conda/bin/rclone" serve s3 --addr $HOST:9000 --auth-key key,secret s3
helper python3 "$top/tests/kubernetes/receiver.py" serve 8000 starts

# Whether exactly this many pods exist, all ready and all voters:
# `settled COUNT [NAMESPACE RELEASE]`.
settled() {
    local namespace=${2:-sched} release=${3:-sched}
    kubectl -n "$namespace" get pods \
        -l "app.kubernetes.io/name=sched,app.kubernetes.io/instance=$release" -o json |
        jq -e --argjson count "$1" '.items | length == $count and
            all(.metadata.deletionTimestamp == null and .status.containerStatuses[0].ready)' &&
        kubectl -n "$namespace" exec "$release-0" -- schedcli -o json cluster nodes |
        jq -e --argjson count "$1" 'length == $count and all(.role != "LEARNER")'
}

# Runs a change that ends with this many nodes, and judges the starts meanwhile.
undisturbed() {
    local since count=$1; shift
    since=$(date +%s.%N)
    "$@"
    within 180 settled "$count"
    python3 "$top/tests/kubernetes/receiver.py" judge starts "$since"
}

pod_ids() { kubectl -n sched get pod sched-{0,1,2} -o jsonpath='{.items[*].metadata.uid}'; }
leader() { sc -o json cluster nodes | jq -r '.[] | select(.role == "LEADER") | .name'; }

install_and_tick() {
    printed Install
    sc enqueue --name tick --every 100ms --overlap allow --missed all:1000 --keep-finished 10 \
        --http "http://$HOST:8000/"
    within 30 awk 'END { exit NR < 30 }' starts
}

evict_the_leader() {
    local pod id
    pod=$(leader)
    id=$(kubectl -n sched get pod "$pod" -o jsonpath='{.metadata.uid}')
    echo "{\"apiVersion\": \"policy/v1\", \"kind\": \"Eviction\"," \
        "\"metadata\": {\"name\": \"$pod\"}}" |
        kubectl create --raw "/api/v1/namespaces/sched/pods/$pod/eviction" -f -
    within 90 eval "! kubectl -n sched get pods -o json | grep -q $id"
}

delete_each_pod() {
    local number
    for number in 0 1 2; do
        kubectl -n sched delete pod sched-$number
        within 120 settled 3
    done
}

lose_a_volume() {
    local before
    before=$(sc -o json cluster nodes | jq '.[] | select(.name == "sched-1") | .id')
    printed 'A lost volume'
    # As soon as the pod is ready.
    sc -o json cluster nodes |
        jq -e --argjson before "$before" \
            'length == 3 and all(.id != $before and .role != "LEARNER")'
}

scale() {
    local before
    before=$(pod_ids)
    printed Scale "$1"
    [ "$(pod_ids)" = "$before" ]
}

# Two of three pods stop at once, and one of them leads.
down_to_one() {
    [ "$(leader)" != sched-0 ] || sc cluster hand-over
    helm upgrade sched deploy/helm --namespace sched --reuse-values --set nodes.replicas=1 --wait
}

a_node_restarts_without_the_api() {
    local id address
    read -r id address < <(kubectl -n sched get pod sched-2 \
        -o jsonpath='{.status.containerStatuses[0].containerID} {.status.podIP}{"\n"}')

    "$lab" stop apiserver
    trap '"$lab" start apiserver' EXIT

    ctr tasks kill "${id#*//}"
    within 60 eval "! ctr tasks list -q | grep -q ${id#*//}"
    within 60 "$lab" run curl -sf --noproxy '*' "http://$address:7400/readyz"

    "$lab" start apiserver
    within 120 kubectl -n sched get pods
}

large_numbers_stay_whole() {
    echo 'nodes: {settings: {snapshot_entries: 1000000, web_names: [a.example, b.example]}}' \
        >values.yaml
    helm template sched deploy/helm --values values.yaml |
        kubectl apply --dry-run=server -o json -f - |
        jq -e '[.. | objects | select(.name? | IN("SCHED_SNAPSHOT_ENTRIES", "SCHED_WEB_NAMES"))
            | .value] == ["1000000", "a.example,b.example"]'
}

# A pod that was down when it was removed still has its data.
kept_volume_of_a_removed_node() {
    printed Scale 1
    within 120 settled 5

    "$lab" stop scheduler
    trap '"$lab" start scheduler' EXIT
    kubectl -n sched delete pod sched-4
    printed Scale 2
    within 120 settled 3

    "$lab" start scheduler
    printed Scale 1
}

fewer_nodes_are_refused_while_a_pod_is_broken() {
    "$lab" stop scheduler
    trap '"$lab" start scheduler' EXIT
    kubectl -n sched delete pod sched-1
    prints 'sched-1 is not ready' printed Scale 2

    "$lab" start scheduler
    within 120 settled 5
    printed Scale 2
}

back_up_with_the_key() {
    local number
    for number in 0 1 2; do
        kubectl -n sched exec sched-$number -- \
            sh -c 'echo open sesame now >/var/lib/sched/passphrase'
    done
    sc enqueue --wait --queue sched.node --payload \
        '{"backup": "s3://bucket/with-key", "passphrase_file": "/var/lib/sched/passphrase"}'
}

restore() {
    helm uninstall sched --namespace sched --wait
    prints 'data-sched-1 is of an earlier cluster' \
        helm install sched deploy/helm --namespace sched \
        --set nodes.replicas=1,nodes.restoreFrom=s3://bucket/sched

    printed Restore
    within 180 settled 3 restored cron
    prints 'every 100ms' kubectl -n restored exec cron-0 -- schedcli get tick

    local count
    count=$(wc -l <starts)
    within 60 awk -v count="$count" 'END { exit NR <= count }' starts
}

restore_with_the_key() {
    kubectl -n restored create secret generic locked \
        --from-env-file <(cat bucket.env; echo passphrase=open sesame now)
    helm install keyed deploy/helm --namespace restored \
        --set 'nodes.envFrom[0].secretRef.name=locked' \
        --set nodes.replicas=1,nodes.restoreFrom=s3://bucket/with-key --wait

    helm upgrade keyed deploy/helm --namespace restored --reuse-values \
        --set nodes.replicas=3,nodes.restoreFrom= --wait
    within 180 settled 3 restored keyed
    prints 'every 100ms' kubectl -n restored exec keyed-0 -- schedcli get tick

    # Two cores are not enough for the requests of a third release.
    helm uninstall keyed --namespace restored --wait
}

own_key() {
    kubectl -n restored create secret generic mine --from-file cluster.key
    helm install own deploy/helm --namespace restored --set nodes.replicas=1,keySecret=mine --wait
    [ "$(kubectl -n restored exec own-0 -- schedcli -o json cluster keys)" = \
        "$(kubectl -n restored exec cron-0 -- schedcli -o json cluster keys)" ]
    timeout 120 kubectl -n restored exec own-0 -- schedcli enqueue --wait -- true
}

# Workers that are not root run commands only once they have a token in place of the cluster key.
restricted_namespace() {
    local schedcli=(timeout 120 kubectl -n strict exec sched-0 -- schedcli)
    printed Workers 2
    "${schedcli[@]}" enqueue --wait --sample ok

    "${schedcli[@]}" enqueue --name refused --keep-failed 1 -- true
    within 60 prints FAILED "${schedcli[@]}" runs refused

    "${schedcli[@]}" -o json token create workers --role worker | jq -r .token >token
    kubectl -n strict create secret generic sched-worker --from-file=token
    helm upgrade sched deploy/helm --namespace strict --reuse-values \
        --set workers.tokenSecret=sched-worker --wait
    within 120 "${schedcli[@]}" enqueue --wait -- \
        sh -c '[ "$(id -un)" = sched ] && [ ! -e /run/secrets/sched/cluster.key ]'
}

# An old pod, which has no such file, may still take a run.
workers_with_a_token() {
    printed Workers 1
    within 120 sc enqueue --wait -- \
        sh -c 'head -c 1 /run/secrets/sched/token 2>&1 | grep "Permission denied"'
}

check install install_and_tick
check separation commands_are_separate
check other_namespace printed Applications
kubectl delete namespace shop --now --ignore-not-found >/dev/null

check numbers large_numbers_stay_whole
check restart undisturbed 3 printed Restart
check upgrade undisturbed 3 printed Upgrade
check eviction undisturbed 3 evict_the_leader
check deletion undisturbed 3 delete_each_pod
check lost_volume undisturbed 3 lose_a_volume

check helm_3_to_5 undisturbed 5 scale 1
check helm_5_to_3 undisturbed 3 scale 2
check kubectl_3_to_5 undisturbed 5 scale 3
check conflict_5_to_3 undisturbed 3 scale 4
check helm_3_to_1 undisturbed 1 down_to_one
check helm_1_to_3 undisturbed 3 printed Scale 2

check kept_volume undisturbed 5 kept_volume_of_a_removed_node
check refusal undisturbed 3 fewer_nodes_are_refused_while_a_pod_is_broken
check no_api undisturbed 3 a_node_restarts_without_the_api
check worker_token undisturbed 3 workers_with_a_token

check backup undisturbed 3 printed Backup
check backup_with_key back_up_with_the_key
check restore restore
check restore_with_key restore_with_the_key
check own_key own_key
kubectl delete namespace sched restored --now --ignore-not-found >/dev/null

check restricted restricted_namespace
kubectl delete namespace strict --now --ignore-not-found >/dev/null
