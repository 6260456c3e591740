"""The engine runs the scripts of clients/engine/testscripts whose worker has no journal on disk, and must print what the Rust engine prints.

clients/engine/tests/golden.rs describes the commands.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Iterator, List

import pytest
from conftest import REPOSITORY

from sched_client._proto import worker_pb2 as pb
from sched_client._proto.task_pb2 import RunId
from sched_client.engine import CONTACT_LOST, LEAVING, Engine, token_of
from sched_client.job import Token

SCRIPTS = sorted((REPOSITORY / "clients" / "engine" / "testscripts").glob("*.txt"))
CAUSES = {CONTACT_LOST: "contact lost", LEAVING: "leaving"}


def commands(text: str) -> List[List[str]]:
    return [line.split() for line in text.splitlines() if line and not line.startswith("#")]


def parts(path: Path) -> List[str]:
    return path.read_text().split("---\n")


def option(words: List[str], name: str) -> List[str]:
    return next((word[len(name) + 1 :].split(",") for word in words if word.startswith(name + "=")), [])


def attempt(index: int, run: int = 0) -> pb.Attempt:
    return pb.Attempt(run=RunId(task=7, number=run or index), token=pb.Token(index=index))


def attempts(words: List[str], run: int = 0) -> Iterator[pb.Attempt]:
    for word in words:
        if word[0].isdigit():
            first, _, last = word.partition("..")
            yield from (attempt(index, run) for index in range(int(first), int(last or first) + 1))


class Script:
    """A worker whose surroundings are the script."""

    def __init__(self, words: List[str]) -> None:
        self.now = 1_000_000
        self.slots = int((option(words, "slots") or ["1"])[0])
        self.engine = Engine(pb.Hello(slots=self.slots), ["?"], self.now)
        self.acknowledges = True

    def run(self, words: List[str]) -> List[str]:
        verb, arguments = words[0], words[1:]
        if verb == "wait":
            return self.wait(int(arguments[0]) * 1000)
        if verb == "status":
            left = "left" if self.engine.has_left() else "there"
            running, waiting, over = (self.engine.count(step) for step in ("running", "waiting", "over"))
            return [f"{left}, {running} run, {waiting} wait, {over} not recorded"]
        if verb == "ended":
            for wire in attempts(arguments):
                self.engine.handle(self.now, "ended", (token_of(wire), pb.Result(verdict=pb.VERDICT_SUCCESS)))
        elif verb == "nodes":
            self.engine = Engine(pb.Hello(slots=self.slots), arguments, self.now)
            self.engine.handle(self.now, "tick")
        elif verb == "leave":
            self.engine.handle(self.now, "leave", int(arguments[0]) * 1000)
        elif verb == "silence":
            self.acknowledges = False
        elif verb in ("connected", "disconnected"):
            self.engine.handle(self.now, verb)
        else:
            self.engine.handle(self.now, "message", self.message(verb, arguments))
        return self.settle()

    def message(self, verb: str, words: List[str]) -> pb.ToWorker:
        message = pb.ToWorker()
        if verb == "welcome":
            self.acknowledges = "silent" not in words
            message.welcome.lease_ms, message.welcome.heartbeat_ms = 10_000, 2_000
            message.recorded.extend(attempts(option(words, "recorded")))
            message.kills.extend(attempts(option(words, "kill")))
        elif verb == "redirect":
            message.redirect.leader = "".join(words)
        elif verb == "refused":
            message.refused.retry_after_ms = int(words[0])
        elif verb == "ack":
            message.heartbeat_ack.seq = int(words[0])
        elif verb == "run":
            for wire in attempts(words):
                run = message.runs.add(attempt=wire)
                run.delivery = pb.DELIVERY_AT_MOST_ONCE if "once" in words else pb.DELIVERY_AT_LEAST_ONCE
                run.lease_ms = 1000 * int((option(words, "lease") or ["10"])[0])
        else:
            lists = {"recorded": message.recorded, "granted": message.granted, "kill": message.kills}
            lists[verb].extend(attempts(words, int((option(words, "of") or ["0"])[0])))
        return message

    def wait(self, duration: int) -> List[str]:
        begin, done = self.now, []
        for _ in range(duration // 100):
            self.now += 100
            self.engine.handle(self.now, "tick")
            done += [f"{(self.now - begin) / 1000:g} s: {what}" for what in self.settle()]
        return done

    def settle(self) -> List[str]:
        done = []
        for order in self.engine.orders:
            if order[0] == "hello":
                held = [str(wire.token.index) for wire in order[1].held]
                draining = " draining" if order[1].draining else ""
                done.append(f"hello{draining} [{' '.join(held) if len(held) <= 10 else f'{len(held)} attempts'}]")
            elif order[0] == "stop":
                verb, cause = ("kill" if order[3] else "terminate"), CAUSES.get(order[2], order[2])
                done.append(f"{verb} {order[1].index}: {cause}")
            else:
                names = [word.index if isinstance(word, Token) else word for word in order[1:2]]
                done.append(" ".join(str(word) for word in [order[0], *names]))
        self.engine.orders = []
        refused: List[str] = []
        goodbye: List[str] = []
        while True:
            message = self.engine.next_message(self.now)
            done += [f"ask for {wire.token.index}" for wire in message.grant_requests]
            for completed in message.completed:
                verdict = pb.Verdict.Name(completed.result.verdict)[len("VERDICT_") :]
                done.append(f"report {completed.attempt.token.index} {verdict}")
            refused += [f"refuse {nack.attempt.token.index}: {nack.reason}" for nack in message.nacks]
            if message.HasField("heartbeat") and self.acknowledges:
                self.engine.handle(self.now, "message", self.message("ack", [str(message.heartbeat.seq)]))
            goodbye += ["goodbye"] if message.HasField("goodbye") else []
            if not message.ByteSize():
                return done + (refused if len(refused) <= 10 else [f"refuse {len(refused)} attempts"]) + goodbye


def without_sizes(line: str) -> str:
    """Messages of the two engines differ in size."""
    numbers = [int(number) for number in re.findall(r"refuse (\d+) attempts", line)]
    return f"[refuse {sum(numbers)} attempts]" if numbers else line


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script(path: Path) -> None:
    script, expected = parts(path)
    lines = commands(script)
    if "journal" in lines[0]:
        pytest.skip("a remote worker has no journal on disk")
    worker = Script(lines[0])
    actual = [f"[{', '.join(worker.run(words) if words[0] != 'worker' else [])}]" for words in lines]
    assert actual == [without_sizes(line) for line in expected.splitlines()]


def test_there_are_scripts() -> None:
    assert sum("journal" not in commands(parts(path)[0])[0] for path in SCRIPTS) >= 25
