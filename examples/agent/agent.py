"""A support agent whose loop survives the death of its worker and of the leader.

Each request to the model, and each tool's work, is a step. After a crash or a wait, the
job starts from the top, and pydantic-ai builds the same conversation again from the
stored responses.
"""

import os
from pathlib import Path
from typing import Any

from pydantic_ai import Agent, ModelRetry, RunContext, UsageLimits
from pydantic_ai.messages import ModelMessage, ModelResponse
from pydantic_ai.models import Model
from pydantic_ai.models.wrapper import WrapperModel

from sched_client import App, steps

app = App("support")
agent = Agent(instructions="Help the customer. Read the manual before you refund.")

#: The folder with the manual's pages, and with the file of refunds.
FOLDER = Path(os.environ.get("SUPPORT_FOLDER", "."))
#: Maximum number of requests to the model for one message of the customer.
REQUESTS_MAX = 300

#: The model, as pydantic-ai names it. A test puts its own here.
model: Model | str = os.environ.get("SUPPORT_MODEL", "test")


class DurableModel(WrapperModel):
    """Stores each response of a model, so that no finished request is repeated."""

    requests = 0

    async def request(self, *args: Any, **kwargs: Any) -> ModelResponse:
        self.requests += 1
        name = f"model/{self.requests}"
        return await steps.arun(name, self.wrapped.request, *args, **kwargs)


async def load_page(number: int) -> str:
    try:
        return (FOLDER / f"page-{number:d}.txt").read_text()
    except FileNotFoundError:
        raise ModelRetry(f"The manual has no page {number}.") from None


async def pay(cents: int) -> str:
    # A payment provider would get this key, and act once for it.
    with open(FOLDER / "refunds", "a") as refunds:
        print(steps.key, cents, file=refunds)
    return "refunded"


@agent.tool
async def read_manual(context: RunContext[None], page: int) -> str:
    """Returns a page of the manual."""
    return await steps.arun(f"read/{context.tool_call_id}", load_page, page)


@agent.tool
async def refund(context: RunContext[None], cents: int) -> str:
    """Refunds an amount, if a person approves it."""
    is_approved = await steps.await_answer(
        f"approval/{context.tool_call_id}",
        timeout="3d",
        default=False,
        prompt=f"Refund {cents / 100:.2f}?",
    )
    if not is_approved:
        return "A person has refused the refund."

    return await steps.arun(f"refund/{context.tool_call_id}", pay, cents)


@app.job(tries=5, retry_delay="1s")
async def converse() -> list[str]:
    """Replies to a customer's messages, until one is empty or a day passes without."""
    durable_model = DurableModel(model)
    history: list[ModelMessage] = []
    replies = []

    while text := await steps.await_answer("message", str, timeout="1d", default=""):
        result = await agent.run(
            text,
            model=durable_model,
            message_history=history,
            usage_limits=UsageLimits(request_limit=REQUESTS_MAX),
        )
        history = result.all_messages()
        replies.append(result.output)

    return replies
