#!/usr/bin/env bash
# Writes the manifests of the kustomizations from the Helm chart, into this folder or the one given.
set -euo pipefail

deploy=$(dirname "${BASH_SOURCE[0]}")/..
out=${1:-$deploy/kubernetes}
PATH=$PATH:$deploy/../.tools/bin

# Writes one manifest, without Helm's labels and the image's tag: `render FILE HELM_FLAG…`.
render() {
    local file=$out/$1
    shift
    local dropped='^(# Source: | *(helm.sh/chart|app.kubernetes.io/(managed-by|version)): | *$)'

    mkdir -p "${file%/*}"
    {
        echo '# Written by deploy/kubernetes/generate.sh. Change deploy/helm instead.'
        helm template sched "$deploy/helm" --namespace sched "$@" |
            grep -Ev "$dropped" |
            sed -E 's/(image: sched):.*/\1/'
    } >"$file"
}

render nodes.yaml --set workers.enabled=false
render workers/deployment.yaml --show-only templates/workers.yaml
render workers/autoscaling/autoscaler.yaml --set workers.autoscaling.enabled=true \
    --show-only templates/autoscaler.yaml
