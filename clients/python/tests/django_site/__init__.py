import importlib
import sys

import django

if django.VERSION < (6, 0):
    # Lets the same tests run with django-tasks.
    for part in ("", ".exceptions", ".signals"):
        sys.modules[f"django.tasks{part}"] = importlib.import_module(
            f"django_tasks{part}"
        )

    exceptions = sys.modules["django.tasks.exceptions"]
    exceptions.InvalidTask = exceptions.InvalidTaskError
