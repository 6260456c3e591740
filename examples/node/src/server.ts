import { createServer, type IncomingMessage } from "node:http";
import { text } from "node:stream/consumers";
import { InvalidValue } from "sched-client";
import { deliver } from "./jobs.js";

const BODY_BYTES_MAX = 4096;

/** The status and the JSON body of a response. */
interface Reply {
  status: number;
  body: object;
}

/** Enqueues the delivery of a posted event. */
async function route(request: IncomingMessage): Promise<Reply> {
  if (request.method !== "POST" || request.url !== "/events") {
    return { status: 404, body: { error: "expected POST /events" } };
  }

  const bodyBytes = Number(request.headers["content-length"] ?? Infinity);
  if (bodyBytes > BODY_BYTES_MAX) {
    return { status: 413, body: { error: "the event is too large" } };
  }

  try {
    const event = JSON.parse(await text(request));
    const { id } = await deliver.enqueue(event);
    return { status: 202, body: { id } };
  } catch (error) {
    if (error instanceof InvalidValue || error instanceof SyntaxError) {
      return { status: 422, body: { error: error.message } };
    }

    console.error(error);
    return { status: 503, body: { error: "try again later" } };
  }
}

export const server = createServer(async (request, response) => {
  const { status, body } = await route(request);
  response.writeHead(status, { "content-type": "application/json" });
  response.end(JSON.stringify(body));
});
