"""The driver's job `steps`, which interprets a program. It is `async`, so that many
calls share a process.
"""

import asyncio
import json
from typing import Any

from sched_client import GiveUp, steps


def install(job, folder, record):
    @job(name="steps", tries=3, retry_delay="200ms")
    async def interpret(tag: str, program: list) -> list:
        record("attempt", tag)
        newer = folder / f"program-{tag}"
        if newer.exists():
            program = json.loads(newer.read_text())
        return [await perform(operation, tag) for operation in program]

    async def pass_gate(gate):
        while not (folder / gate).exists():
            await asyncio.sleep(0.02)

    async def work(operation, tag):
        name = operation["run"]
        record(name, tag)

        if "gate" in operation:
            await pass_gate(operation["gate"])
        if operation.get("nested"):
            await steps.arun("inner", asyncio.sleep, 0)

        events = (folder / "events").read_text().splitlines()
        if events.count(f"{name} {tag}") <= operation.get("fail", 0):
            error_class = GiveUp if operation.get("give_up") else RuntimeError
            raise error_class("boom")

        if operation.get("key"):
            return steps.key
        if "size" in operation:
            return "x" * operation["size"]
        return operation.get("value", name)

    async def perform(operation, tag):
        match operation:
            case {"run": name, "limit": limit}:
                with steps.time_limit(limit):
                    return await steps.arun(name, work, operation, tag)
            case {"run": name}:
                return await steps.arun(name, work, operation, tag)
            case {"sleep": name, "for": duration}:
                return await steps.asleep(name, duration)
            case {"wait": name, **options}:
                return await steps.await_answer(name, **options)
            case {"gather": name, "programs": programs}:
                calls = [
                    interpret.prepare(f"{tag}.{n}", program)
                    for n, program in enumerate(programs)
                ]
                return await steps.agather(name, calls)
            case {"all": operations}:
                return await asyncio.gather(*(perform(one, tag) for one in operations))
            case {"each": operations}:
                return [await perform(one, tag) for one in operations]
            case {"if": condition, "then": chosen, "else": other}:
                is_true = await perform(condition, tag)
                return await perform(chosen if is_true else other, tag)
            case {"do": body, "finally": last}:
                try:
                    return await perform(body, tag)
                finally:
                    await perform(last, tag)
            case {"any": name, "names": names, "timeout": timeout}:
                hints = dict.fromkeys(names, Any)
                return list(await steps.await_any(name, hints, timeout=timeout))
            case {"patched": name}:
                return await steps.apatched(name)
            case {"gate": gate}:
                record(f"gate-{gate}", tag)
                return await pass_gate(gate)

        try:
            return await perform(operation["try"], tag)
        except Exception as error:
            caught = {"caught": type(error).__name__}
            if getattr(error, "errors", None):
                caught.update(results=error.results, errors=error.errors)
            return caught
