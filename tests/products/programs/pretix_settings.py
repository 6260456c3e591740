"""The settings of pretix, with the one import. Its broker is set in the environment."""

import json
import os

from celery import signals
from pretix.settings import *  # noqa: F403

import sched_client.celery  # noqa: F401


@signals.task_prerun.connect
def note_start(task, task_id, **_):
    """Lets the test count how often each task has started."""
    start = [task.name, task_id, task.request.retries, bool(task.acks_late)]
    with open(os.path.join(os.environ["DATA_DIR"], "starts"), "a") as starts:
        starts.write(json.dumps(start) + "\n")
