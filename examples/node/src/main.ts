import { once } from "node:events";
import type { AddressInfo } from "node:net";
import { app } from "./jobs.js";
import { server } from "./server.js";

const command = process.argv[2];

if (command === "work") {
  await app.work().done;
} else if (command === "serve") {
  server.listen(Number(process.env.PORT ?? 8000), "127.0.0.1");
  await once(server, "listening");

  const { port } = server.address() as AddressInfo;
  console.log(`listening on 127.0.0.1:${port}`);
} else {
  console.error("usage: node dist/main.js serve|work");
  process.exitCode = 2;
}
