"""Client and worker of Temporal for the load `customers`, with the verbs of
programs.js. A job is an activity without a workflow, which is Temporal's cheapest form.
"""

import asyncio
import os
import random
import sys
import time
import uuid
from datetime import timedelta

from temporalio import activity
from temporalio.client import Client
from temporalio.common import Priority
from temporalio.worker import Worker

#: Number of requests that `flood` has under way at once.
FLOOD_REQUESTS_MAX = 20


@activity.defn
async def serve_customer(due: float) -> None:
    started = 1000 * time.time()
    with open(os.environ["BENCH_STARTS"], "a") as starts:
        starts.write(f"{started:.2f} {started - due:.2f}\n")
    await asyncio.sleep(random.uniform(0.05, 0.15))


async def add(client, customer, due):
    await client.start_activity(
        serve_customer,
        due,
        id=str(uuid.uuid4()),
        task_queue="t",
        start_to_close_timeout=timedelta(minutes=1),
        priority=Priority(fairness_key=customer),
    )


async def work(client, slots, _prefetch):
    worker = Worker(
        client,
        task_queue="t",
        activities=[serve_customer],
        max_concurrent_activities=int(slots),
    )
    await worker.run()


async def flood(client, count, customer):
    for first in range(0, int(count), FLOOD_REQUESTS_MAX):
        size = min(FLOOD_REQUESTS_MAX, int(count) - first)
        await asyncio.gather(*(add(client, customer, 0) for _ in range(size)))


async def feed(client, rate, seconds):
    customers = int(os.environ["BENCH_CUSTOMERS"])

    async def send(n):
        await asyncio.sleep(n / int(rate))
        await add(client, f"small-{n % customers}", 1000 * time.time())

    await asyncio.gather(*map(send, range(int(rate) * int(seconds))))


async def main(verb, *arguments):
    client = await Client.connect(f"127.0.0.1:{os.environ['BENCH_PORT']}")
    await {"work": work, "flood": flood, "feed": feed}[verb](client, *arguments)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
