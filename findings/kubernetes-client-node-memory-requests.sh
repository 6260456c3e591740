#!/usr/bin/env bash
# Two containers that request 100 MiB each are counted as 1100 MiB.
#
# topPods() of @kubernetes/client-node 1.4.0 (npm) adds the request of the second to the limit of
# the first, here 1000 MiB. If any container of the cluster requests 1.5Gi, it lists no pod at all,
# because it reads only whole numbers of a unit. kubernetes 37.0.3 (PyPI), the official client for
# Python, reads that amount.
# Expected: 200, and 1536.
#
# Affects: operators who plan the memory for their jobs' pods with topPods(). They see too high a
# request, or no pod at all.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q kubernetes==37.0.3
npm install --silent --prefix . @kubernetes/client-node@1.4.0

cat > requests.mjs <<'END'
import { topPods } from "@kubernetes/client-node";

const container = (request, limit) => ({ resources: { requests: { memory: request }, limits: { memory: limit } } });
for (const containers of [[container("100Mi", "1000Mi"), container("100Mi", "1000Mi")], [container("1.5Gi", "2Gi")]]) {
  const pods = { listPodForAllNamespaces: async () => ({ items: [{ metadata: { name: "report" }, spec: { containers } }] }) };
  try {
    const [pod] = await topPods(pods, { getPodMetrics: async () => ({ items: [] }) });
    console.log(Number(pod.Memory.RequestTotal) / 2 ** 20);
  } catch (error) {
    console.log(error.message);
  }
}
END

cat > read.py <<'END'
from kubernetes.utils import parse_quantity

print(int(parse_quantity("1.5Gi")) // 2**20)
END

diff <(node requests.mjs && py/bin/python read.py) - <<'END'
1100
Cannot convert 1.5 to a BigInt
1536
END
