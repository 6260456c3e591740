"""The public API: which names it has, and that editors can explain each of them."""

import ast
import doctest
import importlib
import itertools
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest

import sched_client
from sched_client import Client

PACKAGE = Path(sched_client.__file__).parent

#: The public modules, and their names. A change here is a change of the API.
PUBLIC = {
    "sched_client": """
        App Call Client Context Failure GiveUp Handle Job JobCancelled JobFailed
        ResultNotStored Retry SchedError Snooze Status StepFailed StepTimeout Stopped
        WrongArguments current errors steps
    """,
    "sched_client.app": "App AttemptHook EnqueueHook Failure JobDecorator ProcessHook",
    "sched_client.celery": "app_of in_transaction",
    "sched_client.client": "Accepted Client Record TaskRef",
    "sched_client.context": """
        Context ErrorClasses GiveUp Retry Snooze StepFailed StepTimeout Stopped
    """,
    "sched_client.django": "Backend ImmediateBackend Result Task app",
    "sched_client.errors": """
        CredentialsError Denied Invalid JobCancelled JobFailed NameTaken NotFound
        Overloaded PartlyEnqueued Refused ResultNotStored SchedError Unauthenticated
        Unreachable Untrusted WrongArguments WrongState
    """,
    "sched_client.integrations": "use_opentelemetry use_sentry",
    "sched_client.job": "Call CallOptions Handle Job JobOptions Status current",
    "sched_client.outbox": "Outbox",
    "sched_client.outbox.apps": "OutboxConfig",
    "sched_client.outbox.models": "OutboxRow",
    "sched_client.pytest_plugin": "sched_node",
    "sched_client.steps": "agather apatched arun asleep await_answer await_any gather "
    "patched run sleep time_limit wait wait_any",
    "sched_client.tasks": """
        AlarmTask HTTPTask Instant OneShotTask PeriodicTask SampleOneShotTask
        SamplePeriodicTask SendMailTask Task nowutc
    """,
    "sched_client.testing": "Queue answers capture node worker",
}

#: The names whose docstrings have an example, by module.
EXAMPLES = {
    "app": "App App.around_attempt App.around_enqueue App.enqueue_many App.job",
    "client": "Client Client.request",
    "job": """
        Call.schedule Handle Handle.result Job.enqueue Job.options Job.prepare current
    """,
    "outbox": "Outbox",
    "steps": "gather patched run sleep time_limit wait wait_any",
    "tasks": "PeriodicTask",
    "testing": "answers capture node worker",
}

#: Private classes from which public ones inherit members, with their files.
PRIVATE_BASES = {"_Delayed": "context.py", "BaseOutbox": "_internal/outbox.py"}

#: The file that the example of `testing.worker` imports.
JOBS = """
from sched_client import App

app = App("example")

@app.job()
def add(a: int, b: int) -> int:
    return a + b
"""

Function = ast.FunctionDef | ast.AsyncFunctionDef


def find_public_files() -> dict[str, Path]:
    """Returns the files with public names, by the name of their module."""
    files = {}
    for file in PACKAGE.rglob("*.py"):
        path = file.relative_to(PACKAGE.parent).with_suffix("")
        module = ".".join(path.parts).removesuffix(".__init__")
        if "._" not in module and ".migrations" not in module:
            files[module] = file
    return files


def parse(module: str) -> ast.Module:
    """Reads a module as editors do. Importing some would need Django's settings."""
    return ast.parse(find_public_files()[module].read_text())


def name_of(statement: ast.stmt) -> str:
    """Returns the name or the attribute of `self` that a statement defines, if any."""
    if isinstance(statement, Function | ast.ClassDef):
        return statement.name
    if isinstance(statement, ast.AnnAssign):
        return ast.unparse(statement.target).removeprefix("self.")
    if isinstance(statement, ast.Assign):
        return ast.unparse(statement.targets[0]).removeprefix("self.")
    return ""


def with_followers(body: list[ast.stmt]) -> Iterator[tuple[ast.stmt, ast.stmt | None]]:
    return itertools.pairwise([*body, None])


def find_gaps(statement: ast.stmt, follower: ast.stmt | None) -> Iterator[str]:
    """Yields what the documentation of a definition, or of its members, lacks."""
    name = name_of(statement)

    if isinstance(statement, ast.ClassDef):
        if not ast.get_docstring(statement):
            yield f"{name}: docstring"
        yield from (f"{name}.{gap}" for gap in find_member_gaps(statement))
    elif isinstance(statement, Function):
        yield from (f"{name}: {part}" for part in find_missing_parts(statement))
    else:
        # Editors show the text below an attribute, but no comment above it.
        value = follower.value if isinstance(follower, ast.Expr) else None
        if not isinstance(value, ast.Constant):
            yield f"{name}: docstring"


def find_member_gaps(definition: ast.ClassDef) -> Iterator[str]:
    methods = {
        member.name for member in definition.body if isinstance(member, Function)
    }

    for member, follower in with_followers(definition.body):
        name = name_of(member)
        if name in ("__init__", "__post_init__"):
            yield from find_constructor_gaps(member)

        is_alias = (
            isinstance(member, ast.Assign) and ast.unparse(member.value) in methods
        )
        is_of_django = name in ("task_class", "Meta") or name.startswith("supports_")
        if name and not (name.startswith("_") or is_alias or is_of_django):
            yield from find_gaps(member, follower)


def find_constructor_gaps(constructor: Function) -> Iterator[str]:
    yield from find_gaps(constructor, None)

    for statement, follower in with_followers(constructor.body):
        is_attribute = ast.unparse(statement).startswith("self.")
        name = name_of(statement)
        if is_attribute and name.isidentifier() and not name.startswith("_"):
            yield from find_gaps(statement, follower)


def find_missing_parts(function: Function) -> Iterator[str]:
    decorators = " ".join(map(ast.unparse, function.decorator_list))
    if "overload" in decorators:
        return

    docstring = ast.get_docstring(function) or ""
    if not docstring:
        yield "docstring"

    for node in ast.walk(function.args):
        is_public = isinstance(node, ast.arg) and not node.arg.startswith("_")
        if is_public and node.arg != "self" and f"{node.arg}: " not in docstring:
            yield f"argument {node.arg}"

    has_value = ast.unparse(function.returns) != "None" and "property" not in decorators
    if has_value and "Returns:" not in docstring and "Yields:" not in docstring:
        yield "Returns"


def find_examples(module: ModuleType) -> dict[str, doctest.DocTest]:
    """Returns the examples by name. They see none of their module's names."""
    tests = doctest.DocTestFinder().find(module, globs={"__name__": "__main__"})
    return {
        test.name.removeprefix(f"{module.__name__}."): test
        for test in tests
        if "Example:" in test.docstring
    }


def test_only_the_listed_modules_are_public() -> None:
    assert sorted(find_public_files()) == sorted(PUBLIC)


@pytest.mark.parametrize("module", PUBLIC)
def test_a_module_exports_the_listed_names(module: str) -> None:
    body = parse(module).body
    (exports,) = (statement for statement in body if name_of(statement) == "__all__")
    assert ast.literal_eval(exports.value) == PUBLIC[module].split()

    # Other classes and functions belong into `_internal`, or need an underscore.
    # `JobOwner` only spares job.py an import of app.py.
    defined = {node.name for node in body if isinstance(node, Function | ast.ClassDef)}
    unlisted = defined - set(PUBLIC[module].split()) - {"JobOwner"}
    assert [name for name in unlisted if not name.startswith("_")] == []


@pytest.mark.parametrize("module", PUBLIC)
def test_each_public_name_is_documented(module: str) -> None:
    tree = parse(module)
    assert ast.get_docstring(tree)

    gaps = []
    for statement, follower in with_followers(tree.body):
        if name_of(statement) in PUBLIC[module].split():
            gaps += find_gaps(statement, follower)
    assert gaps == []


@pytest.mark.parametrize(("name", "file"), PRIVATE_BASES.items())
def test_inherited_members_are_documented(name: str, file: str) -> None:
    body = ast.parse((PACKAGE / file).read_text()).body
    (base,) = (statement for statement in body if name_of(statement) == name)
    assert list(find_member_gaps(base)) == []


@pytest.mark.parametrize("name", EXAMPLES)
def test_the_examples_run(
    name: str, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "jobs.py").write_text(JOBS)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)

    examples = find_examples(importlib.import_module(f"sched_client.{name}"))
    assert sorted(examples) == EXAMPLES[name].split()

    runner = doctest.DocTestRunner()
    results = [runner.run(example) for example in examples.values()]
    sys.modules.pop("jobs", None)
    assert all(result.attempted and not result.failed for result in results)
