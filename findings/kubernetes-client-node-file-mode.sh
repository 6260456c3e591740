#!/usr/bin/env bash
# @kubernetes/client-node 1.4.0 (npm) and kubernetes 37.0.3 (PyPI): no octal file mode works in both
# official clients.
#
# Expected: `defaultMode: 0400`, as in the documentation of Kubernetes, lets only the owner read a
# Secret, whichever client sends the manifest.
# Seen: the client for JavaScript reads YAML 1.2, and sends the decimal number 400, which is octal
# 0620. `0o400` is right there, but the client for Python reads YAML 1.1, and refuses it as text.
# Only the decimal number 256 works in both.
#
# Affects: operators who create CronJobs from manifests with these clients. A mounted secret gets
# the wrong permissions, or the manifest is refused.
set -euo pipefail
dir=$(mktemp -d) && trap 'rm -rf "$dir"' EXIT && cd "$dir"
python3 -m venv . && bin/pip install -q --disable-pip-version-check kubernetes==37.0.3
npm install --silent --no-audit --no-fund --prefix . @kubernetes/client-node@1.4.0

cat > read.py <<'PY'
import sys
from kubernetes import client, utils

class Api(client.ApiClient):
    def call_api(self, method, url, header_params=None, body=None, *_, **__):
        secret = body["spec"]["jobTemplate"]["spec"]["template"]["spec"]["volumes"][0]["secret"]
        sys.exit(print("Python sends", repr(secret["defaultMode"])))

try:
    utils.create_from_yaml(Api(), "job.yaml")
except ValueError as error:
    print("Python refuses it:", error.errors()[0]["msg"])
PY
cat > read.mjs <<'JS'
import { loadYaml } from '@kubernetes/client-node';
import { readFileSync } from 'node:fs';
const job = loadYaml(readFileSync('job.yaml', 'utf8'));
console.log('JavaScript sends', job.spec.jobTemplate.spec.template.spec.volumes[0].secret.defaultMode);
JS
for mode in 0400 0o400; do
    cat > job.yaml <<YAML
apiVersion: batch/v1
kind: CronJob
metadata: {name: backup}
spec:
  schedule: "0 3 * * *"
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers: [{name: backup, image: backup}]
          volumes: [{name: key, secret: {secretName: key, defaultMode: $mode}}]
YAML
    echo "defaultMode: $mode" && bin/python read.py && node read.mjs
done > seen
diff seen - <<'SEEN' && echo "unchanged"
defaultMode: 0400
Python sends 256
JavaScript sends 400
defaultMode: 0o400
Python refuses it: Input should be a valid integer
JavaScript sends 256
SEEN
