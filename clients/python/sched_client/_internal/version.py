"""Hashes the code that decides which steps a job takes.

That is the job's own file, and each file of its project that uses steps. The files are
searched on disk, because a job may import its helpers only when it runs. Other files
are left out, because settings may differ between the machines of one release.
"""

import functools
import hashlib
import itertools
import os
import sys
from collections.abc import Iterator
from pathlib import Path

#: Maximum number of folders that are searched. A script may lie in a home folder.
FOLDERS_MAX = 5000
_LIBRARY_FOLDERS = ("site-packages", "dist-packages", "node_modules", "sched_client")


@functools.cache
def hash_code(job_module: str) -> str:
    """Returns the hash for the jobs of a module, or ``""`` if it has no file."""
    file = getattr(sys.modules.get(job_module), "__file__", None)
    if not file:
        return ""

    path = Path(file).absolute()
    project_hash = _hash_files_with_steps(_find_project(path, job_module))
    return hashlib.sha256(_read(path) + project_hash).hexdigest()


def _find_project(path: Path, module: str) -> Path:
    """Returns the folder from which a module's top package is imported.

    For an installed application, it returns the folder of that package.
    """
    depth = module.count(".") + (path.stem == "__init__")
    places = [path, *path.parents][: depth + 2]

    *_, top_package, project = places
    return top_package if project.name in _LIBRARY_FOLDERS else project


@functools.cache
def _hash_files_with_steps(project: Path) -> bytes:
    digest = hashlib.sha256()
    for paths in itertools.islice(_list_sources(project), FOLDERS_MAX):
        for source in map(_read, paths):
            if b"sched_client" in source and b"steps" in source:
                digest.update(source)
    return digest.digest()


def _list_sources(project: Path) -> Iterator[list[Path]]:
    """Yields the Python files of each folder, in an order that machines agree on."""
    for folder, subfolders, files in os.walk(project):
        subfolders[:] = sorted(
            name
            for name in subfolders
            if not name.startswith((".", "__")) and name not in _LIBRARY_FOLDERS
        )
        yield [Path(folder, name) for name in sorted(files) if name.endswith(".py")]


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes() if path.is_file() else b""
    except OSError:
        return b""
