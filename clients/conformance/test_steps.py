"""Steps. README.md describes the programs of the job `steps`. Most tests run many calls
at once, which share one worker and one fault.
"""

import itertools
import json
import signal
import subprocess
from collections import defaultdict
from contextlib import closing
from typing import Any

import pytest
from clusters import BINARIES, SOON, Cluster, eventually
from drivers import Application, DriverError, Process
from fault_proxy import Fault, FaultProxy, Request

SETTINGS = {"slots": 40, "processes": 1}
A, B, C = ({"run": name} for name in "abc")
GATE = {"gate": "go"}
NAP = {"sleep": "nap", "for": "300ms"}
WAIT = {"wait": "approval", "timeout": "1h"}
BRIEF_WAIT = {"wait": "brief", "timeout": "100ms"}
GIVE_UP_ONCE = {"run": "bad", "fail": 1, "give_up": True}
CAUGHT = {"caught": "StepFailed"}
#: Sorting would change the order of these keys, whether by letter or by length.
RECEIPT = {"zoe": 0.1 + 0.2, "al": None, "bernard": ["é"]}


def gather(*programs: Any) -> Any:
    return {"gather": "parts", "programs": programs}


EXAMPLE = [
    {"run": "charge", "value": RECEIPT},
    gather([A], [B]),
    WAIT,
    {"run": "ship"},
    NAP,
    {"run": "ask"},
]
EXAMPLE_RESULT = [RECEIPT, [["a"], ["b"]], True, "ship", None, "ask"]


@pytest.fixture(autouse=True)
def one_process(app: Application) -> None:
    app.settings |= SETTINGS


class Call:
    """A call of the job `steps`."""

    def __init__(
        self, app: Application, tag: str, *program: Any, **options: Any
    ) -> None:
        self.app = app
        self.tag = tag
        self.id = app.client.enqueue(
            "steps", {"tag": tag, "program": program}, **options
        )

    def result(self) -> Any:
        return self.app.client.result(self.id)

    def failure(self) -> Any:
        return self.app.wait_for_end(self.id, "FAILED")

    def effects(self, subtask: str = "") -> list[str]:
        """Returns the names of the steps whose functions have started."""
        events = (event.split(" ", 1) for event in self.app.events())
        return [
            name
            for name, tag in events
            if tag == self.tag + subtask and not name.startswith(("attempt", "gate-"))
        ]

    def step(self, name: str, state: str) -> Any:
        """Waits until a step has this state, and returns it."""

        def find() -> Any:
            steps = self.app.cluster.api("GET", f"/runs/{self.id}/steps")["steps"]
            return next(
                step for step in steps if (step["name"], step["state"]) == (name, state)
            )

        return eventually(f"step {name} of {self.tag} is {state}", find)

    def wait_for_suspension(self) -> None:
        eventually(
            f"{self.tag} is suspended",
            lambda: self.app.run(self.id)["pending"] == "suspended",
        )

    def answer(self, value: Any = True, name: str = "approval") -> None:
        self.app.client.call("answer", id=self.id, name=name, value=value)

    def post(self, verb: str) -> None:
        self.app.cluster.api("POST", f"/runs/{self.id}/{verb}")

    def deploy(self, *program: Any) -> None:
        (self.app.folder / f"program-{self.tag}").write_text(json.dumps(program))


def approve(calls: list[Call]) -> None:
    for call in calls:
        call.step("approval", "open")
        call.answer()


def start_examples(app: Application) -> list[Call]:
    """Returns a call of the example for each of its steps, which stands at a gate after
    that step.
    """
    calls = [
        Call(app, f"after{n}", *EXAMPLE[:n], GATE, *EXAMPLE[n:])
        for n in range(1, len(EXAMPLE) + 1)
    ]
    approve(calls[EXAMPLE.index(WAIT) :])
    for call in calls:
        app.wait_for_event(f"gate-go {call.tag}")
    return calls


def finish_examples(app: Application, calls: list[Call], at_gate: Any = None) -> None:
    app.release("go")
    approve(calls[: EXAMPLE.index(WAIT)])
    for n, call in enumerate(calls, 1):
        check_example(call, [*EXAMPLE_RESULT[:n], at_gate, *EXAMPLE_RESULT[n:]])


def check_example(call: Call, result: Any) -> None:
    assert json.dumps(call.result()) == json.dumps(result), call.tag
    assert (call.effects(), call.effects(".0"), call.effects(".1")) == (
        ["charge", "ship", "ask"],
        ["a"],
        ["b"],
    ), call.tag


def terminate(worker: Process, proxy: FaultProxy) -> None:
    sent = len(proxy.requests)
    worker.popen.terminate()
    eventually(
        "it drains",
        lambda: any(
            "/poll" in request.path and not request.body["slots"]
            for request in proxy.requests[sent:]
        ),
    )


def is_of_steps(request: Request) -> bool:
    return "/steps" in request.path


def test_example_needs_one_slot_and_one_write_for_each_step_and_survives_lost_messages(
    app: Application, proxy: FaultProxy
) -> None:
    app.settings["hooks"] = True
    app.start_worker(proxy.address, slots=1, options={"steps": {"concurrency": 1}})
    straight = Call(app, "straight", *EXAMPLE)
    approve([straight])
    check_example(straight, EXAMPLE_RESULT)

    bodies = [request.body for request in proxy.requests if is_of_steps(request)]
    batches = [body if isinstance(body, list) else [body] for body in bodies if body]
    writes = [write for batch in batches for write in batch if "check" not in write]
    assert sorted(body["name"] for body in writes) == [
        "a",
        "approval",
        "ask",
        "b",
        "charge",
        "nap",
        "parts",
        "ship",
    ]
    assert bodies.count(None) == app.run(straight.id)["attempts"] - 1 == 3
    assert [event for event in app.events() if event.startswith("enter ")] == [
        "enter steps ann"
    ] * 6
    assert app.events().count("enqueued steps") == 2

    faults = defaultdict[str, Any](
        lambda: itertools.cycle([Fault.UNAVAILABLE, Fault.DROP_ANSWER, Fault.REPEAT])
    )
    proxy.choose_fault = lambda request: (
        next(faults[request.path]) if is_of_steps(request) else None
    )
    lossy = Call(app, "lossy", *EXAMPLE, tries=1)
    approve([lossy])
    check_example(lossy, EXAMPLE_RESULT)


def test_killed_worker_repeats_only_the_steps_that_were_running(
    app: Application,
) -> None:
    with closing(Application(app.language, app.cluster, app.folder)) as careful:
        careful.update("steps", delivery="at-most-once", tries=1)
        workers = [app.start_worker(), careful.start_worker()]
        slow = B | GATE
        once = Call(careful, "once", A, slow)
        inside = Call(app, "inside", A, slow)
        # The running step keeps the attempt from reporting its suspension.
        opened = Call(app, "opened", {"all": [slow, WAIT, gather([A], [A])]})
        examples = start_examples(app)
        until = opened.step("approval", "open")["until"]
        opened.step("parts", "finished")
        for call in (once, inside, opened):
            app.wait_for_event(f"b {call.tag}")

        for worker in workers:
            worker.kill()
        app.start_worker()
        careful.start_worker()
        finish_examples(app, examples)

        opened.wait_for_suspension()
        assert opened.step("approval", "open")["until"] == until
        opened.answer()
        assert (opened.result(), opened.effects(".0")) == (
            [["b", True, [["a"], ["a"]]]],
            ["a"],
        )

        eventually("the run is lost", lambda: app.run(once.id)["state"] == "LOST")
        app.cluster.cli("resolve", once.id, "--as", "retry")
        for call in (once, inside):
            assert (call.result(), call.effects()) == (["a", "b"], ["a", "b", "b"])


@pytest.mark.in_turns("language")
def test_new_leader_after_each_step_changes_nothing(
    app: Application, three: Cluster
) -> None:
    app.update("steps", lease="1m")
    app.start_worker()
    examples = start_examples(app)
    three.kill_leader()
    finish_examples(app, examples)


def test_new_code_after_each_step_changes_nothing(app: Application) -> None:
    worker = app.start_worker(grace=0.2)
    examples = start_examples(app)
    worker.stop()

    for n, call in enumerate(examples, 1):
        # The closed steps would now return other values, and a new step takes the place
        # of the gate.
        call.deploy(
            *(
                step | {"value": "new"} if "run" in step else step
                for step in EXAMPLE[:n]
            ),
            gather() | {"gather": "new"},
            *EXAMPLE[n:],
        )

    app.start_worker(is_newer=True)
    finish_examples(app, examples, at_gate=[])


def test_sigterm_stops_before_the_next_step_and_tries_outlast_the_process(
    app: Application, proxy: FaultProxy
) -> None:
    worker = app.start_worker(proxy.address)
    call = Call(app, "x", A | GATE, B, tries=1)
    failing = Call(app, "failing", A | GATE | {"fail": 9})
    for tag in ("x", "failing"):
        app.wait_for_event(f"a {tag}")

    terminate(worker, proxy)
    app.release("go")
    assert (worker.popen.wait(SOON), call.effects()) == (0, ["a"])

    app.start_worker()
    assert (call.result(), call.effects()) == (["a", "b"], ["a", "b"])
    assert (failing.failure()["attempts"], failing.effects()) == (3, ["a"] * 3)


def test_outage_uses_no_try_and_a_refused_attempt_stops(
    app: Application, proxy: FaultProxy
) -> None:
    app.start_worker(proxy.address, options={"steps": {"concurrency": 1}})
    patient = Call(app, "patient", A | GATE, B, tries=1)
    app.wait_for_event("a patient")

    proxy.choose_fault = lambda _: Fault.UNAVAILABLE
    app.release("go")
    eventually(
        "the lease stops the attempt",
        lambda: any(request.has_results for request in proxy.requests),
    )

    proxy.choose_fault = lambda _: None
    assert patient.result() == ["a", "b"]

    stale = Call(app, "stale", {"try": A | {"gate": "late"}}, B)
    app.wait_for_event("a stale")
    # Without polls, only the refusal of its step tells the worker of the cancel.
    proxy.choose_fault = lambda request: (
        None if is_of_steps(request) else Fault.UNAVAILABLE
    )
    sent = len(proxy.requests)
    eventually(
        "the open poll ends",
        lambda: sum("/poll" in request.path for request in proxy.requests[sent:]) > 1,
    )

    stale.post("cancel")
    app.release("late")
    report = eventually(
        "its report",
        lambda: next(
            request for request in proxy.requests[sent:] if request.has_results
        ),
    ).body["ended"][-1]

    assert (
        report["outcome"],
        stale.effects(),
        app.cluster.api("GET", f"/runs/{stale.id}/steps")["steps"],
    ) == ("stopped", ["a"], [])


def test_programs_have_these_results_and_effects(app: Application) -> None:
    digits = list("0123456789")
    cases = {
        "empty-values": (
            [A | {"value": None}, B | {"value": ""}, NAP],
            [None, "", None],
            ["a", "b"],
        ),
        "caught-failure-is-replayed": (
            [{"try": GIVE_UP_ONCE}, NAP, A],
            [CAUGHT, None, "a"],
            ["a", "bad"],
        ),
        "catch-leaves-the-tries": ([{"try": A | {"fail": 2}}], ["a"], ["a"] * 3),
        "last-failure-is-caught": (
            [{"try": A | {"fail": 9}}, B | {"fail": 2}],
            [CAUGHT, "b"],
            list("aaabbb"),
        ),
        "suspension-is-not-caught": ([{"try": NAP}, A], [None, "a"], ["a"]),
        "tries-for-each-step": (
            [A | {"fail": 2}, B | {"fail": 2}],
            ["a", "b"],
            list("aaabbb"),
        ),
        "sleeps-use-no-try": (
            [*(NAP | {"sleep": n} for n in digits[:5]), A | {"fail": 2}],
            [*[None] * 5, "a"],
            ["a"] * 3,
        ),
        "ten-fail-together": (
            [{"all": [{"run": n, "fail": 1} for n in digits]}],
            [digits],
            sorted(digits * 2),
        ),
        "three-timeouts": (
            [{"try": BRIEF_WAIT | {"wait": n}} for n in digits[:3]],
            [{"caught": "StepTimeout"}] * 3,
            [],
        ),
        "null-default": ([BRIEF_WAIT | {"default": None}], [None], []),
        "time-limit": (
            [{"try": A | {"gate": "never", "limit": "50ms"}}, NAP, B],
            [CAUGHT, None, "b"],
            list("aaab"),
        ),
        "no-subtask": ([gather(), NAP], [[], None], []),
        "one-subtask": ([gather([A])], [[["a"]]], []),
        "nested-in-reverse": (
            [gather([gather([NAP, A], [B])], [C])],
            [[[[[None, "a"], ["b"]]], ["c"]]],
            [],
        ),
    }

    app.start_worker()
    calls = [Call(app, tag, *program) for tag, (program, _, _) in cases.items()]
    assert {call.tag: (call.result(), sorted(call.effects())) for call in calls} == {
        tag: case[1:] for tag, case in cases.items()
    }


def test_mistakes_and_uncaught_failures_end_the_run_and_name_the_step(
    app: Application,
) -> None:
    culprit = {"run": "culprit"}
    cases = {
        "repeated": ([culprit, {"try": culprit}], "culprit", 1),
        "repeated-at-once": ([{"try": {"all": [culprit, culprit]}}], "culprit", 1),
        "nested": ([{"try": A | {"nested": True}}], "inner", 1),
        "misnamed": ([{"try": {"run": "culprit "}}], "culprit", 1),
        "refused": ([{"try": {"sleep": "culprit", "for": "4000d"}}], "culprit", 1),
        "given-up": ([GIVE_UP_ONCE], "boom", 1),
        "out-of-tries": ([culprit | {"fail": 9}], "culprit", 3),
        "timed-out": ([BRIEF_WAIT], "brief", 2),
    }

    app.start_worker()
    for call in [Call(app, tag, *program, C) for tag, (program, _, _) in cases.items()]:
        run = call.failure()
        _, text, attempts = cases[call.tag]
        assert (
            text in run["reason"]
            and run["attempts"] == attempts
            and "c" not in call.effects()
        ), (call.tag, run)


def test_running_steps_are_stored_before_attempt_ends_and_first_closed_step_wakes(
    app: Application,
) -> None:
    app.start_worker()
    waiting = Call(app, "waiting", {"all": [A | GATE, WAIT]})
    failing = Call(app, "failing", {"all": [A | GATE, B | {"fail": 1}]})
    sleeping = Call(app, "sleeping", {"all": [{"sleep": "long", "for": "1h"}, NAP]})

    waiting.step("approval", "open")
    failing.step("b", "retrying")
    app.release("go")

    waiting.wait_for_suspension()
    waiting.answer()
    assert (waiting.result(), waiting.effects()) == ([["a", True]], ["a"])
    assert (failing.result(), sorted(failing.effects())) == (
        [["a", "b"]],
        ["a", "b", "b"],
    )

    app.wait_for_event("attempt sleeping", 2)
    sleeping.step("nap", "finished")
    sleeping.wait_for_suspension()


def test_early_answer_is_kept_and_late_or_forbidden_answers_are_refused(
    app: Application,
) -> None:
    early = Call(
        app, "early", A | {"fail": 1}, WAIT | {"timeout": "0s", "default": "timeout"}
    )
    for _ in range(2):
        early.answer(False)
    with pytest.raises(DriverError):
        early.answer(True)

    app.start_worker()
    during = Call(app, "during", A | GATE, WAIT)
    late = Call(
        app,
        "late",
        BRIEF_WAIT | {"default": "timeout"},
        WAIT | {"prompt": "Ship it?"},
        key="é &/",
    )

    app.wait_for_event("a during")
    during.answer(RECEIPT)
    app.release("go")
    assert (early.result(), during.result()) == (["a", False], ["a", RECEIPT])

    assert late.step("approval", "open")["prompt"] == "Ship it?"
    with pytest.raises(DriverError):
        late.answer(name="brief")
    assert Call(app, "joined", key="é &/", if_exists="join").id == late.id

    successor = Call(app, "successor", WAIT, key="é &/")
    by_key = {"job": "steps", "key": "é &/", "name": "approval"}
    app.token = app.cluster.create_token(f"{app.name}-viewer", "viewer")
    with pytest.raises(DriverError, match="runner"):
        app.start_client().call("answer", **by_key, value="viewer")
    app.client.call("answer", **by_key, value=True)
    assert late.result() == ["timeout", True]
    successor.step("approval", "open")
    with pytest.raises(DriverError):
        late.answer(name="after its end")


def test_changed_steps_get_their_own_values_or_fail_until_the_code_is_mended(
    app: Application,
) -> None:
    app.start_worker()
    first = WAIT | {"wait": "first"}
    second = WAIT | {"wait": "second"}
    old = [A, B, gather([]), first, second, WAIT]
    calls = [
        Call(app, tag, *old) for tag in ("moved", "renamed", "same", "kind", "length")
    ]
    moved, renamed, same, kind, length = calls
    for call in calls:
        call.answer(1, "first")
        call.answer(2, "second")

    programs = [
        [second, first, C, B, A],
        [A, C],
        old,
        [{"try": {"run": "parts"}}],
        [{"try": gather([], [])}],
    ]
    for call, program in zip(calls, programs, strict=True):
        call.step("approval", "open")
        call.wait_for_suspension()
        call.deploy(*program)
        call.post("retry")

    assert (moved.result(), moved.effects()) == ([2, 1, "c", "b", "a"], ["a", "b", "c"])
    assert (renamed.result(), renamed.effects()) == (["a", "c"], ["a", "b", "c"])
    same.wait_for_suspension()

    for call in (kind, length):
        assert "parts" in call.failure()["reason"]
        call.deploy(*old[:3])
        call.post("retry")
        assert (call.result(), call.effects()) == (["a", "b", [[]]], ["a", "b"])


@pytest.mark.in_turns("language")
def test_retry_repeats_only_the_failed_steps_and_subtasks(app: Application) -> None:
    app.start_worker()
    parts = gather([A], [B, GIVE_UP_ONCE])
    plain = Call(app, "plain", A, B, GIVE_UP_ONCE)
    rewound = Call(app, "rewound", A, B, GIVE_UP_ONCE)
    parent = Call(app, "parent", parts)
    caught = Call(app, "caught", {"try": parts}, NAP)
    timed_out = Call(app, "timed-out", BRIEF_WAIT)

    for call in (plain, rewound, parent, timed_out):
        call.failure()

    details, _ = caught.result()
    assert (
        details["results"] == [["a"], None]
        and details["errors"][0] is None
        and "boom" in details["errors"][1]
    )

    # The two failed subtasks count too.
    assert app.job("steps")["failed"] == 6

    timed_out.deploy(WAIT | {"wait": "brief"})
    for call in (plain, rewound, parent, timed_out):
        call.post("retry?from=b" if call is rewound else "retry")

    assert plain.result() == rewound.result() == ["a", "b", "bad"]
    assert (plain.effects(), rewound.effects()) == (
        ["a", "b", "bad", "bad"],
        ["a", "b", "bad", "b", "bad"],
    )
    assert (parent.result(), parent.effects(".0"), parent.effects(".1")) == (
        [[["a"], ["b", "bad"]]],
        ["a"],
        ["b", "bad", "bad"],
    )
    timed_out.step("brief", "open")


@pytest.mark.in_turns("language")
def test_status_counts_only_the_calls_that_still_count_as_failed(
    app: Application,
) -> None:
    app.start_worker()
    calls = [Call(app, tag, GIVE_UP_ONCE) for tag in "abc"]
    for call in calls:
        call.failure()

    calls[0].post("retry")
    calls[0].result()

    problems = [
        str(problem) for problem in app.cluster.api("GET", "/status")["problems"]
    ]
    assert any(
        f"{app.name}.steps" in problem and "has 2 failed calls" in problem
        for problem in problems
    ), problems


def test_failed_subtask_reaches_on_failure_like_any_call(app: Application) -> None:
    app.settings["hooks"] = True
    app.start_worker()
    parts = gather([A], [GIVE_UP_ONCE])
    parent = Call(app, "parent", parts)
    caught = Call(app, "caught", {"try": parts})
    parent.failure()
    assert "boom" in caught.result()[0]["errors"][1]

    # A failure and the call of its hook are stored together, so no further call can
    # follow.
    assert (
        len(app.cluster.api("GET", f"/tasks/{app.name}.on_failure/runs")["runs"]) == 3
    )
    eventually("the hooks finish", lambda: app.job("on_failure")["finished"] == 3)

    (failure,) = (
        event
        for event in app.events()
        if event.startswith(f"failure steps {parent.id} parent: ")
    )
    assert "parts" in failure and "boom" in failure


@pytest.mark.in_turns("language")
def test_end_of_a_run_cancels_its_subtasks_and_a_cancelled_subtask_fails_its_gather(
    app: Application,
) -> None:
    app.start_worker()
    calls = [
        Call(app, tag, gather([WAIT]), A)
        for tag in ("cancelled", "failed", "finished", "bereft")
    ]
    cancelled, failed, finished, bereft = calls
    subtasks = [call.step("parts", "open")["subtasks"][0]["run"] for call in calls]
    for call in calls:
        call.wait_for_suspension()

    # A subtask with steps fails with its parent, so that retention keeps them.
    kept = subtasks.pop(1)
    eventually(
        "the subtask has a step", lambda: app.run(kept)["pending"] == "suspended"
    )

    cancelled.post("cancel")
    for call, step in [(failed, GIVE_UP_ONCE), (finished, B)]:
        call.deploy(step)
        call.post("retry")
    app.cluster.api("POST", f"/runs/{subtasks[-1]}/cancel")

    for run in [cancelled.id, *subtasks]:
        app.wait_for_end(run, "TERMINATED")
    app.wait_for_end(kept, "FAILED")
    assert (
        "parts" in bereft.failure()["reason"]
        and finished.result() == ["b"]
        and app.events().count("attempt cancelled") == 1
    )


@pytest.mark.in_turns("language")
def test_steps_close_during_a_pause_and_outlast_their_subtasks(
    app: Application,
) -> None:
    app.update("steps", keep_finished=1)
    app.start_worker()
    call = Call(app, "x", {"try": gather([A], [B], [GIVE_UP_ONCE])}, WAIT)
    call.step("approval", "open")
    call.wait_for_suspension()

    finished_runs = f"/tasks/{app.name}.steps/runs?state=finished"
    eventually(
        "retention", lambda: len(app.cluster.api("GET", finished_runs)["runs"]) < 2
    )

    app.update("steps", keep_finished=100)
    app.cluster.api("POST", f"/tasks/{app.name}.steps/pause", {})
    call.answer()
    call.step("approval", "finished")
    app.wait_for_end(app.submit("mark", {"tag": "other"}))
    assert app.run(call.id)["state"] == "PENDING"

    app.cluster.api("POST", f"/tasks/{app.name}.steps/resume")
    assert call.result()[0]["results"] == [["a"], ["b"], None]


def test_sleep_does_not_count_for_the_time_limit(app: Application) -> None:
    app.start_worker(options={"steps": {"time_limit": "3s"}})
    assert Call(app, "longer", NAP | {"for": "3100ms"}).result() == [None]


def test_at_most_once_run_continues_after_sigterm(
    app: Application, proxy: FaultProxy
) -> None:
    app.update("steps", delivery="at-most-once", tries=1)
    worker = app.start_worker(proxy.address)
    call = Call(app, "x", A | GATE, B)
    app.wait_for_event("a x")

    terminate(worker, proxy)
    app.release("go")
    assert (worker.popen.wait(SOON), call.effects()) == (0, ["a"])

    app.start_worker()
    assert (call.result(), call.effects()) == (["a", "b"], ["a", "b"])


@pytest.mark.in_turns("language")
def test_shutdown_holds_an_answered_run_back_and_a_dequeue_ends_a_suspended_one(
    app: Application, three: Cluster
) -> None:
    app.start_worker()
    calls = [Call(app, tag, WAIT, A) for tag in ("answered", "dequeued")]
    answered, dequeued = calls
    for call in calls:
        call.wait_for_suspension()

    three.cli("shutdown")
    answered.answer()
    answered.step("approval", "finished")
    assert app.run(answered.id)["state"] == "PENDING"

    three.cli("start")
    assert answered.result() == [True, "a"]

    three.cli("dequeue", f"{app.name}.steps", "--yes")
    assert (
        app.wait_for_end(dequeued.id, "TERMINATED")["attempts"],
        dequeued.effects(),
    ) == (1, [])


@pytest.mark.in_turns("language")
def test_restore_keeps_earlier_steps_and_repeats_later_ones(
    app: Application, three: Cluster, request: pytest.FixtureRequest
) -> None:
    worker = app.start_worker()
    call = Call(app, "x", A, WAIT, B)
    backup = app.folder / "backup"
    call.wait_for_suspension()
    three.cli("cluster", "backup", str(backup))

    call.answer("lost")
    assert call.result() == ["a", "lost", "b"]
    worker.stop()
    three.stop()

    subprocess.run(
        [
            BINARIES / "schednode",
            "restore",
            backup,
            "--data-dir",
            app.folder / "restored/n1",
        ],
        check=True,
    )
    app.cluster = Cluster(app.folder / "restored", 1)
    request.addfinalizer(app.cluster.stop)
    app.cluster.cli("start")

    app.start_worker()
    app.cluster.cli("answer", call.id, "approval", "again")
    assert (app.wait_for_end(call.id)["result"], call.effects()) == (
        ["a", "again", "b"],
        ["a", "b", "b"],
    )


def test_status_names_the_step_for_which_a_call_waits(app: Application) -> None:
    app.start_worker()
    call = Call(app, "a", A, WAIT, key="order")
    call.wait_for_suspension()
    assert app.client.call("find", job="steps", key="order")[-1] == "approval"

    call.answer()
    call.result()
    assert app.client.call("find", job="steps", key="order")[-1] is None


def test_step_far_over_the_quota_waits_for_room_without_a_slot(
    app: Application, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The first request creates an admin token, which cannot be done with a namespace.
    app.cluster.api("GET", "/status")
    app.cluster.cli("namespace", "set", app.name, "--backlog-max", "1GiB")
    monkeypatch.setenv("SCHED_NAMESPACE", app.name)

    # Calls that nobody takes fill two margins. Only the finisher then stores steps.
    for _ in range(17):
        app.client.enqueue("echo", {"value": "x" * 1_000_000}, queue="nobody")
    finisher = Call(app, "finisher", A, WAIT)
    other = Call(app, "other", A, B, delay="1h")
    app.cluster.cli("namespace", "set", app.name, "--backlog-max", "1KiB")

    app.start_worker()
    finisher.wait_for_suspension()
    other.post("retry")
    eventually("it waits", lambda: app.run(other.id)["reason_code"] == "awaits_room")
    assert other.effects() == ["a"]

    app.cluster.cli("namespace", "set", app.name, "--backlog-max", "1GiB")
    assert other.result() == ["a", "b"]
    assert other.effects() == ["a", "a", "b"]


def test_answers_queue_up_come_before_their_call_and_must_fit(app: Application) -> None:
    app.start_worker()
    message = {"wait": "message", "timeout": "1h"}
    end = {"any": "end", "names": ["paid", "cancelled"], "timeout": "1h"}
    by_key = {"job": "steps", "key": "k"}

    eventually("the job is published", lambda: app.job("steps"))
    app.client.call("answer", **by_key, name="message", value="one")
    chat = Call(app, "chat", message, message, message, end, key="k")
    for text in ("two", "two"):
        app.client.call("answer", **by_key, name="message", value=text)

    chat.step("end", "open")
    chat.answer("too slow", "cancelled")
    assert chat.result() == ["one", "two", "two", ["cancelled", "too slow"]]
    app.client.call("answer", **by_key, name="cancelled", value="too slow")

    # The text would count as a yes.
    gate = Call(app, "gate", WAIT | {"default": False})
    gate.step("approval", "open")
    with pytest.raises(DriverError, match="boolean"):
        gate.answer("reject")
    gate.answer(False)
    assert gate.result() == [False]


def test_values_have_one_limit_and_work_beyond_it_is_not_repeated(
    app: Application,
) -> None:
    app.start_worker()
    large = A | {"size": 300_000}
    call = Call(app, "x", gather([large]), large, NAP)
    assert call.result() == [[["x" * 300_000]], "x" * 300_000, None]

    unused = {"do": B, "finally": A | {"size": 2**20}}
    used = {"if": A | {"size": 2**20}, "then": B, "else": B}
    assert Call(app, "unused", unused, NAP).result() == ["b", None]

    if app.language == "python":
        assert "is not stored" in Call(app, "used", used).failure()["reason"]


def test_older_code_gets_a_run_last_and_does_not_pass_over_its_steps(
    app: Application,
) -> None:
    # The driver reads a program from its file, so a file can stand for the older code.
    old = app.start_worker()
    eventually("the old code is published", lambda: app.job("steps"))
    old.popen.send_signal(signal.SIGSTOP)
    new = app.start_worker(is_newer=True)

    call = Call(app, "x", A, WAIT | {"wait": "fraud"}, B)
    call.step("fraud", "open")
    call.wait_for_suspension()
    old.popen.send_signal(signal.SIGCONT)
    new.stop()

    call.deploy(A, B)
    call.answer(False, "fraud")
    assert "passes over" in call.failure()["reason"]
    assert call.effects() == ["a"]


def test_new_code_can_tell_that_a_run_is_past_its_new_step(app: Application) -> None:
    app.start_worker()
    welcome = {"if": {"patched": "v2"}, "then": C, "else": {"each": []}}
    old = Call(app, "old", A, WAIT)
    old.wait_for_suspension()

    old.deploy(welcome, A, WAIT)
    new = Call(app, "new", welcome, A, WAIT)
    approve([old, new])
    assert (old.result(), new.result()) == ([[], "a", True], ["c", "a", True])


def test_new_step_that_a_run_skips_does_not_keep_it_from_its_refusal(
    app: Application,
) -> None:
    app.start_worker()
    call = Call(app, "x", A, WAIT)
    call.wait_for_suspension()

    call.deploy({"if": {"patched": "v2"}, "then": C, "else": {"each": []}}, A, WAIT, B)
    call.answer(False)
    assert call.result() == [[], "a", False, "b"]


def test_step_takes_one_small_request_and_a_woken_run_one_list(
    app: Application, proxy: FaultProxy
) -> None:
    app.start_worker(proxy.address)
    Call(app, "x", A, B, NAP, C).result()

    batches = [
        request.body for request in proxy.requests if request.path == "/v1/steps"
    ]
    assert [[step["name"] for step in batch] for batch in batches] == [
        ["a"],
        ["b"],
        ["c"],
    ]
    assert all(len(json.dumps(batch)) < 100 for batch in batches)

    lists = [
        request
        for request in proxy.requests
        if is_of_steps(request) and not request.body
    ]
    assert len(lists) == 1


def test_subtasks_inherit_the_priority_of_their_parent(app: Application) -> None:
    app.start_worker()
    call = Call(app, "x", gather([A]), priority=50)

    (subtask,) = call.step("parts", "finished")["subtasks"]
    assert app.run(subtask["run"])["priority"] == 50


def test_retry_that_would_replay_a_failure_names_the_step_and_gets_new_keys(
    app: Application,
) -> None:
    app.start_worker()
    key = {"key": True}
    call = Call(app, "x", A | key, {"do": GIVE_UP_ONCE | key, "finally": B})
    call.failure()

    with pytest.raises(AssertionError, match='--from "bad"'):
        app.cluster.cli("retry", call.id)

    app.cluster.cli("retry", f"{app.name}.steps", "--all", "--from", "bad")
    assert call.result() == [f"{call.id}/a", f"{call.id}/bad@1"]


def test_attempt_that_is_cut_off_begins_no_step(
    app: Application, proxy: FaultProxy
) -> None:
    app.start_worker(proxy.address)
    call = Call(app, "x", A, GATE, B)
    app.wait_for_event("gate-go x")

    # Without polls, nothing tells the worker that it has lost the run.
    proxy.choose_fault = lambda request: (
        None if is_of_steps(request) else Fault.UNAVAILABLE
    )
    sent = len(proxy.requests)
    eventually(
        "the open poll ends",
        lambda: sum("/poll" in request.path for request in proxy.requests[sent:]) > 1,
    )
    call.post("cancel")
    app.wait_for_end(call.id, "TERMINATED")

    app.release("go")
    eventually(
        "it asks before its step",
        lambda: any(is_of_steps(request) for request in proxy.requests[sent:]),
    )
    assert call.effects() == ["a"]
