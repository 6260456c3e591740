"""Stores the value of a step so that it comes back as itself.

Three forms are tried in this order:

1. The JSON of the function's return hint, if reading it gives the same value again. It
   lets Pydantic check an old value against new code.
2. JSON in which each part that JSON lacks is *tagged* with its type, as in
   ``{"$type": "uuid", "value": "…"}``.
3. A placeholder. The step still counts as done, and only a use of its value fails.

A stored value can name a class. That never imports a module, and only models,
dataclasses, named tuples and enumerations are built.
"""

import base64
import dataclasses
import math
import sys
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any, NoReturn
from uuid import UUID
from zoneinfo import ZoneInfo

from pydantic import BaseModel

from ..context import GiveUp
from ..job import JOBS, Handle
from .encoding import UNSTORED, Codec, check_json, check_size, fields_of
from .failures import shorten

TAG = "$type"

_Converter = Callable[[Any], Any]


def _write_datetime(value: datetime) -> list[str | None]:
    return [value.isoformat(), getattr(value.tzinfo, "key", None)]


def _read_datetime(parts: list[str]) -> datetime:
    text, zone = parts
    value = datetime.fromisoformat(text)
    return value.astimezone(ZoneInfo(zone)) if zone else value


def _tag_all(items: Any) -> list[Any]:
    return [_tag(item) for item in items]


def _untag_all(items: list[Any]) -> list[Any]:
    return [untag(item) for item in items]


#: For each type that JSON lacks: its tag, and the functions that write and read it.
_FORMS: dict[type, tuple[str, _Converter, _Converter]] = {
    datetime: ("datetime", _write_datetime, _read_datetime),
    date: ("date", date.isoformat, date.fromisoformat),
    time: ("time", time.isoformat, time.fromisoformat),
    timedelta: (
        "timedelta",
        lambda value: [value.days, value.seconds, value.microseconds],
        lambda parts: timedelta(*parts),
    ),
    Decimal: ("decimal", str, Decimal),
    UUID: ("uuid", str, UUID),
    float: ("float", str, float),
    type(Path()): ("path", str, Path),
    bytes: ("bytes", lambda value: base64.b64encode(value).decode(), base64.b64decode),
    tuple: ("tuple", _tag_all, lambda items: tuple(_untag_all(items))),
    set: ("set", _tag_all, lambda items: set(_untag_all(items))),
    frozenset: ("frozenset", _tag_all, lambda items: frozenset(_untag_all(items))),
    dict: (
        "dict",
        lambda value: [_tag_all(pair) for pair in value.items()],
        lambda pairs: dict(map(_untag_all, pairs)),
    ),
    Handle: (
        "handle",
        lambda handle: [handle.job.task_name, handle.id],
        lambda parts: JOBS[parts[0]].handle(parts[1]),
    ),
}
_READERS = {name: read for name, _, read in _FORMS.values()}


class Unstored:
    """Stands for a value that could not be stored. Each use raises ``GiveUp``."""

    def __init__(self, step: str, reason: str) -> None:
        self._message = f"step {step!r} is done, but its value is not stored: {reason}"

    def __repr__(self) -> str:
        return f"<{self._message}>"

    def __getattr__(self, name: str) -> NoReturn:
        # Libraries probe all kinds of objects for private attributes.
        if name.startswith("_"):
            raise AttributeError(name)
        self._refuse()

    @property  # type: ignore[misc]
    def __class__(self) -> NoReturn:  # type: ignore[override]
        """Makes ``isinstance`` and ``match`` count as uses."""
        self._refuse()

    def _refuse(self, *_: object) -> NoReturn:
        raise GiveUp(self._message)

    __bool__ = __str__ = __format__ = __bytes__ = __fspath__ = _refuse
    __eq__ = __lt__ = __le__ = __gt__ = __ge__ = __hash__ = _refuse
    __len__ = __iter__ = __contains__ = __getitem__ = __call__ = _refuse
    __int__ = __float__ = __index__ = _refuse


def encode_value(value: object, codec: Codec | None) -> Any:
    """Returns the JSON value that stores ``value``. It never fails."""
    try:
        encoded = _encode_exactly(value, codec)
        check_json(encoded)
        check_size("it", encoded)
    except Exception as error:
        return {UNSTORED: shorten(error)}
    return encoded


def _encode_exactly(value: object, codec: Codec | None) -> Any:
    if codec is None:
        return _tag(value)

    with suppress(Exception):
        encoded = codec.encode("value", value)
        if not _is_special(encoded) and _is_same(codec.decode("value", encoded), value):
            return encoded
    return tag(value)


def tag(value: object) -> Any:
    """Returns the tagged form of a value, which a reader can tell from a hint's JSON.

    It raises ``ValueError`` if a part of the value has no form in JSON.
    """
    return {TAG: "any", "value": _tag(value)}


def is_tagged(encoded: Any) -> bool:
    """Whether a JSON value comes from :func:`tag`."""
    return isinstance(encoded, dict) and encoded.get(TAG) == "any"


def decode_value(step: str, encoded: Any, codec: Codec | None) -> Any:
    """Returns a stored value. Raises ``ValueError`` if the code no longer fits it."""
    if is_unstored(encoded):
        return Unstored(step, encoded[UNSTORED])
    if codec is None or _is_special(encoded):
        return untag(encoded)
    return codec.decode("value", encoded)


def is_unstored(encoded: Any) -> bool:
    """Whether a JSON value is the placeholder of a value that is not stored."""
    return isinstance(encoded, dict) and encoded.keys() == {UNSTORED}


def _is_special(encoded: Any) -> bool:
    return isinstance(encoded, dict) and (TAG in encoded or UNSTORED in encoded)


def _is_same(copy: Any, value: Any) -> bool:
    """Whether two values are equal, and all their parts have the same types."""
    if type(copy) is not type(value):
        return False

    fields = fields_of(value)
    if fields is not None:
        return _is_same(fields_of(copy), fields)
    if isinstance(value, dict):
        return _is_same(list(copy.items()), list(value.items()))
    if isinstance(value, (list, tuple)):
        return len(copy) == len(value) and all(map(_is_same, copy, value))
    if isinstance(value, datetime):
        return _write_datetime(copy) == _write_datetime(value)
    return bool(copy == value)


def _tag(value: Any) -> Any:
    kind = type(value)
    if value is None or kind in (bool, int, str):
        return value
    if kind is float and math.isfinite(value):
        return value
    if kind is list:
        return _tag_all(value)

    has_text_keys = kind is dict and all(type(key) is str for key in value)
    if has_text_keys and not _is_special(value):
        return {key: _tag(item) for key, item in value.items()}

    if kind in _FORMS:
        name, write, _ = _FORMS[kind]
        return {TAG: name, "value": write(value)}

    is_enum = isinstance(value, Enum)
    content = value.value if is_enum else fields_of(value)
    if content is None and not is_enum:
        raise ValueError(
            f"a {kind.__name__} has no form in JSON; "
            "return an id, a dataclass or a model of Pydantic"
        )

    name = f"{kind.__module__}:{kind.__qualname__}"
    if _find_class(name) is not kind:
        raise ValueError(f"the class {name} cannot be found; give a return hint")
    return {TAG: name, "value": _tag(content)}


def untag(encoded: Any) -> Any:
    """Returns the value that a tagged JSON value stands for."""
    if isinstance(encoded, list):
        return _untag_all(encoded)
    if not isinstance(encoded, dict):
        return encoded
    if TAG not in encoded:
        return {key: untag(item) for key, item in encoded.items()}

    name = encoded[TAG]
    if name in _READERS:
        return _READERS[name](encoded["value"])

    content = untag(encoded["value"])
    return content if name == "any" else _build(name, content)


def _find_class(name: str) -> type | None:
    module, _, qualified_name = name.partition(":")

    found: object = sys.modules.get(module)
    for part in qualified_name.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found if isinstance(found, type) else None


def _build(name: str, content: Any) -> Any:
    """Restores an object, without the code that has run when it was first built."""
    kind: Any = _find_class(name) or object

    if issubclass(kind, Enum):
        return kind(content)
    if issubclass(kind, BaseModel):
        private = content.keys() & kind.__private_attributes__.keys()
        private_values = {name: content.pop(name) for name in private}

        model = kind.model_construct(**content)
        for attribute, item in private_values.items():
            setattr(model, attribute, item)
        return model
    if issubclass(kind, tuple) and hasattr(kind, "_fields"):
        return kind(**content)
    if not dataclasses.is_dataclass(kind):
        raise ValueError(f"its value is a {name}, which is not imported")

    instance: Any = object.__new__(kind)  # type: ignore[arg-type]
    for field, item in content.items():
        object.__setattr__(instance, field, item)
    return instance
