// A shop with the modules that Medusa recommends for production. Both use BullMQ for their jobs,
// and Redis for their other state.

const { defineConfig } = require("@medusajs/framework/utils");

const { DATABASE_URL, REDIS_URL, WORKER_MODE } = process.env;

module.exports = defineConfig({
  projectConfig: {
    databaseUrl: DATABASE_URL,
    workerMode: WORKER_MODE ?? "server",
    http: { jwtSecret: "secret", cookieSecret: "secret" },
  },
  admin: { disable: true },
  modules: [
    {
      resolve: "@medusajs/medusa/event-bus-redis",
      options: { redisUrl: REDIS_URL, jobOptions: { attempts: 3 } },
    },
    {
      resolve: "@medusajs/medusa/workflow-engine-redis",
      options: { redis: { redisUrl: REDIS_URL } },
    },
  ],
});
