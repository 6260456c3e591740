# The kustomizations, and tasks that run Jobs. Part of run.sh.

install_manifests() {
    kubectl apply -k deploy/kubernetes
    kubectl -n sched rollout status statefulset/sched --timeout 5m
    kubectl -n sched rollout status deployment/sched-worker --timeout 5m
    kubectl apply -k deploy/kubernetes/jobs
    kubectl apply --dry-run=server -k deploy/kubernetes/workers/autoscaling
    kubectl -n sched rollout status deployment/sched-job-worker --timeout 5m
}

# Submits a Job: `job NAME SCRIPT [JQ FILTER ON THE POD'S SPEC [ARGUMENT…]]`.
job() {
    local manifest
    manifest=$(jq -nc --arg script "$2" 'def container($name; $script):
            {name: $name, image: "busybox:1", command: ["sh", "-c", $script],
            resources: {requests: {cpu: "10m"}}};
        {spec: {template: {spec: ({containers: [container("main"; $script)]} | '"${3:-.}"')}}}')
    sc enqueue --name "$1" --keep-failed 10 "${@:4}" --kubernetes "$manifest"
}

# Waits until the run of a task has ended with a state, and a reason that matches:
# `ends NAME STATE [PATTERN [SECONDS]]`.
ends() {
    within "${4:-90}" eval "sc -o json runs $1 |
        jq -e '.[0].state | IN(\"FINISHED\", \"FAILED\", \"LOST\", \"TERMINATED\")' >/dev/null"
    sc -o json runs "$1" |
        jq -e --arg state "$2" --arg reason "${3:-}" \
            '.[0] | debug | .state == $state and (.reason // "" | test($reason))'
}

# What keeps a pod from starting, and what Kubernetes says about it.
declare -A STUCK=(
    [image]='.containers[0].image = "missing:1" | .containers[0].imagePullPolicy = "Never"'
    [account]='.serviceAccountName = "missing"'
    [volume]='.volumes = [{name: "v", secret: {secretName: "missing"}}]
        | .containers[0].volumeMounts = [{name: "v", mountPath: "/v"}]'
    [variable]='.containers[0].envFrom = [{secretRef: {name: "missing"}}]'
    [policy]='.hostNetwork = true'
    [second]='.containers += [container("a"; "true")
        | .image = "missing:1" | .imagePullPolicy = "Never"]'
)
declare -A REASON=(
    [image]=ErrImageNeverPull
    [account]='serviceaccount .*missing.* not found'
    [volume]='FailedMount.*missing'
    [variable]='secret .*missing.* not found'
    [policy]='violates PodSecurity'
    [second]=ErrImageNeverPull
)

stuck_jobs_say_why() {
    local name
    for name in "${!STUCK[@]}"; do job "$name" true "${STUCK[$name]}"; done
    job unscheduled true '.nodeSelector = {disk: "none"}'

    for name in "${!STUCK[@]}"; do
        within 90 prints "the pod has not started: .*${REASON[$name]}" sc explain "$name"
        sc -o json runs "$name" |
            jq -e --arg reason "${REASON[$name]}" '.[0].progress.message | test($reason)'
    done
    within 90 prints 'the pod has not started: Unschedulable' sc runs unscheduled

    local address token
    address=$(kubectl -n sched get pod sched-0 -o jsonpath='{.status.podIP}') \
        token=$(sc token create dashboard --role viewer --program)
    prints 'the pod has not started: Unschedulable' "$lab" run curl -sk --noproxy '*' \
        -H "Authorization: Bearer $token" \
        "https://$address:7400/ui/runs/$(sc -o json get unscheduled | jq -r .id):1"
}

stuck_jobs_fail_and_are_deleted() {
    local name
    for name in "${!STUCK[@]}"; do
        ends "$name" FAILED "has not started within 5m: .*${REASON[$name]}" 400
    done
    kubectl -n sched-jobs get jobs -o json |
        jq -e '[.items[] | select(.status.conditions == null and
            (.spec.template.spec.containers[0].command[2] == "true"))] | length == 1'

    kubectl label node lab disk=none
    ends unscheduled FINISHED
}

results() {
    job success 'echo "run $SCHED_RUN"'
    job code 'echo broken; exit 3'
    job init true '.initContainers = [container("i"; "echo migration failed; exit 9")]'
    job other 'echo of main' '.containers += [container("a"; "echo of a; exit 4")]'
    job sidecar 'echo done' \
        '.initContainers = [container("s"; "trap \"exit 1\" TERM; sleep 999 & wait")
            | .restartPolicy = "Always"]'
    job program true '.containers[0].command = ["missing"]'
    job misspelt true '.containers[0].envs = []'
    job late 'sleep 999' '.terminationGracePeriodSeconds = 1' --time-limit 10s

    ends success FINISHED
    prints 'run [0-9]+:1' sc logs success
    ends code FAILED '^exit code 3$'
    ends init FAILED '^init container i: exit code 9$'
    prints 'migration failed' sc logs init
    ends other FAILED '^container a: exit code 4$'
    prints 'of main.of a' sc logs other
    ends sidecar FINISHED
    ends program FAILED 'StartError.*missing'
    ends misspelt FAILED 'unknown field .*envs'
    ends late FAILED 'time limit'
}

a_deleted_pod_is_not_replaced() {
    job deleted 'echo started; sleep 999' '.terminationGracePeriodSeconds = 1'
    within 90 prints started sc logs deleted

    local run
    run=$(sc -o json get deleted | jq -r .id)-1
    kubectl -n sched-jobs delete pod -l "sched.run=$run"
    ends deleted FAILED 'deleted or evicted|exit code 137'
    [ -z "$(kubectl -n sched-jobs get pods -l "sched.run=$run" -o name)" ]
}

an_evicted_try_is_repeated_and_a_cancelled_job_is_deleted() {
    job evicted 'echo started; sleep 999' '.terminationGracePeriodSeconds = 1' --tries 2 \
        --retry-delay 1s
    within 90 prints started sc logs evicted

    local id pod
    id=$(sc -o json get evicted | jq -r .id)
    pod=$(kubectl -n sched-jobs get pods -l "sched.run=$id-1" \
        -o jsonpath='{.items[0].metadata.name}')
    echo "{\"apiVersion\": \"policy/v1\", \"kind\": \"Eviction\"," \
        "\"metadata\": {\"name\": \"$pod\"}}" |
        kubectl create --raw "/api/v1/namespaces/sched-jobs/pods/$pod/eviction" -f -
    within 90 eval "kubectl -n sched-jobs get pods -l sched.run=$id-1 --no-headers |
        grep -v $pod | grep Running"

    sc cancel "$id:1"
    ends evicted TERMINATED
    within 90 prints 'No resources found' kubectl -n sched-jobs get pods -l "sched.run=$id-1"
}

a_job_outlives_its_workers() {
    job long 'echo first; until [ -e /tmp/end ]; do sleep 1; done; echo last' . \
        --delivery at-most-once
    within 90 prints first sc logs long

    local pod
    pod=$(kubectl -n sched-jobs get pods \
        -l "sched.run=$(sc -o json get long | jq -r .id)-1" -o name)
    kubectl -n sched delete pods -l app.kubernetes.io/name=sched-job-worker
    kubectl -n sched-jobs exec "$pod" -- touch /tmp/end || true
    ends long FINISHED
    prints '^first.last$' sc logs long
}

LONG_SCRIPT='say start; sleep 75 & wait; say end'
# CronJobs by name: changes of the specification, the script of the pod, and which of its events are
# compared.
declare -A CRON_JOBS=(
    [allow]=".|$LONG_SCRIPT|0:3"
    [forbid]='.concurrencyPolicy = "Forbid"|'"$LONG_SCRIPT|0:3"
    [replace]='.concurrencyPolicy = "Replace"|'"$LONG_SCRIPT|0:4"
    [every]='.schedule = "@every 20s"|say start|1:3'
    [retry]='.jobTemplate.spec.backoffLimit = 1|say start; exit 1|0:5'
    [deadline]='.jobTemplate.spec.activeDeadlineSeconds = 20|'"$LONG_SCRIPT|0:4"
)

# Gives the same manifests to the controller of Kubernetes and to the import. Their pods report
# events to the receiver.
start_cron_jobs() {
    local name change script say
    for name in "${!CRON_JOBS[@]}"; do
        IFS='|' read -r change script _ <<<"${CRON_JOBS[$name]}"
        say="side=\${SCHED_RUN:+imported}; "
        say+="say() { wget -qO- http://$HOST:8001/$name/\${side:-original}/\$1; }; "
        say+="trap 'say stopped; exit 1' TERM"
        jq -n --arg name "cron-$name" --arg script "$say; $script" '{apiVersion: "batch/v1",
            kind: "CronJob", metadata: {name: $name, namespace: "sched-jobs"},
            spec: ({schedule: "* * * * *", jobTemplate: {spec: {backoffLimit: 0,
                template: {spec: {restartPolicy: "Never",
                containers: [{name: "main", image: "busybox:1",
                    command: ["sh", "-c", $script]}]}}}}} | '"$change"')}'
    done | jq -s '{apiVersion: "v1", kind: "List", items: .}' >cron-jobs.json

    # Both must begin within one minute.
    within 60 eval '[ "$(date +%-S)" -lt 45 ]'
    kubectl create -f cron-jobs.json
    kubectl -n sched exec -i sched-0 -- schedcli import kubernetes - --apply <cron-jobs.json
}

imported_cron_jobs_behave_like_the_originals() {
    local name
    for name in "${!CRON_JOBS[@]}"; do
        within 240 eval 'sleep 3; python3 "$top/tests/kubernetes/receiver.py"' \
            'compare events "$name" "${CRON_JOBS[$name]##*|}"'
    done

    kubectl delete -f cron-jobs.json
    for name in "${!CRON_JOBS[@]}"; do sc dequeue --namespace sched-jobs "cron-$name"; done
}

# A node or a worker for Jobs that takes commands would get this one.
a_command_waits_for_the_workers() {
    kubectl -n sched scale deployment/sched-worker --replicas 0
    within 90 prints 'No resources found' kubectl -n sched get pods \
        -l app.kubernetes.io/name=sched-worker
    sc enqueue --name waiting -- sh -c 'hostname | grep ^sched-worker-'
    kubectl -n sched scale deployment/sched-worker --replicas 2
    ends waiting FINISHED
}

# Whether new pods of the workers connect and run a command.
new_workers_run_a_command() {
    kubectl -n sched delete pods -l app.kubernetes.io/name=sched-worker
    timeout 120 kubectl -n sched exec sched-0 -- schedcli enqueue --wait -- true
}

workers_follow_a_new_key() {
    sc cluster rotate-key
    within 60 eval "sc -o json cluster keys | jq -e '.waiting_for == []'"
    new_workers_run_a_command

    sc cluster rotate-key --now --yes
    within 60 eval "sc -o json cluster keys | jq -e '.waiting_for == []'"
    printed 'A new key'
    new_workers_run_a_command
    job rotated true
    ends rotated FINISHED
}

helper python3 "$top/tests/kubernetes/receiver.py" serve 8001 events

check manifests install_manifests
check separation commands_are_separate
check no_workers a_command_waits_for_the_workers
check stuck_jobs stuck_jobs_say_why
check results results
check deleted_pod a_deleted_pod_is_not_replaced
check evicted_pod an_evicted_try_is_repeated_and_a_cancelled_job_is_deleted
check cron_jobs_start start_cron_jobs
check cron_jobs imported_cron_jobs_behave_like_the_originals
check stuck_jobs_fail stuck_jobs_fail_and_are_deleted
check lost_workers a_job_outlives_its_workers
check new_key workers_follow_a_new_key
kubectl delete namespace sched sched-jobs --now --ignore-not-found >/dev/null
