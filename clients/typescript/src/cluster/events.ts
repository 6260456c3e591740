// Reads the server-sent events of `GET /watch`.

/** An event of the stream. */
export interface ServerEvent {
  /** Its kind, such as `run`, `bookmark` or `reset`. */
  name: string;

  /** Its JSON text. */
  data: string;

  /** The position from which a further stream can continue. */
  id: string;
}

/** Yields the events in the pieces of a text. An event that the end has cut off is left out. */
export async function* readEvents(pieces: AsyncIterable<string>): AsyncGenerator<ServerEvent> {
  let unfinished = "";

  for await (const piece of pieces) {
    const blocks = (unfinished + piece).split("\n\n");
    unfinished = blocks.pop()!;
    yield* blocks.map(parseEvent);
  }
}

/** Parses an event as a node writes it, with one line for each field. */
function parseEvent(block: string): ServerEvent {
  const lines = block.split("\n");
  const field = (name: string) => {
    const line = lines.find((candidate) => candidate.startsWith(`${name}: `));
    return line?.slice(name.length + 2) ?? "";
  };

  return { name: field("event"), data: field("data"), id: field("id") };
}
