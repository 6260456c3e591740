"""Converts durations, documents, job arguments and job results to and from JSON."""

import inspect
import json
import re
import sys
import warnings
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass
from datetime import datetime, timedelta
from functools import lru_cache, partial
from itertools import chain, takewhile
from types import GenericAlias, NoneType
from typing import Any, NamedTuple, get_type_hints

import pydantic_core
from pydantic import (
    BaseModel,
    ConfigDict,
    JsonValue,
    PydanticUserError,
    TypeAdapter,
    ValidationError,
)

from ..errors import ResultNotStored, WrongArguments

Duration = str | timedelta | float
"""A duration: a text such as ``"90s"``, a ``timedelta``, or a number of seconds."""

#: Maximum nesting of a value. Nodes reject a whole request that is nested 128 levels
#: deep.
DEPTH_MAX = 64
#: Maximum size of a call's arguments, and of its result.
VALUE_BYTES_MAX = 1024 * 1024
#: A result that cannot be stored is replaced by the placeholder
#: ``{"$unstored": REASON}``.
UNSTORED = "$unstored"
_PLAIN_TYPES = (NoneType, bool, int, float, str)
_UNIT_SECONDS = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400, "w": 604800}
#: Pydantic settings that preserve bytes and NaN. With its default settings, Pydantic
#: would treat bytes as UTF-8 text, and turn NaN into null.
_CONFIG = ConfigDict(
    ser_json_bytes="base64", val_json_bytes="base64", ser_json_inf_nan="constants"
)


def format_duration(value: Duration) -> str:
    """Returns a duration as the text that nodes read. A text passes unchecked."""
    if isinstance(value, str):
        return value
    if not isinstance(value, (timedelta, int, float)):
        raise TypeError(
            f"{value!r} is not a duration; "
            'expected a text such as "90s", a timedelta, or seconds'
        )

    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    return f"{round(1000 * seconds)}ms"


def format_delay(value: Duration) -> str:
    """Formats a delay. A negative one, which ``due - now`` can produce, becomes 0."""
    text = format_duration(value)
    return "0ms" if text.startswith("-") and not isinstance(value, str) else text


def to_seconds(value: Duration) -> float:
    """Returns a duration in seconds. Raises ``ValueError`` for an invalid text."""
    text = format_duration(value)
    parts = re.findall(r"([0-9]+(?:\.[0-9]+)?)(ms|[smhdw])", text)

    matched_text = "".join(number + unit for number, unit in parts)
    if not parts or matched_text != text:
        raise ValueError(
            f"{value!r} is not a duration; expected for example 500ms, 90s or 1h30m"
        )
    return sum(float(number) * _UNIT_SECONDS[unit] for number, unit in parts)


def _convert(value: object) -> Any:
    """Returns a JSON form for a value that ``json`` cannot encode by itself."""
    if isinstance(value, timedelta):
        return format_duration(value)
    if isinstance(value, datetime):
        return value.isoformat()
    if isinstance(value, Mapping):
        return dict(value)
    raise TypeError(f"{type(value).__name__} is not a JSON value")


_ENCODER = json.JSONEncoder(
    separators=(",", ":"), ensure_ascii=False, allow_nan=False, default=_convert
)


def to_json(document: object) -> bytes:
    """Encodes a document, which may contain ``datetime`` and ``timedelta`` objects."""
    return _ENCODER.encode(document).encode()


def check_json(value: object, depth: int = 0) -> None:
    """Raises ``ValueError`` for a JSON value that a node would change or reject."""
    if isinstance(value, (dict, list)):
        if depth >= DEPTH_MAX:
            raise ValueError(f"is nested more than {DEPTH_MAX} levels deep")

        items = value.values() if isinstance(value, dict) else value
        for item in items:
            check_json(item, depth + 1)
    elif isinstance(value, (int, float)) and not abs(value) <= sys.float_info.max:
        raise ValueError(f"{value} is not a JSON number")


def check_size(name: str, value: object) -> None:
    """Raises ``ValueError`` if the arguments or the result of a call are too large."""
    if value is None:
        return

    size = len(pydantic_core.to_json(value))
    if size > VALUE_BYTES_MAX:
        raise ValueError(
            f"{name}: has {size} bytes, at most 1 MiB; "
            "store large data elsewhere, and pass its address"
        )


def unstored_result(error: Exception) -> dict[str, str]:
    """Prints a warning, and returns the placeholder for a result that is not stored.

    The job still succeeds, because a retry would repeat its work.
    """
    reason = str(error)[:1000].encode(errors="backslashreplace").decode()
    print(
        f"sched: the job has finished, but its result is not stored: {reason}",
        file=sys.stderr,
    )
    return {UNSTORED: reason}


def require_stored(result: Any) -> Any:
    """Returns the result, or raises ``ResultNotStored`` if it is a placeholder."""
    if isinstance(result, dict) and result.keys() == {UNSTORED}:
        raise ResultNotStored(
            f"the job has finished, but its result is not stored: {result[UNSTORED]}"
        )
    return result


def fields_of(value: Any) -> dict[str, Any] | None:
    """Returns the fields of a model, dataclass or named tuple."""
    if isinstance(value, BaseModel):
        return dict(value) | (value.__pydantic_private__ or {})
    if is_dataclass(type(value)):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return dict(zip(value._fields, value, strict=True))
    return None


def _is_own_json(value: object) -> bool:
    """Whether a value is a plain one that JSON is sure to carry as it is."""
    if type(value) is str:
        return value.isascii()
    if type(value) is int or type(value) is float:
        return abs(value) <= sys.float_info.max
    return value is None or type(value) is bool


class WouldChange(ValueError):
    """A part of a value would arrive as another type, because its hint is ``Any``."""


def _check_arrival(sent: Any, received: Any) -> None:
    """Raises ``WouldChange`` if JSON has replaced a part of a value by a plainer one.

    A tuple may arrive as a list, because functions return several values in one.
    """
    kind = type(received)
    is_tuple_as_list = kind is list and type(sent) is tuple
    if kind in (str, list, dict) and not (isinstance(sent, kind) or is_tuple_as_list):
        raise WouldChange(
            f"a {type(sent).__name__} would arrive as a {kind.__name__}; "
            "name its type in the hint, in place of Any"
        )

    for sent_part, received_part in zip(_parts(sent), _parts(received), strict=False):
        _check_arrival(sent_part, received_part)


def _parts(value: Any) -> Iterable[Any]:
    """Returns the items, keys and fields of a value, in an order that JSON keeps."""
    if isinstance(value, str | int | float | None):
        return ()
    if isinstance(value, list | tuple):
        return value
    if isinstance(value, dict):
        return chain(value.keys(), value.values())
    if isinstance(value, BaseModel):
        return vars(value).values()
    return (fields_of(value) or {}).values()


class Codec:
    """Converts values of one type to JSON values, and back.

    If that fails, it raises a ``ValueError`` whose message names the value.
    """

    def __init__(self, hint: Any) -> None:
        # The type is wrapped in a list, because Pydantic accepts no configuration if
        # the outermost type is a model.
        self._adapter = TypeAdapter[list[Any]](list[hint], config=_CONFIG)
        self._plain_types = _PLAIN_TYPES if hint in (Any, JsonValue) else (hint,)

    def encode(self, name: str, value: Any, *, keeps_types: bool = True) -> Any:
        """Checks a value strictly against the type, and returns it as a JSON value.

        With ``keeps_types``, it raises ``WouldChange`` unless :meth:`decode` would give
        each part its type back.
        """
        # Most values are ids, texts or `None`, so skip Pydantic for them.
        if type(value) in self._plain_types and _is_own_json(value):
            return value

        try:
            checked = self._adapter.validate_python([value], strict=True)
            text = self._adapter.dump_json(
                checked, round_trip=True, by_alias=False, warnings=False
            )
            if b'"**********"' in text and "Secret" in repr(value):
                raise ValueError(
                    "Pydantic writes a secret as asterisks; "
                    "let the job read it from its settings"
                )

            (encoded,) = pydantic_core.from_json(text)
            check_json(encoded)

            # Decode the value again, as its receiver will, to check it fully. The
            # validation above is not enough, because Pydantic skips the fields of an
            # existing model or dataclass instance.
            (received,) = self._adapter.validate_json(text, by_name=True)
            received_class = type(received)
            is_model = issubclass(received_class, BaseModel) or is_dataclass(
                received_class
            )
            if is_model and not isinstance(checked[0], received_class):
                raise ValueError(
                    f"a {type(value).__name__} would arrive as a "
                    f"{received_class.__name__}; tell them apart by a Literal field"
                )
            if keeps_types:
                _check_arrival(checked[0], received)
        except WouldChange as error:
            raise WouldChange(f"{name}: {error}") from None
        except ValueError as error:
            raise _name_error(name, error) from None

        return encoded

    def decode(self, name: str, value: Any) -> Any:
        """Returns a JSON value as the type."""
        try:
            text = pydantic_core.to_json([value])
            return self._adapter.validate_json(text, by_name=True)[0]
        except ValueError as error:
            raise _name_error(name, error) from None

    def describe(self) -> Any:
        """Returns the type's JSON Schema, or ``None`` if Pydantic cannot build one."""
        with suppress(Exception), warnings.catch_warnings(action="ignore"):
            schema = to_json(self._adapter.json_schema())
            return json.loads(schema, object_hook=_omit_samples)


@lru_cache
def answer_schema(hint: Any) -> Any:
    """Returns the JSON Schema by which nodes check answers, or ``None`` for any."""
    with suppress(Exception), warnings.catch_warnings(action="ignore"):
        adapter = TypeAdapter[Any](hint)
        schema = adapter.json_schema()

        # A schema knows one name of a field, but an answer may use its name or alias.
        has_aliases = schema != adapter.json_schema(by_alias=False)
        return None if has_aliases else json.loads(to_json(schema)) or None


#: Building a codec takes far longer than using it, so steps and answers share theirs.
codec_of: Callable[[Any], Codec] = lru_cache(Codec)


def encode_answer(value: object, name: str = "value") -> Any:
    """Returns an answer as a JSON value. The hint of its wait restores its type."""
    return codec_of(Any).encode(name, value, keeps_types=False)


def _omit_samples(schema: dict[str, Any]) -> dict[str, Any]:
    """Leaves out defaults and examples, because they can differ between processes."""
    return {key: schema[key] for key in schema.keys() - {"default", "examples"}}


def _name_error(name: str, error: ValueError) -> ValueError:
    """Returns an error that names the value, or up to five of its wrong fields."""
    if not isinstance(error, ValidationError):
        return ValueError(f"{name}: {error}")

    messages = []
    for detail in error.errors()[:5]:
        # The location begins with the index in the codec's own list.
        path = [name, *map(str, detail["loc"][1:])]
        messages.append(f"{'.'.join(path)}: {detail['msg']}")
    return ValueError("; ".join(messages))


class _ExtraKeywords(NamedTuple):
    """A function's ``**`` parameter, with the codec for each of its values."""

    name: str
    codec: Codec


class Signature:
    """Converts a function's arguments to and from a JSON object.

    The keys of the object are the parameter names. Omitted arguments are not encoded,
    so the worker applies their defaults.
    """

    def __init__(self, name: str, function: Callable[..., Any]) -> None:
        try:
            hints = get_type_hints(function, include_extras=True)
        except NameError as error:
            raise TypeError(
                f"{name}: the type hint {error.name} is needed at run time; "
                "import it outside of TYPE_CHECKING"
            ) from error

        self._name = name
        self._function = function
        self._signature = inspect.signature(function)
        self._takes_keywords = _takes_all_by_keyword(function)
        self.result = self._build_codec("result", hints.get("return", Any))

        # The leading parameters that take a value by position or by name, in order.
        parameters = self._signature.parameters.values()
        ordinary = takewhile(lambda p: p.kind is p.POSITIONAL_OR_KEYWORD, parameters)
        self._ordinary = dict.fromkeys(parameter.name for parameter in ordinary)

        self._codecs: dict[str, Codec] = {}
        self._required: list[str] = []
        self._keywords: _ExtraKeywords | None = None
        for key, parameter in self._signature.parameters.items():
            self._add_parameter(parameter, hints.get(key, JsonValue))

    def _add_parameter(self, parameter: inspect.Parameter, hint: Any) -> None:
        key = parameter.name
        if parameter.kind is parameter.VAR_KEYWORD:
            self._keywords = _ExtraKeywords(key, self._build_codec(key, hint))
        elif parameter.kind is parameter.VAR_POSITIONAL:
            tuple_hint = GenericAlias(tuple, (hint, ...))
            self._codecs[key] = self._build_codec(key, tuple_hint)
        else:
            self._codecs[key] = self._build_codec(key, hint)
            if parameter.default is parameter.empty:
                self._required.append(key)

    def encode(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        """Returns the JSON object for a call, or raises ``WrongArguments``."""
        try:
            named = self._name_arguments(args, kwargs)
            extra = named.pop(self._keywords.name, {}) if self._keywords else {}
            clashes = extra.keys() & self._codecs.keys()
            if clashes:
                raise ValueError(
                    f"{min(clashes)}: a positional parameter has this name"
                )

            encoded = {
                key: self._find_codec(key).encode(key, value)
                for key, value in (named | extra).items()
            }
            check_size("args", encoded)
        except (TypeError, ValueError) as error:
            raise WrongArguments(f"{self._name}: {error}") from None

        return encoded

    def _name_arguments(
        self, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> dict[str, Any]:
        """Returns the arguments by parameter, or raises ``TypeError``."""
        # The usual call is far quicker to check than with `inspect`.
        named = dict(zip(self._ordinary, args, strict=False), **kwargs)
        is_usual = (
            len(named) == len(args) + len(kwargs)
            and self._ordinary.keys() >= named.keys()
            and all(key in named for key in self._required)
        )
        if is_usual:
            return {key: named[key] for key in self._ordinary if key in named}
        return self._signature.bind(*args, **kwargs).arguments

    def decode(self, arguments: object) -> dict[str, Any]:
        """Returns the arguments by name, or raises ``WrongArguments``."""
        if not isinstance(arguments, dict):
            raise WrongArguments(
                f"{self._name}: expected an object with arguments by name"
            )

        missing = [key for key in self._required if key not in arguments]
        if missing:
            raise WrongArguments(
                f"{self._name}: missing a required argument: {missing[0]!r}"
            )

        try:
            return {
                key: self._find_codec(key).decode(key, value)
                for key, value in arguments.items()
            }
        except ValueError as error:
            raise WrongArguments(f"{self._name}: {error}") from None

    def bind(self, arguments: object) -> Callable[[], Any]:
        """Returns a callable that calls the function with the decoded arguments."""
        values = self.decode(arguments)
        if self._takes_keywords:
            return partial(self._function, **values)

        # Some arguments must be passed by position, so let `inspect` arrange them.
        bound = self._signature.bind_partial()
        for key in self._codecs:
            if key in values:
                bound.arguments[key] = values.pop(key)
        if self._keywords:
            bound.arguments[self._keywords.name] = values

        bound.apply_defaults()
        return partial(self._function, *bound.args, **bound.kwargs)

    def describe(self) -> Any:
        """Returns a JSON value that changes when the function takes other arguments."""
        codecs = dict(self._codecs)
        if self._keywords:
            codecs["**"] = self._keywords.codec

        return {
            key: [key in self._required, codec.describe()]
            for key, codec in codecs.items()
        }

    def _build_codec(self, key: str, hint: Any) -> Codec:
        try:
            return Codec(hint)
        except PydanticUserError as error:
            raise TypeError(
                f"{self._name}: {key}: {hint} has no form in JSON; "
                "use a model, a dataclass or an id"
            ) from error

    def _find_codec(self, key: str) -> Codec:
        if key in self._codecs:
            return self._codecs[key]
        if self._keywords:
            return self._keywords.codec
        raise ValueError(f"got an unexpected keyword argument {key!r}")


def _takes_all_by_keyword(function: Callable[..., Any]) -> bool:
    """Whether the function, or the decorator around it, needs no positional value."""
    parameters = inspect.signature(function, follow_wrapped=False).parameters.values()
    positional = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.VAR_POSITIONAL)
    return not any(parameter.kind in positional for parameter in parameters)
