// Forwards connections on loopback, and delays their data in each direction: node delay.js PORT
// TARGET_PORT MILLISECONDS
const { connect, createServer } = require("node:net");
const [port, target, delayMs] = process.argv.slice(2).map(Number);

function forward(from, to) {
  from.on("data", (chunk) => setTimeout(() => to.write(chunk), delayMs));
  from.on("close", () => setTimeout(() => to.destroy(), delayMs)).on("error", () => {});
}

createServer({ noDelay: true }, (near) => {
  const far = connect({ host: "127.0.0.1", port: target, noDelay: true });
  forward(near, far);
  forward(far, near);
}).listen(port, "127.0.0.1");
