import { createServer, type IncomingMessage } from "node:http";
import { text } from "node:stream/consumers";
import { InvalidValue } from "sched-client";
import { deliver } from "./jobs.js";

const BODY_BYTES_MAX = 4096;

async function route(request: IncomingMessage): Promise<[status: number, body: object]> {
  if (request.method !== "POST" || request.url !== "/events")
    return [404, { error: "expected POST /events" }];
  if (Number(request.headers["content-length"] ?? Infinity) > BODY_BYTES_MAX)
    return [413, { error: "the event is too large" }];
  try {
    const { id } = await deliver.enqueue(JSON.parse(await text(request)));
    return [202, { id }];
  } catch (error) {
    if (error instanceof InvalidValue || error instanceof SyntaxError)
      return [422, { error: error.message }];
    console.error(error);
    return [503, { error: "try again later" }];
  }
}

export const server = createServer(async (request, response) => {
  const [status, body] = await route(request);
  response.writeHead(status, { "content-type": "application/json" }).end(JSON.stringify(body));
});
