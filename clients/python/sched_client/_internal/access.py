"""The way from a public object to its internal state.

``App``, ``Job`` and ``Client`` each keep what the rest of the library needs in one
object, whose members have ordinary names. So editors offer users only the API, and no
class uses the private members of another.
"""

from typing import Protocol, TypeVar

T = TypeVar("T", covariant=True)


class HasInternals(Protocol[T]):
    """A public object that shares its internal state with the library."""

    @property
    def _internals(self) -> T: ...


def internals_of(owner: HasInternals[T]) -> T:
    """Returns the state of an app, a job's definition, or a client's transport."""
    return owner._internals  # noqa: SLF001 - a public name would invite users
