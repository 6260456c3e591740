"""The types of the messages to the cluster, and between a worker's processes."""

import json
from collections.abc import Mapping, Sequence
from types import NoneType, UnionType
from typing import Any, Literal, get_args, get_origin, get_type_hints, is_typeddict

import pytest
from clusters import REPOSITORY

from sched_client._internal import protocol
from sched_client._internal.process.messages import (
    Drain,
    MessageReader,
    Output,
    RelayOutbox,
    Stop,
    encode_message,
)

OPENAPI = json.loads((REPOSITORY / "docs/openapi.json").read_text())
SCHEMAS = OPENAPI["components"]["schemas"]
JSON_TYPES = {
    str: "string",
    int: "integer",
    float: "integer",
    bool: "boolean",
    list: "array",
    Sequence: "array",
    dict: "object",
    Mapping: "object",
}


def request_schema(path: str) -> dict[str, Any]:
    body = OPENAPI["paths"][path]["post"]["requestBody"]
    return body["content"]["application/json"]["schema"]


def assert_fits(hint: Any, schema: dict[str, Any], place: str) -> None:
    """Compares a type hint, and the types inside of it, with a JSON Schema."""
    if "$ref" in schema:
        schema = SCHEMAS[schema["$ref"].rpartition("/")[2]]
    if get_origin(hint) is UnionType:
        (hint,) = set(get_args(hint)) - {NoneType}

    if is_typeddict(hint):
        assert_fields_fit(hint, schema)
    elif get_origin(hint) is Literal:
        assert set(get_args(hint)) == set(schema["enum"]), place
    elif hint is Any:
        assert "type" not in schema, place
    else:
        json_type = JSON_TYPES[get_origin(hint) or hint]
        assert schema["type"] in (json_type, [json_type, "null"]), place
        if json_type == "array":
            assert_fits(get_args(hint)[0], schema["items"], place)


def assert_fields_fit(kind: Any, schema: dict[str, Any]) -> None:
    for name, hint in get_type_hints(kind).items():
        place = f"{kind.__name__}.{name}"
        assert name in schema["properties"], place
        assert_fits(hint, schema["properties"][name], place)


@pytest.mark.parametrize(
    ("kind", "path"),
    [(protocol.PollRequest, "/poll"), (protocol.StepRequest, "/runs/{run}/steps")],
)
def test_a_request_has_the_fields_of_the_api(kind: Any, path: str) -> None:
    schema = request_schema(path)
    assert_fields_fit(kind, schema)
    assert set(schema["required"]) <= get_type_hints(kind).keys()


@pytest.mark.parametrize(
    ("kind", "name"),
    [
        (protocol.PollResponse, "PollAnswer"),
        (protocol.Assignment, "AttemptToStart"),
        (protocol.WrittenStep, "WrittenStep"),
        (protocol.ListedStep, "StepView"),
        (protocol.Subtask, "SubtaskView"),
    ],
)
def test_a_response_relies_only_on_fields_of_the_api(kind: Any, name: str) -> None:
    schema = SCHEMAS[name]
    assert_fields_fit(kind, schema)
    assert kind.__required_keys__ <= set(schema["required"])


def test_messages_keep_their_classes_and_an_interrupted_one_is_skipped() -> None:
    sent = [Drain(), RelayOutbox(), Stop("1:1@2.0", "two\nlines")]
    interrupted = encode_message(Output("1:1@2.0", "text", 4))[:-5]
    stream = interrupted + b"".join(map(encode_message, sent))

    reader = MessageReader()
    received = reader.feed(stream[:-9]) + reader.feed(stream[-9:])

    # Named tuples with the same values are equal, whatever their classes are.
    assert list(map(repr, received)) == list(map(repr, sent))
