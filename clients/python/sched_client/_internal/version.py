"""Hashes the code that decides which steps a job takes.

That is the job's own file, and each imported module that uses steps. Other modules are
left out, because settings may differ between the machines of one release.
"""

import functools
import hashlib
import sys
from pathlib import Path
from types import ModuleType

_PACKAGE = __name__.partition(".")[0]


@functools.cache
def hash_code(job_module: str) -> str:
    """Returns the hash for the jobs of a module. Call it after the app's import."""
    digest = hashlib.sha256()
    for name in sorted({job_module, *_find_modules_with_steps()}):
        digest.update(_read_source(name))
    return digest.hexdigest()


@functools.cache
def _find_modules_with_steps() -> list[str]:
    """Returns the modules that have imported the package, its steps, or one step."""
    steps = sys.modules[f"{_PACKAGE}.steps"]
    functions = [getattr(steps, name) for name in steps.__all__]

    # Only identities are compared, because any other look at a lazy object loads it.
    ways_to_steps = {id(way) for way in [sys.modules[_PACKAGE], steps, *functions]}

    names = []
    for name, module in list(sys.modules.items()):
        if type(module) is not ModuleType or name.partition(".")[0] == _PACKAGE:
            continue
        if not ways_to_steps.isdisjoint(map(id, list(vars(module).values()))):
            names.append(name)
    return names


def _read_source(module: str) -> bytes:
    """Returns the content of a module's file, or nothing if there is none to read."""
    try:
        return Path(sys.modules[module].__file__ or "").read_bytes()
    except (KeyError, AttributeError, OSError):
        return b""
