// A scheduled job, which Medusa adds as a repeatable job of BullMQ.

const { appendFileSync } = require("node:fs");

exports.config = { name: "tick", schedule: "*/2 * * * * *" };

exports.default = async function tick() {
  appendFileSync("ticks", "tick\n");
};

Object.defineProperty(exports, "__esModule", { value: true });
