"""Gives Celery's integration tests a worker of sched, in place of the one in a thread.

It is a plugin of pytest, and also the application that the worker imports.
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from celery.contrib.testing import worker
from celery.contrib.testing.app import TestApp

import sched_client.celery  # noqa: F401

#: The settings of the tests' application that differ from Celery's defaults.
SETTINGS = (
    "broker_url",
    "result_backend",
    "result_extended",
    "task_create_missing_queues",
)


@contextmanager
def start_worker(app: Any, **_: Any) -> Iterator[None]:
    settings = {name: app.conf[name] for name in SETTINGS}
    command = ["sched_client", "celery", "-A", "own_worker:app", "-c", "1", "--grace=0"]
    environment = os.environ | {"OWN_SETTINGS": json.dumps(settings)}

    with subprocess.Popen([sys.executable, "-m", *command], env=environment) as process:
        try:
            app.send_task("celery.ping").get(timeout=60)
            yield
        finally:
            process.terminate()


def pytest_configure(config: pytest.Config) -> None:
    if os.environ["TEST_BROKER"].startswith("sched:"):
        worker.start_worker = start_worker


if "OWN_SETTINGS" in os.environ:
    app = TestApp(config=json.loads(os.environ["OWN_SETTINGS"]), enable_logging=True)
    app.set_default()

    from t.integration.tasks import ClassBasedAutoRetryTask

    app.register_task(ClassBasedAutoRetryTask)
