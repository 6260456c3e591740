"""The state of an application that its jobs, outbox, workers and tests share."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, Protocol, TypeVar

from ..client import Client
from .hooks import Hooks, around, fit_headers

T = TypeVar("T")
#: A worker is ready once the cluster accepts it, and shuts down after its last job.
WorkerEvent = Literal["ready", "shutdown"]


class PreparedCall(Protocol):
    """The part of a ``Call`` that is sent."""

    @property
    def document(self) -> Mapping[str, Any]: ...


class AppState:
    """The internals of an ``App``."""

    def __init__(self, get_client: Callable[[], Client]) -> None:
        self._get_client = get_client
        self.hooks = Hooks()

        self.capture: Client | None = None
        """The queue of ``testing.capture``, with the client's methods that jobs use."""
        self.relay: Callable[..., None] | None = None
        """Relays the app's outbox, if it has one."""
        self.import_job: Callable[[str], None] | None = None
        """Tries to add the job with this name, if the app can import further jobs."""
        self.extra_queues: set[str] = set()
        """Queues that workers serve even if no job names them."""
        self.only_queues: set[str] | None = None
        """The queues that workers serve, if the application chooses them itself."""
        self.labels: dict[str, str] = {}
        """Labels that the application gives its worker."""
        self.on_announcement: Callable[[WorkerEvent], None] = lambda _: None
        """Is called in one of a worker's processes for each of its events."""

    @property
    def backend(self) -> Client:
        """The receiver of the app's calls: a captured queue, or else the client."""
        return self.capture or self._get_client()

    def send(
        self,
        calls: Sequence[PreparedCall],
        store: Callable[[list[Mapping[str, Any]]], T],
    ) -> T:
        """Passes the documents of the calls to ``store``, inside the enqueue hooks."""
        headers: dict[str, str] = {}
        with around(self.hooks.enqueue, calls, headers):
            extra = {"headers": fit_headers(headers)} if headers else {}
            documents: list[Mapping[str, Any]] = [
                {**call.document, **extra} for call in calls
            ]
            return store(documents)
