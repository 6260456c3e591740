#!/usr/bin/env bash
# asgi-idempotency-header 0.2.0 (PyPI): a request that failed can never be repeated with its key.
#
# Expected: after a crash of the handler, a client repeats its request with the same
# Idempotency-Key, and the handler runs again. An answer is kept for `expiry` seconds; after that
# the key counts as new.
# Seen: a key is marked as pending when it first comes, and the mark is not removed. A repeated
# request gets 409 for ever, after a crash as well as after the expiry.
#
# Affects: people whose jobs retry requests to a service with this middleware. After one crash of
# the handler, every retry with the same key fails.
set -euo pipefail
dir=$(mktemp -d) && trap 'rm -rf "$dir"' EXIT && cd "$dir"
python3 -m venv .
bin/pip install -q --disable-pip-version-check asgi-idempotency-header==0.2.0 redis==8.2.1 fastapi==0.168.3 httpx==0.29.0

bin/python > seen <<'PY'
import asyncio, httpx
from fastapi import FastAPI
from idempotency_header_middleware import IdempotencyHeaderMiddleware
from idempotency_header_middleware.backends import MemoryBackend

app, backend = FastAPI(), MemoryBackend(expiry=60)
app.add_middleware(IdempotencyHeaderMiddleware, backend=backend)
runs = []

@app.post("/run")
async def run():
    runs.append(1)
    if len(runs) == 1:
        raise ConnectionError("the database is away")
    return {"run": len(runs)}

async def main():
    transport = httpx.ASGITransport(app, raise_app_exceptions=False)
    async with httpx.AsyncClient(transport=transport, base_url="http://test") as client:
        async def post(key):
            answer = await client.post("/run", headers={"Idempotency-Key": key})
            print(key, answer.status_code, answer.text)
        await post("crashed")
        await post("crashed")
        await post("expired")
        backend.response_store["expired"]["expiry"] -= 60
        await post("expired")

asyncio.run(main())
PY
diff seen - <<'SEEN' && echo "unchanged"
crashed 500 Internal Server Error
crashed 409 {"detail":"Request already pending for idempotency key 'crashed'"}
expired 200 {"run":2}
expired 409 {"detail":"Request already pending for idempotency key 'expired'"}
SEEN
