"""Tokens, and where a client finds its own: the same places and the same rules as
schedcli.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest
from fake_node import ADMIN_TOKEN, CLUSTER, CLUSTER_KEY, token

from sched_client._internal.credentials import FILE_CHARACTERS_MAX, Credentials
from sched_client._internal.keys import AccessToken, admin_token, fingerprint_of
from sched_client.errors import CredentialsError

OTHER = "xj4bnp4pahh6uqkbidpf3lrcem"


@pytest.fixture
def write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Callable[[str, str], Path]:
    """Writes private files into the folders of a user without credentials."""
    for name in ("XDG_STATE_HOME", "XDG_CONFIG_HOME"):
        # The specification says to ignore relative paths.
        monkeypatch.setenv(name, "relative")
    monkeypatch.setenv("HOME", str(tmp_path))

    def write(name: str, text: str) -> Path:
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o600)
        return path

    return write


def problem(find: Callable[[], object]) -> str:
    with pytest.raises(CredentialsError) as refused:
        find()
    assert "aaaa" not in str(refused.value), "no message contains a secret"
    return str(refused.value)


def test_the_first_place_with_credentials_counts(
    write: Callable[[str, str], Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    early = Credentials()
    assert problem(early.token).startswith("no credentials found; run `schedcli login`")
    write(".local/state/sched/cluster.key", CLUSTER_KEY.read_text())
    assert early.token().text == ADMIN_TOKEN, (
        "the first node has created the user's key"
    )

    # A data folder without a key, as that of a stand-alone worker, does not count.
    monkeypatch.setenv("SCHED_DATA_DIR", str(tmp_path / "data"))
    assert Credentials().token().text == ADMIN_TOKEN
    node_key = write("data/keys/cluster.key", "")
    assert problem(Credentials().token).startswith(
        f"{node_key}: is not a cluster key; "
    )

    contexts = [
        f'[contexts.c{id}]\nendpoints = ["node{id}:7400"]\ntoken = "{token(id)}"\n'
        for id in (1, 2)
    ]
    write(".config/sched/contexts.toml", 'current = "c2"\n' + "".join(contexts))
    found = Credentials()
    assert (found.token().text, found.endpoints) == (token(2), ["node2:7400"])

    monkeypatch.setenv("SCHED_TOKEN_FILE", str(tmp_path / "token"))
    found = Credentials()
    assert problem(found.token).endswith("token: does not exist")
    for id in (3, 4):
        write("token", f"{token(id)}\n")
        assert found.token().id == id, "the file is read each time"

    monkeypatch.setenv("SCHED_TOKEN", token(5))
    assert Credentials().token().id == 5
    assert Credentials(token(6)).token().id == 6
    monkeypatch.setenv("SCHED_TRUST", OTHER.upper())
    assert Credentials().token().text == token(5, OTHER)


def test_unusable_credentials_are_not_replaced_by_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, value, expected in (
        ("SCHED_TOKEN", "", "SCHED_TOKEN: the token is empty"),
        (
            "SCHED_TOKEN",
            "3.0",
            "SCHED_TOKEN: this is not a token; a token begins with `sched_`",
        ),
        (
            "SCHED_TRUST",
            "x",
            "SCHED_TRUST: 'x' is not a fingerprint; "
            "expected 26 characters from a to z and 2 to 7",
        ),
    ):
        with monkeypatch.context() as environment:
            environment.setenv(name, value)
            assert problem(Credentials) == expected


def test_damaged_contexts_are_refused(write: Callable[[str, str], Path]) -> None:
    for text, expected in (
        ("current = 1", 'there is no context "1"; known contexts: '),
        (
            f"current = 'a'\n[contexts.a]\nendpoints = []\ntoken = '{token(1)}x'",
            "the token is damaged",
        ),
        (
            f"current = 'a'\n[contexts.a]\nendpoints = []\ntoken = {token(1)}",
            "Invalid value (at line 4",
        ),
        (
            "current = 'a'\n[contexts.a]\nendpoints = []",
            "does not have the expected form",
        ),
        ("current = 'a'\ncontexts = 'a'", "does not have the expected form"),
    ):
        path = write(".config/sched/contexts.toml", text)
        assert problem(Credentials).startswith(f"{path}: {expected}")

    write(".config/sched/contexts.toml", "")
    assert Credentials().endpoints == []


def test_files_that_others_can_read_are_refused(
    write: Callable[[str, str], Path],
) -> None:
    path = write(".local/state/sched/cluster.key", CLUSTER_KEY.read_text())
    is_root = os.geteuid() == 0
    modes: dict[int, bool] = {
        0o600: True,
        0o400: True,
        0o440: is_root,
        0o644: False,
        0o660: False,
        0o602: False,
    }

    for mode, is_accepted in modes.items():
        path.chmod(mode)
        if is_accepted:
            assert Credentials().token().cluster == CLUSTER
        else:
            assert (
                problem(Credentials().token)
                == f"{path}: other users have access to it (mode {mode:04o}); "
                "run `chmod 600` on it"
            )

    path.write_text("x" * (FILE_CHARACTERS_MAX + 1))
    path.chmod(0o600)
    assert "more than 256 KiB" in problem(Credentials().token)

    path.write_bytes(b"\xff")
    assert problem(Credentials().token).endswith("is not a text file")

    path.unlink()
    os.mkfifo(path, 0o600)
    assert problem(Credentials().token).endswith("is not a file")


def test_derived_keys_are_those_of_the_nodes() -> None:
    text = CLUSTER_KEY.read_text()
    assert admin_token(text).text == ADMIN_TOKEN
    assert fingerprint_of(b"abc") == OTHER

    certificate_start = text.index("-----BEGIN CERT")
    key = text[:certificate_start]
    certificate = text[certificate_start:]
    for damaged in (
        "",
        key,
        certificate,
        key + text,
        text.replace("PRIVATE", "EC PRIVATE"),
        text.replace("MIGH", "MIG"),
    ):
        with pytest.raises(ValueError):
            admin_token(damaged)


def test_tokens_are_written_and_read() -> None:
    found = AccessToken.parse(f" {token(7).upper()}\n")
    assert (found.cluster, found.id, found.text) == (CLUSTER, 7, token(7))
    assert "aaaa" not in repr(found)

    secret = "a" * 52
    for text in (
        CLUSTER,
        "sched_",
        f"sched_{CLUSTER}_7",
        f"sched_{CLUSTER}_07_{secret}",
        f"sched_{CLUSTER}_7_{secret}a",
        f"{token(7)}_x",
    ):
        with pytest.raises(ValueError) as refused:
            AccessToken.parse(text)
        assert secret not in str(refused.value)
