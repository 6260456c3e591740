"""A call of every route of the HTTP API, on a new node, through clients that are
generated from its description.

calls.py python URL       makes them with the package `generated`, from
                          openapi-python-client
calls.py typescript URL   prints a program that makes them with openapi-fetch
calls.py routes           only checks that every route has a call
"""

import importlib
import json
import os
import pathlib
import re
import sys
import typing

TASK = {"schedule": {"every": "1h"}, "action": {"sample": "ok"}}
JOB = {"name": "shop.a", "schedule": {"every": "1h"}, "action": {"queue": "shop"}}
PATH = {
    "task": "a",
    "run": "1:1",
    "calendar": "c",
    "namespace": "n",
    "secret": "s",
    "node": "7",
    "worker": "node1",
    "token": 999,
    "provider": "p",
}
PATH |= {"app": "shop", "queue": "q", "channel": "chat", "problem": "failing:999"}
POLL = {"worker": "w", "instance": "7" * 32, "queues": ["q"], "slots": 1}

OK = True
REFUSED = False
# Method, path, body, query, and whether the node accepts it. A single node refuses
# changes of its members.
CALLS = [
    ("post", "/tasks", {**TASK, "name": "a"}, {}, OK),
    ("post", "/batch", [TASK, {**TASK, "name": "a"}], {}, OK),
    ("put", "/tasks/{task}", TASK, {}, OK),
    ("patch", "/tasks/{task}", {"description": "changed"}, {}, OK),
    ("post", "/tasks/{task}/run", {}, {}, OK),
    ("get", "/runs/{run}", None, {"wait": "30s"}, OK),
    *[
        ("get", f"/runs/{{run}}/{part}", None, {}, OK)
        for part in ("explain", "output", "steps")
    ],
    *[
        ("get", f"/tasks/{{task}}{part}", None, {}, OK)
        for part in ("", "/explain", "/ledger", "/next", "/revisions", "/runs")
    ],
    (
        "post",
        "/runs/{run}/steps",
        {"attempt": "unknown", "name": "all", "calls": [{"job": JOB["name"]}]},
        {},
        REFUSED,
    ),
    ("post", "/runs/{run}/answer", {"name": "approval", "value": True}, {}, REFUSED),
    ("post", "/steps", [{"attempt": "1:1@1.0", "name": "one", "value": 1}], {}, OK),
    ("post", "/runs/{run}/wake", {"name": "pause"}, {}, REFUSED),
    ("delete", "/runs/{run}", None, {}, REFUSED),
    ("post", "/runs/{run}/resolve", {"as": "failed"}, {}, REFUSED),
    ("post", "/runs/{run}/cancel", None, {}, REFUSED),
    ("post", "/runs/{run}/retry", None, {}, REFUSED),
    ("post", "/runs/cancel", None, {"task": "a"}, OK),
    ("post", "/runs/retry", None, {"task": "a"}, OK),
    (
        "post",
        "/tasks/{task}/backfill",
        {"from": "2020-01-01T00:00:00Z", "to": "2020-01-01T02:00:00Z"},
        {},
        OK,
    ),
    ("post", "/tasks/{task}/move", {"in": "2h"}, {}, OK),
    ("post", "/tasks/{task}/pause", {"note": "why"}, {}, OK),
    ("post", "/tasks/{task}/resume", None, {}, OK),
    ("post", "/tasks/{task}/cancel", None, {}, OK),
    ("put", "/calendars/{calendar}", {"days": ["2030-01-01"], "tz": "UTC"}, {}, OK),
    ("get", "/calendars/{calendar}", None, {}, OK),
    ("put", "/namespaces/{namespace}", {"tasks_max": 5}, {}, OK),
    ("put", "/secrets/{secret}", {"value": "open sesame"}, {}, OK),
    (
        "put",
        "/sso/{provider}",
        {
            "issuer": "none",
            "client_id": "c",
            "rules": [{"claims": {"a": "b"}, "role": "viewer"}],
        },
        {},
        REFUSED,
    ),
    ("get", "/sso", None, {}, OK),
    ("delete", "/sso/{provider}", None, {}, REFUSED),
    ("put", "/apps/{app}/tasks", [JOB], {"version": "1"}, OK),
    (
        "post",
        "/calls",
        [{"job": JOB["name"], "args": {"order": 7}, "key": "k"}],
        {},
        OK,
    ),
    (
        "post",
        "/tasks/{task}/answer",
        {"name": "approval", "value": True, "key": "k"},
        {},
        OK,
    ),
    ("post", "/tasks/{task}/group-keys", {"group_key": "acme", "weight": 2}, {}, OK),
    ("get", "/tasks/{task}/group-keys", None, {}, OK),
    ("post", "/calls/cancel", {"external_id": "order-7"}, {}, OK),
    *[
        ("post", f"/tasks/{{task}}/calls/{verb}", None, {}, OK)
        for verb in ("retry", "dismiss", "cancel")
    ],
    ("post", "/tasks", {"action": {"queue": "q", "payload": {"width": 640}}}, {}, OK),
    *[("post", "/poll", {**POLL, "seq": seq}, {}, OK) for seq in (1, 2)],
    ("get", "/queues", None, {}, OK),
    *[
        ("post", f"/queues/{{queue}}/{verb}", None, {}, OK)
        for verb in ("retry", "dismiss")
    ],
    ("post", "/channels/{channel}/test", None, {}, REFUSED),
    (
        "put",
        "/channels/{channel}",
        {"address": "https://chat.example.org/hook"},
        {},
        OK,
    ),
    ("get", "/channels", None, {}, OK),
    ("delete", "/channels/{channel}", None, {}, OK),
    ("delete", "/problems/{problem}", None, {}, REFUSED),
    ("post", "/tokens", {"name": "t", "role": "viewer"}, {}, OK),
    ("patch", "/config", {"tries": 2}, {}, OK),
    ("post", "/workers/{worker}/drain", {}, {}, OK),
    ("post", "/workers/{worker}/undrain", None, {}, OK),
    ("delete", "/workers/{worker}", None, {}, REFUSED),
    ("post", "/scheduler/shutdown", {}, {}, OK),
    ("post", "/tasks", TASK, {}, OK),
    *[
        ("get", f"/{name}", None, {}, OK)
        for name in (
            "audit calendars check config namespaces nodes openapi.json runs secrets "
            "spool status tasks tokens trust workers"
        ).split()
    ],
    ("delete", "/spool", None, {}, OK),
    ("post", "/scheduler/start", None, {}, OK),
    ("post", "/scheduler/reset-clock", None, {}, REFUSED),
    ("post", "/nodes/hand-over", {"from": "7"}, {}, OK),
    ("post", "/nodes/{node}/replace", {"new": "8"}, {}, REFUSED),
    *[
        ("post", f"/nodes/{{node}}/{verb}", None, {}, REFUSED)
        for verb in ("promote", "demote")
    ],
    ("delete", "/nodes/{node}", None, {}, REFUSED),
    ("delete", "/tokens/{token}", None, {}, REFUSED),
    # The generated clients read an answer to its end, and a stream has none.
    ("get", "/watch", None, {"task": "missing"}, REFUSED),
    *[
        ("delete", path, None, {}, OK)
        for path in (
            "/tasks/{task}/history",
            "/tasks/{task}",
            "/calendars/{calendar}",
            "/secrets/{secret}",
        )
    ],
    ("delete", "/namespaces/{namespace}", None, {}, OK),
    ("post", "/trust/rotate", {}, {}, OK),
]

description = json.loads(
    (pathlib.Path(__file__).parents[2] / "docs/openapi.json").read_text()
)["paths"]
uncalled = {(method, path) for path in description for method in description[path]} - {
    call[:2] for call in CALLS
}
assert not uncalled, f"routes without a call: {uncalled}"


def in_path(path):
    values = (
        {**PATH, "task": JOB["name"]}
        if "/calls/" in path or path.endswith(("/answer", "/group-keys"))
        else PATH
    )
    return {name: values[name] for name in re.findall(r"{(\w+)}", path)}


def model(annotation, body):
    """Returns the body as the class that the generated function expects."""
    if isinstance(body, list):
        return [model(annotation, item) for item in body]
    return next(
        kind
        for kind in (annotation, *typing.get_args(annotation))
        if hasattr(kind, "from_dict")
    ).from_dict(body)


def python(url):
    client = importlib.import_module("generated").AuthenticatedClient(
        url, os.environ["SCHED_TOKEN"], verify_ssl="cluster.crt"
    )

    wrong = []
    for method, path, body, query, is_ok in CALLS:
        function = importlib.import_module(
            f"generated.api.default.{description[path][method]['operationId']}"
        ).sync_detailed
        arguments = {**in_path(path), **query}
        if body is not None:
            arguments["body"] = model(typing.get_type_hints(function)["body"], body)

        answer = function(client=client, **arguments)
        is_problem = type(answer.parsed).__name__ == "HttpError"
        if (
            (answer.status_code < 300) != is_ok
            or is_problem == is_ok
            or answer.parsed is None
        ):
            wrong.append(
                f"{method} {path}: {answer.status_code} {answer.content[:300]}"
            )

    sys.exit("\n".join(wrong) or None)


def typescript(url):
    print('import createClient from "openapi-fetch";')
    print('import type { paths } from "./api.js";')
    headers = {"authorization": f"Bearer {os.environ['SCHED_TOKEN']}"}
    settings = json.dumps({"baseUrl": url, "headers": headers})
    print(f"const client = createClient<paths>({settings});")

    for method, path, body, query, is_ok in CALLS:
        options = {
            "params": {
                name: part
                for name, part in (("path", in_path(path)), ("query", query))
                if part
            },
            "parseAs": "text",
        }
        if body is not None:
            options["body"] = body

        call = f'await client.{method.upper()}("{path}", {json.dumps(options)})'
        print(
            f"if (({call}).response.ok !== {json.dumps(is_ok)}) "
            f'throw new Error("{method} {path}");'
        )

        if path == "/batch":
            submit = f'await client.POST("/tasks", {json.dumps({"body": TASK})})'
            print(f"const id: number | undefined = ({submit}).data?.id;")
            print('if (!id) throw new Error("no id");')


if sys.argv[1] != "routes":
    {"python": python, "typescript": typescript}[sys.argv[1]](sys.argv[2])
