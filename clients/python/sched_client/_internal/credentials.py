"""Finds the client's token. docs/reference/security.md gives the search order, which
schedcli uses too.
"""

from __future__ import annotations

import os
import stat
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from ..errors import CredentialsError
from .keys import AccessToken, admin_token, parse_fingerprint

T = TypeVar("T")

#: Maximum size of a credentials file. It leaves plenty of room for a key, a certificate
#: chain or a hundred saved logins.
FILE_CHARACTERS_MAX = 256 * 1024


class Credentials:
    """Provides a client's token, from the first of these sources that exists.

    1. ``token``, given by the program 2. the token in ``SCHED_TOKEN`` 3. the token in the file ``SCHED_TOKEN_FILE`` 4. the current context
    of ``schedcli login`` 5. the cluster key in ``SCHED_DATA_DIR``, for the admin of a node 6. the user's own cluster key, for clusters on
    this machine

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
        self._file: Path | None = None
        if token is not None:
            self._given: AccessToken | None = _parse("token", token, AccessToken.parse)
            return
        self._given = _variable("SCHED_TOKEN", AccessToken.parse)
        if self._given is None and "SCHED_TOKEN_FILE" in os.environ:
            self._file = Path(os.environ["SCHED_TOKEN_FILE"])
        elif self._given is None:
            self._given = self._context()

    def token(self) -> AccessToken:
        """Returns the token. A token file is read again on every call, so call this for
        each connection to pick up a replaced token.

        Raises :class:`~sched_client.errors.CredentialsError`.
        """
        token = self._given or (
            _key_token() if self._file is None else _file_token(self._file)
        )
        return token if self._trust is None else token.of(self._trust)

    def _context(self) -> AccessToken | None:
        """Returns the token of the current
        ``schedcli`` login, and stores that login's node addresses in ``self.endpoints``.
        """
        path = _base("XDG_CONFIG_HOME", ".config", "sched/contexts.toml")
        text = None if path is None else _read(path)
        if text is None:
            return None
        try:
            file = tomllib.loads(text)
            name, contexts = file.get("current"), file.get("contexts", {})
            if name is None:
                return None
            if name not in contexts:
                raise ValueError(
                    f'there is no context "{name}"; known contexts: {", ".join(contexts)}'
                )
            self.endpoints = [str(endpoint) for endpoint in contexts[name]["endpoints"]]
            return AccessToken.parse(contexts[name]["token"])
        except ValueError as error:
            problem = str(error)
        except (AttributeError, KeyError, TypeError):
            problem = "does not have the expected form; run `schedcli login` again"
        # Raise outside the `except` clauses, so that no chained exception shows the
        # file's content.
        raise CredentialsError(f"{path}: {problem}")


def _file_token(path: Path) -> AccessToken:
    text = _read(path, is_private=False)
    if text is None:
        raise CredentialsError(f"{path}: does not exist")
    return _parse(str(path), text, AccessToken.parse)


def _key_token() -> AccessToken:
    """Derives an admin token from a cluster key on this machine. Tries the node's key
    first, and then the user's key.
    """
    data = os.environ.get("SCHED_DATA_DIR")
    of_node = Path(data, "keys/cluster.key") if data else None
    of_user = _base("XDG_STATE_HOME", ".local/state", "sched/cluster.key")
    for path in (of_node, of_user):
        text = None if path is None else _read(path)
        if text is not None:
            return _parse(str(path), text, admin_token)
    raise CredentialsError(
        "no credentials found; run `schedcli login`, or set SCHED_TOKEN or SCHED_TOKEN_FILE, or on a node's machine SCHED_DATA_DIR"
    )


def _parse(source: str, text: str, parse: Callable[[str], T]) -> T:
    try:
        return parse(text)
    except ValueError as error:
        problem = str(error)
    raise CredentialsError(f"{source}: {problem}")


def _variable(name: str, parse: Callable[[str], T]) -> T | None:
    text = os.environ.get(name)
    return None if text is None else _parse(name, text, parse)


def _base(variable: str, default: str, file: str) -> Path | None:
    """Returns the path of
    ``file`` in an XDG base folder. A relative path in ``variable`` is ignored, as the
    XDG specification requires.
    """
    folder, home = Path(os.environ.get(variable, "")), Path(os.environ.get("HOME", ""))
    if folder.is_absolute():
        return folder / file
    return home / default / file if home.is_absolute() else None


def _open(path: str, flags: int) -> int:
    # Open without blocking, because opening a named pipe that has no writer would hang.
    return os.open(path, flags | getattr(os, "O_NONBLOCK", 0))


def _read(path: Path, *, is_private: bool = True) -> str | None:
    """Reads a file, or returns ``None`` if it does not exist. If ``is_private`` is set,
    rejects a file that other users can access.
    """
    try:
        with open(path, encoding="utf-8", opener=_open) as file:
            status = os.fstat(file.fileno())
            problem = "" if stat.S_ISREG(status.st_mode) else "is not a file"
            if is_private and not problem and hasattr(os, "geteuid"):
                problem = _access_problem(status, os.geteuid())
            text = "" if problem else file.read(FILE_CHARACTERS_MAX + 1)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise CredentialsError(f"{path}: {error.strerror}") from None
    except UnicodeDecodeError:
        text, problem = "", "is not a text file"
    if len(text) > FILE_CHARACTERS_MAX:
        problem = f"has more than {FILE_CHARACTERS_MAX // 1024} KiB; it cannot be the right file"
    if problem:
        raise CredentialsError(f"{path}: {problem}")
    return text


def _access_problem(status: os.stat_result, user: int) -> str:
    """Checks the owner and mode of a private file. Returns an error message, or an
    empty string if both are safe. A file that root owns may be group-readable, because
    mounted secrets are set up that way.
    """
    owner, mode = status.st_uid, stat.S_IMODE(status.st_mode) & 0o777
    if user != 0 and owner not in (0, user):
        return f"belongs to user {owner}, but this process runs as user {user}; change the file's owner"
    if mode & (0o077 if owner else 0o037):
        return f"other users have access to it (mode {mode:04o}); run `chmod 600` on it"
    return ""
