// Welcomes each new customer. The first try fails, so that Medusa updates and retries its job.

const { appendFileSync, existsSync, writeFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");

exports.config = { event: "customer.created" };

exports.default = async function welcome({ event: { data } }) {
  if (!existsSync(`tried-${data.id}`)) {
    writeFileSync(`tried-${data.id}`, "");
    throw new Error("the mail server is busy");
  }

  while (existsSync("hold")) {
    appendFileSync("held", `${data.id}\n`);
    await sleep(1000);
  }
  appendFileSync("welcomed", `${data.id}\n`);
};

Object.defineProperty(exports, "__esModule", { value: true });
