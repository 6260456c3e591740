"""Finds the client's token.

docs/reference/security.md gives the search order, which schedcli uses too.
"""

from __future__ import annotations

import os
import stat
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

from ..errors import CredentialsError
from .keys import AccessToken, admin_token, parse_fingerprint

T = TypeVar("T")

#: Maximum size of a credentials file. It leaves plenty of room for a key, a certificate
#: chain or a hundred saved logins.
FILE_CHARACTERS_MAX = 256 * 1024


class Credentials:
    """Provides a client's token, from the first of these sources that exists.

    1. ``token``, given by the program
    2. the token in ``SCHED_TOKEN``
    3. the token in the file ``SCHED_TOKEN_FILE``
    4. the current context of ``schedcli login``
    5. the cluster key in ``SCHED_DATA_DIR``, for the admin of a node
    6. the user's own cluster key, for clusters on this machine

    If the first existing source does not work, the later sources are not tried, because
    they may grant different permissions. ``SCHED_TRUST`` replaces the fingerprint in
    the token.

    Missing credentials are an error only when a token is needed. So a module can create
    its client at import, and a worker can start before the first node has created the
    user's key.
    """

    def __init__(self, token: str | None = None) -> None:
        self.endpoints: list[str] = []
        """Node addresses of the context; empty without one."""
        self._trust = _variable("SCHED_TRUST", parse_fingerprint)
        self._fixed_token: AccessToken | None = None
        self._file: Path | None = None

        if token is not None:
            self._fixed_token = _parse("token", token, AccessToken.parse)
        elif "SCHED_TOKEN" in os.environ:
            self._fixed_token = _variable("SCHED_TOKEN", AccessToken.parse)
        elif "SCHED_TOKEN_FILE" in os.environ:
            self._file = Path(os.environ["SCHED_TOKEN_FILE"])
        else:
            self._fixed_token = self._read_context()

    def token(self) -> AccessToken:
        """Returns the token, or raises ``CredentialsError``.

        A token file is read again on every call, so call this for each connection to
        pick up a replaced token.
        """
        if self._fixed_token is not None:
            token = self._fixed_token
        elif self._file is not None:
            token = _file_token(self._file)
        else:
            token = _key_token()

        return token if self._trust is None else token.of(self._trust)

    def _read_context(self) -> AccessToken | None:
        """Returns the token of the current ``schedcli`` login, if there is one.

        Stores that login's node addresses in ``self.endpoints``.
        """
        path = _xdg_path("XDG_CONFIG_HOME", ".config", "sched/contexts.toml")
        text = None if path is None else _read(path)
        if text is None:
            return None

        try:
            context = _current_context(tomllib.loads(text))
            if context is None:
                return None
            self.endpoints = [str(endpoint) for endpoint in context["endpoints"]]
            return AccessToken.parse(context["token"])
        except ValueError as error:
            message = str(error)
        except (AttributeError, KeyError, TypeError):
            message = "does not have the expected form; run `schedcli login` again"

        # Raise outside the `except` clauses, so that no chained exception shows the
        # file's content.
        raise CredentialsError(f"{path}: {message}")


def _current_context(file: dict[str, Any]) -> Any:
    """Returns the current entry of contexts.toml, or ``None`` if none is chosen."""
    name = file.get("current")
    if name is None:
        return None

    contexts = file.get("contexts", {})
    if name not in contexts:
        known = ", ".join(contexts)
        raise ValueError(f'there is no context "{name}"; known contexts: {known}')
    return contexts[name]


def _file_token(path: Path) -> AccessToken:
    text = _read(path, is_private=False)
    if text is None:
        raise CredentialsError(f"{path}: does not exist")
    return _parse(str(path), text, AccessToken.parse)


def _key_token() -> AccessToken:
    """Derives an admin token from the node's cluster key, or else from the user's."""
    data_dir = os.environ.get("SCHED_DATA_DIR")
    node_key = Path(data_dir, "keys/cluster.key") if data_dir else None
    user_key = _xdg_path("XDG_STATE_HOME", ".local/state", "sched/cluster.key")

    for path in (node_key, user_key):
        text = None if path is None else _read(path)
        if text is not None:
            return _parse(str(path), text, admin_token)

    raise CredentialsError(
        "no credentials found; run `schedcli login`, or set SCHED_TOKEN or "
        "SCHED_TOKEN_FILE, or on a node's machine SCHED_DATA_DIR"
    )


def _parse(source: str, text: str, parse: Callable[[str], T]) -> T:
    try:
        return parse(text)
    except ValueError as error:
        message = str(error)
    raise CredentialsError(f"{source}: {message}")


def _variable(name: str, parse: Callable[[str], T]) -> T | None:
    text = os.environ.get(name)
    return None if text is None else _parse(name, text, parse)


def _xdg_path(variable: str, default: str, file: str) -> Path | None:
    """Returns the path of ``file`` in an XDG base folder.

    A relative path in ``variable`` is ignored, as the XDG specification requires.
    """
    folder = Path(os.environ.get(variable, ""))
    if folder.is_absolute():
        return folder / file

    home = Path(os.environ.get("HOME", ""))
    return home / default / file if home.is_absolute() else None


def _open(path: str, flags: int) -> int:
    # Open without blocking, because opening a named pipe that has no writer would hang.
    return os.open(path, flags | getattr(os, "O_NONBLOCK", 0))


def _read(path: Path, *, is_private: bool = True) -> str | None:
    """Reads a file, or returns ``None`` if it does not exist.

    If ``is_private`` is set, rejects a file that other users can access.
    """
    try:
        with open(path, encoding="utf-8", opener=_open) as file:
            message = _check_status(os.fstat(file.fileno()), is_private)
            text = "" if message else file.read(FILE_CHARACTERS_MAX + 1)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise CredentialsError(f"{path}: {error.strerror}") from None
    except UnicodeDecodeError:
        text = ""
        message = "is not a text file"

    if len(text) > FILE_CHARACTERS_MAX:
        kib_max = FILE_CHARACTERS_MAX // 1024
        message = f"has more than {kib_max} KiB; it cannot be the right file"
    if message:
        raise CredentialsError(f"{path}: {message}")
    return text


def _check_status(status: os.stat_result, is_private: bool) -> str:
    """Checks the type of a file, and the owner and mode of a private one.

    Returns an error message, or an empty string if the file is safe.
    """
    if not stat.S_ISREG(status.st_mode):
        return "is not a file"
    if not is_private or not hasattr(os, "geteuid"):
        return ""

    user = os.geteuid()
    owner = status.st_uid
    if user != 0 and owner not in (0, user):
        return (
            f"belongs to user {owner}, but this process runs as user {user}; "
            "change the file's owner"
        )

    # A file that root owns may be group-readable, because mounted secrets are set up
    # that way.
    forbidden_bits = 0o037 if owner == 0 else 0o077
    mode = stat.S_IMODE(status.st_mode) & 0o777
    if mode & forbidden_bits:
        return f"other users have access to it (mode {mode:04o}); run `chmod 600` on it"
    return ""
