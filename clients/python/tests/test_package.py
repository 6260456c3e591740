"""The package can be published, and its README works as printed."""

import doctest
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from clusters import BINARIES, REPOSITORY

from sched_client import Client, errors, tasks, testing

PACKAGE = REPOSITORY / "clients/python"
TOOLS = REPOSITORY / ".tools"


def blocks(language: str, page: Path = PACKAGE / "README.md") -> list[str]:
    return re.findall(
        rf"^```{language}\n(.*?)^```", page.read_text(), re.MULTILINE | re.DOTALL
    )


def run(
    *command: object, cwd: Path = PACKAGE, env: dict[str, str] | None = None
) -> str:
    done = subprocess.run(
        list(map(str, command)),
        cwd=cwd,
        env=env,
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize(
    ("version", "form"),
    [
        pytest.param("oldest", "sdist", marks=pytest.mark.tier("ci")),
        pytest.param("newest", "wheel", marks=pytest.mark.tier("prove")),
    ],
)
def test_the_first_job_runs_from_an_empty_folder_without_a_compiler(
    tmp_path: Path, version: str, form: str
) -> None:
    run(
        sys.executable,
        "-m",
        "build",
        "--no-isolation",
        f"--{form}",
        "--outdir",
        tmp_path / "dist",
    )
    run(
        (TOOLS / f"python/wheels/{version}/python").resolve(),
        "-m",
        "venv",
        tmp_path / "venv",
    )

    path = f"{tmp_path}/venv/bin"
    if form == "wheel":
        run(
            REPOSITORY / "scripts/package.sh",
            env=os.environ
            | {"FORMS": "wheel", "TARGET_DIR": str(BINARIES), "OUT": str(tmp_path)},
        )
        run(f"{path}/pip", "install", "--no-index", *tmp_path.glob("*.whl"))
    else:
        path += f":{BINARIES}"

    code = blocks("python")[0]
    commands = blocks("sh")[0]
    assert len(code.splitlines()) <= 10 and len(commands.splitlines()) == 2

    folder = tmp_path / "empty"
    folder.mkdir()
    (folder / "jobs.py").write_text(code)

    # The oldest Python gets the oldest Pydantic.
    pip = {
        "PIP_NO_INDEX": "1",
        "PIP_FIND_LINKS": f"{tmp_path}/dist {TOOLS}/python/wheels/{version}",
        "PIP_NO_CACHE_DIR": "1",
    }
    printed = run("/bin/sh", "-ec", commands, cwd=folder, env={"PATH": path, **pip})

    assert printed.endswith("\n5\n")
    for file in ("sched_client/py.typed", "sched_client-*/licenses/LICENSE"):
        assert list(tmp_path.glob(f"venv/lib/*/site-packages/{file}"))


def test_the_version_is_that_of_the_nodes() -> None:
    ours, theirs = (
        tomllib.loads(file.read_text())
        for file in (PACKAGE / "pyproject.toml", REPOSITORY / "Cargo.toml")
    )
    assert ours["project"]["version"] == theirs["workspace"]["package"]["version"]


def test_the_jobs_of_the_readme_run(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, jobs, *uses = (
        block for block in blocks("python") if not block.startswith(">>>")
    )
    (tmp_path / "jobs.py").write_text(jobs)
    monkeypatch.chdir(tmp_path)

    flags = blocks("sh")[1].removeprefix("python -m sched_client worker").split()
    program = "\n".join(["from jobs import *", *uses])
    with testing.worker(*flags):
        run(sys.executable, "-c", program, cwd=tmp_path)


@pytest.mark.parametrize(
    ("page", "result"),
    [
        ("README.md", "shipped with receipt-7"),
        ("docs/tutorials/python.md", "Welcomed ann@example.org"),
    ],
)
def test_the_tutorial_runs(
    client: Client, tmp_path: Path, page: str, result: str
) -> None:
    jobs = [block for block in blocks("python", REPOSITORY / page) if "App(" in block]
    (tmp_path / "jobs.py").write_text(jobs[0])
    (commands,) = (
        block for block in blocks("sh", REPOSITORY / page) if "jobs:app &" in block
    )
    commands = re.sub(r".*pip install.*\n", "", commands).replace(
        "python ", f"'{sys.executable}' "
    )

    printed = run("bash", "-ec", f"trap 'kill $!; wait' EXIT\n{commands}", cwd=tmp_path)
    assert result in printed.splitlines()


@pytest.mark.parametrize(
    ("page", "name"),
    [("docs/tutorials/python.md", "shop"), ("docs/tutorials/typescript.md", "signup")],
)
@pytest.mark.tier("ci")
def test_the_token_of_the_tutorial_allows_only_jobs(
    client: Client, page: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (commands,) = (
        block for block in blocks("sh", REPOSITORY / page) if "token create" in block
    )

    with testing.node(), monkeypatch.context() as patch:
        printed = run("bash", "-ec", commands.replace("sudo ", ""))
        patch.setenv("SCHED_TOKEN", re.findall(r"sched_[\w.-]+", printed)[0])

        with Client(namespace=name) as own, Client() as other:
            own.enqueue({"action": {"queue": name}})
            for caller in (own, other):
                with pytest.raises(errors.SchedError, match="namespace"):
                    caller.enqueue({"action": {"command": ["true"]}})


@pytest.mark.tier("ci")
def test_the_table_for_users_of_celery_runs(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    page = REPOSITORY / "docs/guides/celery-rewrite.md"
    cells = re.findall(r"(?m)^\|.*\|(.*)\|$", page.read_text())[2:]
    worker, *examples = re.findall("`(.*?)`", "".join(cells))
    (tmp_path / "jobs.py").write_text(blocks("python", page)[0])

    program = ["from jobs import *", "import contextlib, subprocess"]
    for number, code in enumerate(examples):
        if code.startswith("@"):
            body = "yield" if "around" in code else "pass"
            code += f"\ndef function{number}(*_): {body}"
        elif code.startswith("raise"):
            code = f"with contextlib.suppress(Retry): {code}"
        elif code.startswith("schedcli"):
            code = f"subprocess.run({code.split()}, check=True)"
        program.append(code)

    monkeypatch.chdir(tmp_path)
    with (
        testing.node(),
        testing.worker(*worker.removeprefix("python -m sched_client worker").split()),
    ):
        run(sys.executable, "-c", "\n".join(program), cwd=tmp_path)
    assert len(examples) > 20


@pytest.mark.tier("ci")
def test_the_backend_also_passes_its_tests_with_django_lts() -> None:
    env = os.environ | {"PYTHONPATH": f"{sys.prefix}/lts"}
    assert run(sys.executable, "-m", "django", "--version", env=env).startswith("5.2.")
    run(
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-p",
        "no:cacheprovider",
        "tests/test_django.py",
        env=env,
    )


def test_the_session_of_indico_works_as_printed(client: Client) -> None:
    result = doctest.testfile(
        str(PACKAGE / "README.md"), module_relative=False, optionflags=doctest.ELLIPSIS
    )
    assert result.failed == 0 and result.attempted > 10
    assert doctest.testmod(tasks).failed == 0


@pytest.mark.tier("ci")
def test_mypy_accepts_the_package_and_finds_wrong_calls() -> None:
    run(
        sys.executable,
        "-m",
        "mypy",
        "--strict",
        "--python-version=3.12",
        "--cache-dir",
        os.devnull,
        "sched_client",
        "tests/typed_calls.py",
    )


@pytest.mark.parametrize("name", ["django", "fastapi"])
def test_the_code_in_the_book_is_that_of_the_examples(name: str) -> None:
    code = "".join(
        file.read_text() for file in (REPOSITORY / "examples" / name).rglob("*.py")
    )
    shown = blocks("python", REPOSITORY / f"docs/guides/{name}.md")
    assert shown and [block for block in shown if block not in code] == []
