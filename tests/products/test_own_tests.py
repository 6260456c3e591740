"""Celery's own integration tests must pass on sched wherever they pass on Redis."""

import re
import shutil
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from xml.etree import ElementTree

import pytest
from clusters import Cluster, eventually
from conftest import Product
from databases import VALKEY

FILES = ["test_tasks.py", "test_canvas.py", "test_group_chains.py"]
#: Celery's tests have this port built in. The test has a network of its own.
REDIS = "redis://127.0.0.1:6379"

#: With more failures, the set-up is wrong, even if the same tests fail on Redis.
FAILURES_MAX = 10

#: The tests that cannot pass, by the reason. Each entry is a part of a test's name.
EXCEPTIONS: dict[str, list[str]] = {
    "protocol 1": ["False-1]", "True-1]", "header_errback[0-1]", "header_errback[2-1]"],
    "stamped revokes": ["test_revoked_by_headers", "test_revoke_by_stamped_headers"],
    "a worker inside the test's process": [
        # They read the worker's state, or its log.
        "test_send_task_without_ignore_result",
        "test_retry_preserves_ignore_result",
        "test_trace_log_arguments",
        # They connect to a signal that the worker sends.
        "test_replaced_task_nesting_level",
        "test_replaced_task_nesting_chain",
        "test_signal_bound_method_receivers",
        "test_chord_header_id_duplicated_on_rabbitmq_msg_duplication",
        "test_task_received_has_access_to_stamps",
        "linking_stamped_sig",
    ],
}


@pytest.fixture
def redis(tmp_path: Path) -> Iterator[None]:
    command = [VALKEY, "--bind", "127.0.0.1", "--save", ""]
    log = tmp_path / "valkey.log"
    with subprocess.Popen([*command, "--logfile", log], cwd=tmp_path) as server:
        eventually("Valkey is ready", lambda: "Ready" in log.read_text())
        yield
        server.terminate()


def run_tests(product: Product, broker: str, *selection: str) -> dict[str, str]:
    """Returns the outcome of each test, by its id for pytest."""
    product.environment |= {"TEST_BROKER": broker, "TEST_BACKEND": REDIS}
    plugins = ["-p", "celery.contrib.pytest", "-p", "own_worker"]
    flags = ["-q", *plugins, "--timeout=400", "--junitxml=report.xml"]
    product.start("tests.log", "-m", "pytest", *flags, *selection).wait()

    outcomes = {}
    for case in ElementTree.parse(product.folder / "report.xml").iter("testcase"):
        module, *classes = case.attrib["classname"].split(".")[2:]
        id = "::".join([f"t/integration/{module}.py", *classes, case.attrib["name"]])

        tags = {child.tag for child in case}
        if tags & {"failure", "error"}:
            outcomes[id] = "failed"
        else:
            outcomes[id] = "skipped" if "skipped" in tags else "passed"
    return outcomes


@pytest.mark.parametrize("part", ["own-5.7", "own-5.6"])
def test_celerys_tests_pass(
    part: str, open_product: Callable[[str], Product], cluster: Cluster, redis: None
) -> None:
    product = open_product(part)
    product.connect(cluster)
    shutil.copytree(product.home / "source", product.folder, dirs_exist_ok=True)

    files = [f"t/integration/{name}" for name in FILES]
    files = [file for file in files if (product.folder / file).exists()]
    listed = product.run("-m", "pytest", "-q", "--collect-only", *files)
    ids = re.findall(r"^t/integration/.*::.*", listed, re.MULTILINE)

    reasons = {
        id: reason
        for id in ids
        for reason, parts in EXCEPTIONS.items()
        if any(part in id for part in parts)
    }
    wanted = [id for id in ids if id not in reasons]
    outcomes = run_tests(product, "sched://celery", *wanted)
    assert outcomes.keys() == set(wanted)

    failed = [id for id, outcome in outcomes.items() if outcome == "failed"]
    assert len(failed) <= FAILURES_MAX, failed

    on_redis = run_tests(product, REDIS, *failed) if failed else {}
    print(f"\n{part}: {len(ids)} tests; {dict(Counter(outcomes.values()))}")
    print(f"left out: {dict(Counter(reasons.values()))}; failed, on Redis: {on_redis}")

    assert [id for id in failed if on_redis[id] == "passed"] == [], product.folder
