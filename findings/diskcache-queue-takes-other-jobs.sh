#!/usr/bin/env bash
# The worker of the queue "mail" also gets the jobs of "mail-2", but not those of "mail-b".
#
# diskcache 5.6.3 (PyPI) stores a job under the name of its queue, a hyphen and a number. A queue is
# the range of keys from `mail-000…` to `mail-999…`, compared as text, and the keys of "mail-2" lie
# in it.
# Expected: each queue returns its own job.
#
# Affects: people who keep several job queues in one diskcache, with names such as "mail" and
# "mail-2". Jobs go to the worker of the wrong queue.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
python3 -m venv py
py/bin/pip install -q diskcache==5.6.3

cat > pull.py <<'END'
from diskcache import Cache

queues = "mail", "mail-2", "mail-b"
with Cache("cache") as cache:
    for queue in queues:
        cache.push(f"job of {queue}", prefix=queue)
    for queue in queues:
        print(queue, list(iter(lambda: cache.pull(prefix=queue)[1], None)))
END

diff <(py/bin/python pull.py) - <<'END'
mail ['job of mail-2', 'job of mail']
mail-2 []
mail-b ['job of mail-b']
END
