"""Compares the records of the probe for run.sh. `tasks` first turns the imported tasks
into ones that start only by hand.
"""

import json
import re
import sys
from collections import Counter, defaultdict
from pathlib import Path

PACKAGES_MIN = 40
# Shells set these for themselves.
SHELL_VARIABLES = {"$PWD", "$OLDPWD", "$SHLVL", "$_"}
# These differ between any two starts of a service.
START_VARIABLES = {"$INVOCATION_ID", "$JOURNAL_STREAM", "$SYSTEMD_EXEC_PID", "$MAINPID"}
# The words with which the plan of a job can explain a difference. A variable is also
# explained by its name.
EXPLANATIONS = {"starts": "may not run there", "arguments": "carriage return"}

step = sys.argv[1]
folder = Path(sys.argv[2])


def read_lines(name):
    return (folder / name).read_text().splitlines()


def read_tasks():
    return [
        task
        for system in ("crontab", "systemd")
        for task in json.loads((folder / f"{system}.json").read_text())
    ]


def write_tasks():
    tasks = read_tasks()
    for task in tasks:
        task["schedule"] = {"manual": True}
        task["name"] += "." + task["labels"]["imported"]
        task["policy"]["require"] = {"host": "lab"}

    (folder / "tasks.json").write_text(json.dumps(tasks))
    (folder / "names").write_text("".join(task["name"] + "\n" for task in tasks))
    (folder / "users").write_text(
        ",".join({task["action"].get("user", "nobody") for task in tasks})
    )


def read_records(side):
    """Returns the starts of the probe in each job, in their order."""
    jobs = defaultdict(list)
    for line in read_lines(f"{side}.records"):
        fields = [
            bytes.fromhex(field[1:]).decode(errors="backslashreplace")
            for field in line.split()
        ]
        record = dict(zip(fields[::2], fields[1::2], strict=False))
        jobs[record.pop("job")].append(record)

    for records in jobs.values():
        records.sort(key=lambda record: int(record.pop("pid")))
    return jobs


def read_plan(system):
    """Yields each job of a plan: its key, name and text, and the text for all jobs."""
    plan, _, skipped = (
        (folder / f"{system}.plan").read_text().partition("\nNot imported:\n")
    )
    common = re.search(r"^As there.*?\n\n", plan, re.M | re.S)[0]
    imported = re.findall(r"^(\S+) \((\S+)\)\n  as .*\n((?:  .*\n)*)", plan, re.M)
    not_imported = re.findall(r"^  (\S+) \((\S+)\): (.*)", skipped, re.M)

    for name, source, text in imported + not_imported:
        key = source if system == "crontab" else re.sub("@.*", "@", name) + ".timer"
        yield key, name, text, common


def find_differences(there, here, succeeded_there, succeeded_here):
    """Yields the kind of each difference, and both values."""
    if len(there) != len(here):
        yield "starts", len(there), len(here)

    for one, other in zip(there, here, strict=False):
        for key in sorted(
            (one.keys() | other.keys()) - SHELL_VARIABLES - START_VARIABLES
        ):
            if one.get(key) != other.get(key):
                yield key, one.get(key), other.get(key)

    if succeeded_there is None:
        # Cron has no result. A run may fail only if a program has.
        if not succeeded_here and not any(
            "--exit=" in record["arguments"] for record in there
        ):
            yield "false failure", True, succeeded_here
    elif succeeded_there != succeeded_here:
        yield "result", succeeded_there, succeeded_here


def is_common(kind, there, here, common):
    """Whether the text for all jobs names a variable that only one side sets."""
    patterns = re.findall(r"\b[A-Z][A-Z_]+\*?(?:=[\w/]+)?", common)
    for name, _, value in (pattern.partition("=") for pattern in patterns):
        if re.fullmatch(r"\$" + name.replace("*", ".*"), kind) and (
            here == value if value else None in (there, here)
        ):
            return True
    return False


def is_explained(kind, text):
    if kind.startswith("$"):
        return re.search(rf"\b{re.escape(kind[1:])}\b", text)
    return kind in EXPLANATIONS and EXPLANATIONS[kind] in text


def compare():
    there = read_records("there")
    here = read_records("here")
    results = {
        side: {
            key: word == "true"
            for key, word in map(str.split, read_lines(f"{side}.results"))
        }
        for side in ("there", "here")
    }
    package_of = {
        file: package for package, file in map(str.split, read_lines("packages"))
    }

    counts = Counter()
    packages = set()
    unplanned = (there.keys() | results["there"].keys()) - {""}
    for system in ("crontab", "systemd"):
        for key, name, text, common in read_plan(system):
            unplanned.discard(key)
            name += "." + system

            if name not in results["here"]:
                is_wrong = there[key] and re.search(
                    "not run there|masked|not enabled|there ignores", text
                )
                verdict = "FAILED" if is_wrong else "not imported"
                details = [text]
            else:
                differences = [
                    difference
                    for difference in find_differences(
                        there[key],
                        here[key],
                        results["there"].get(key),
                        results["here"][name],
                    )
                    if not is_common(*difference, common)
                ]
                verdict, details = judge(differences, text, bool(there[key]))
                packages.add(package_of.get(Path(key.split(":")[0]).name))

            counts[verdict] += 1
            if verdict != "the same":
                print(f"{verdict}: {name} ({key})", *details, sep="\n    ")

    for key in unplanned:
        counts["FAILED"] += 1
        print(f"FAILED: {key} runs there, and is not in the plan")

    packages.discard(None)
    starts = sum(map(len, there.values()))
    print(
        f"{sum(counts.values())} jobs, {len(packages)} packages, "
        f"{starts} starts of the probe:",
        dict(counts),
    )
    sys.exit(counts["FAILED"] > 0 or len(packages) < PACKAGES_MIN)


def judge(differences, text, has_started):
    """Returns the verdict on an imported job, and a line for each difference to show.

    `text` is the job's part of the plan, which must explain each difference.
    """
    unexplained = [
        difference
        for difference in differences
        if not is_explained(difference[0], text)
    ]
    details = [
        f"{kind}: {one!r} there, {other!r} here"
        for kind, one, other in unexplained or differences
    ]

    if unexplained:
        return "FAILED", details
    if differences:
        return "differs as planned", details
    if has_started:
        return "the same", details
    return "idle on both sides", details


if step == "tasks":
    write_tasks()
else:
    compare()
