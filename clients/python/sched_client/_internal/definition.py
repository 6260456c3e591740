"""The definition of a job: its checked options, and the codecs of its function."""

import functools
import inspect
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from ..context import ErrorClasses
from .encoding import (
    Signature,
    WouldChange,
    check_size,
    format_duration,
    require_stored,
    unstored_result,
)
from .version import hash_code

#: The options that limit the calls of a job. Each is a policy of the same name.
LIMITS = (
    "rate",
    "concurrency",
    "group_key_rate",
    "group_key_concurrency",
    "group_key_ordered",
)


class JobDefinition:
    """The internals of a ``Job``, which its copies from ``Job.options`` share."""

    def __init__(
        self, app_name: str, function: Callable[..., Any], options: Mapping[str, Any]
    ) -> None:
        self.name: str = options.get("name", function.__name__)
        self.task_name = f"{app_name}.{self.name}"
        self.queue: str = options.get("queue", app_name)
        self.retry_on: ErrorClasses | None = options.get("retry_on")
        self._function = function

        self._check_function()
        self._check_retry_on(options.get("retry_on", Exception))

        self.schedule = self._build_schedule(options)
        self._action = {"queue": self.queue, "job": True}
        self._action.update(_pick(options, durations=["progress_timeout"]))
        self._policy = self._build_policy(options)
        self.tries = int(self._policy.get("tries", 1))

        # Delay reading the signature until its first use, because a type hint can name
        # a class that is defined later in the job's module.
        self.signature = functools.cache(lambda: Signature(self.name, function))

    def _check_function(self) -> None:
        is_generator = inspect.isgeneratorfunction(self._function)
        if is_generator or inspect.isasyncgenfunction(self._function):
            raise TypeError(f"{self.name}: a generator cannot be a job; return a list")

    def _check_retry_on(self, retry_on: object) -> None:
        classes = retry_on if isinstance(retry_on, tuple) else [retry_on]
        for candidate in classes:
            if not (isinstance(candidate, type) and issubclass(candidate, Exception)):
                raise TypeError(
                    f"{self.name}: retry_on: expected a class of exceptions, "
                    "or a tuple of them"
                )

    def _build_schedule(self, options: Mapping[str, Any]) -> dict[str, Any]:
        schedule = _pick(options, "cron", "tz", durations=["every"])

        has_both = "cron" in schedule and "every" in schedule
        if has_both or schedule.keys() == {"tz"}:
            raise ValueError(
                f"{self.name}: expected either cron, with an optional tz, or every"
            )
        return schedule

    def _build_policy(self, options: Mapping[str, Any]) -> dict[str, Any]:
        durations = ["retry_delay", "time_limit", "lease"]
        policy = _pick(options, "tries", "priority", *LIMITS, durations=durations)
        policy.update(options.get("policy", {}))
        return policy

    def describe(self) -> dict[str, Any]:
        """Returns the task document to publish, and what tells versions apart.

        A subclass may add ``on_crash`` and ``on_time_limit``. Their fields replace
        those of the outcome that the worker reports in these cases.
        """
        if self.schedule:
            # A scheduled run has no arguments, so fail now if the function needs some.
            self.bind(None)

        parameters = self.signature().describe()
        code = hash_code(getattr(self._function, "__module__", None) or "")
        return {"task": self.describe_task(), "parameters": parameters, "code": code}

    def describe_task(self) -> dict[str, Any]:
        """Returns the task document to publish."""
        return {
            "name": self.task_name,
            "schedule": self.schedule or {"manual": True},
            "action": self._action,
            "policy": self._policy,
        }

    def bind(self, arguments: object) -> Callable[[], Any]:
        """Returns a callable that runs the function with the decoded arguments."""
        return self.signature().bind({} if arguments is None else arguments)

    def decode_result(self, result: Any) -> Any:
        """Returns a stored result as the type of the function's return hint."""
        # That module imports the jobs, for their handles.
        from .values import is_tagged, untag

        if is_tagged(result):
            return untag(result)
        return self.signature().result.decode("result", require_stored(result))

    def encode_result(self, value: object) -> Any:
        """Returns a result as JSON, or a placeholder if it cannot be stored."""
        try:
            result = self._encode_exactly(value)
            check_size("result", result)
        except Exception as error:
            return unstored_result(error)
        return result

    def _encode_exactly(self, value: object) -> Any:
        try:
            return self.signature().result.encode("result", value)
        except WouldChange:
            from .values import tag

            return tag(value)


def _pick(
    options: Mapping[str, Any], *names: str, durations: Iterable[str] = ()
) -> dict[str, Any]:
    """Returns the named options that are set. Those in ``durations`` become texts."""
    picked = {name: options[name] for name in names if name in options}
    for name in durations:
        if name in options:
            picked[name] = format_duration(options[name])
    return picked
