import { once } from "node:events";
import type { AddressInfo } from "node:net";
import { app } from "./jobs.js";
import { server } from "./server.js";

if (process.argv[2] === "work") {
  await app.work().done;
} else if (process.argv[2] === "serve") {
  await once(server.listen(Number(process.env.PORT ?? 8000), "127.0.0.1"), "listening");
  console.log(`listening on 127.0.0.1:${(server.address() as AddressInfo).port}`);
} else {
  console.error("usage: node dist/main.js serve|work");
  process.exitCode = 2;
}
