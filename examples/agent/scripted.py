"""The agent with a scripted model in place of a real one, for tests.

For each message, the model reads ``PAGES`` pages of the manual, one of them missing,
asks for a refund, and replies. Each response has 30 kB. The file ``requests`` gets a
line for each request.
"""

import os

import agent
from pydantic_ai.messages import (
    ModelMessage,
    ModelResponse,
    TextPart,
    ThinkingPart,
    ToolCallPart,
)
from pydantic_ai.models.function import AgentInfo, FunctionModel
from pydantic_ai.usage import RequestUsage

PAGES = int(os.environ.get("SUPPORT_PAGES", "3"))


async def respond(messages: list[ModelMessage], _: AgentInfo) -> ModelResponse:
    number = sum(isinstance(message, ModelResponse) for message in messages)
    with open(agent.FOLDER / "requests", "a") as requests:
        print(number, file=requests)

    turn = number % (PAGES + 2)
    part: ToolCallPart | TextPart
    if turn < PAGES:
        page = 404 if turn == 0 else 1
        part = ToolCallPart("read_manual", {"page": page}, f"call-{number}")
    elif turn == PAGES:
        part = ToolCallPart("refund", {"cents": 500}, f"call-{number}")
    else:
        part = TextPart(str(getattr(messages[-1].parts[0], "content", "")))

    usage = RequestUsage(input_tokens=1, output_tokens=1)
    return ModelResponse([ThinkingPart("h" * 30_000), part], usage=usage)


agent.model = FunctionModel(respond)
app = agent.app
