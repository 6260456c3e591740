"""Input for `mypy --strict`, which also fails if an ignored error does not occur."""

from typing import Any, Literal, assert_type

from sched_client import App, Handle, steps

app = App("shop")


@app.job(tries=3)
def add(a: int, b: int = 0) -> int:
    return a + b


@app.job()
async def greet(*, name: str) -> str:
    return name


async def use() -> None:
    assert_type(add(1), int)
    assert_type(await greet(name="Ann"), str)
    assert_type(add.options(delay="1m").enqueue(1, b=2).result(), int)
    assert_type(await (await greet.aenqueue(name="Ann")).aresult(), str)
    assert_type(app.enqueue_many(add.prepare(n) for n in range(3)), list[Handle[int]])
    app.enqueue_many([add.prepare(1), greet.prepare(name="Ann")])

    assert_type(steps.run("add", add, 1), int)
    assert_type(await steps.arun("greet", greet, name=steps.key), str)
    assert_type(steps.gather("all", [add.prepare(1)]), list[int])

    assert_type(steps.wait("ok", bool, timeout="1d"), bool)
    assert_type(steps.wait("ok", bool, timeout="1d", default=False), bool)
    assert_type(
        steps.wait("ids", list[int], timeout=60, default=None), list[int] | None
    )
    assert_type(steps.wait("anything", timeout="1d"), Any)
    assert_type(steps.wait("anything", timeout="1d", default=0), Any)
    assert_type(steps.wait("choice", Literal["a", "b"], timeout="1d"), Any)
    assert_type(await steps.await_answer("ok", bool, timeout="1d"), bool)
    assert_type(await steps.await_answer("n", int, timeout=1, default=None), int | None)

    steps.run("add", add, "1")  # type: ignore[arg-type]
    steps.wait("approval", bool)  # type: ignore[call-overload]
    add.enqueue("1")  # type: ignore[arg-type]
    add.options(key="a").prepare()  # type: ignore[call-arg]
    await greet.aenqueue(name=1)  # type: ignore[arg-type]
    add.options(if_exists="drop")  # type: ignore[arg-type]
    app.job(retries=3)  # type: ignore[call-arg]
