#!/usr/bin/env bash
# "Attempts" are retries, and "retries" are attempts: procrastinate 3.10.0 and taskiq 0.13.0 (PyPI),
# cockatiel 3.2.1 and better-queue 3.8.12 (npm).
#
# Expected: a job that always fails runs three times with "3 attempts", and four times with
# "3 retries".
# Seen: in these four libraries it is the other way round. With better-queue, `maxRetries: 1` means
# no retry.
#
# Affects: people who limit the retries of a job with one of these libraries. A failing job runs
# once more, or once less, than they intend.
set -euo pipefail
dir=$(mktemp -d) && trap 'rm -rf "$dir"' EXIT && cd "$dir"
python3 -m venv . && bin/pip install -q --disable-pip-version-check procrastinate==3.10.0 taskiq==0.13.0
npm install --silent --no-audit --no-fund --prefix . cockatiel@3.2.1 better-queue@3.8.12

bin/python > seen <<'PY'
import asyncio, logging, procrastinate, taskiq
from procrastinate.testing import InMemoryConnector

runs = []

def fail():
    runs.append(1)
    raise ValueError

async def main():
    app = procrastinate.App(connector=InMemoryConnector())
    task = app.task(retry=procrastinate.RetryStrategy(max_attempts=3), name="job")(fail)
    async with app.open_async():
        await task.defer_async()
        for _ in range(6):
            await app.run_worker_async(wait=False, install_signal_handlers=False, listen_notify=False)
    print("procrastinate max_attempts=3:", len(runs), "runs")
    runs.clear()
    broker = taskiq.InMemoryBroker(await_inplace=True).with_middlewares(taskiq.SimpleRetryMiddleware(default_retry_count=3))
    await broker.task(task_name="job", retry_on_error=True)(fail).kiq()
    print("taskiq default_retry_count=3:", len(runs), "runs")

logging.disable()
asyncio.run(main())
PY
node --input-type=module >> seen <<'JS'
import { retry, handleAll } from 'cockatiel';
import Queue from 'better-queue';
let runs = 0;
await retry(handleAll, { maxAttempts: 3 }).execute(() => { runs++; throw new Error(); }).catch(() => {});
console.log('cockatiel maxAttempts 3:', runs, 'runs');
runs = 0;
const queue = new Queue((job, done) => { runs++; done('failed'); }, { maxRetries: 3 });
queue.push({ id: 'job' }).on('failed', () => console.log('better-queue maxRetries 3:', runs, 'runs'));
JS
diff seen - <<'SEEN' && echo "unchanged"
procrastinate max_attempts=3: 4 runs
taskiq default_retry_count=3: 3 runs
cockatiel maxAttempts 3: 4 runs
better-queue maxRetries 3: 3 runs
SEEN
