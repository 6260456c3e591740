// An application of NestJS that knows nothing of sched. It prints what its listeners hear.
// JavaScript has no decorators yet, so it calls them as functions.

import "reflect-metadata";
import {
  BullModule,
  getQueueToken,
  OnQueueEvent,
  OnWorkerEvent,
  Processor,
  QueueEventsHost,
  QueueEventsListener,
  WorkerHost,
} from "@nestjs/bullmq";
import { Module } from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import { UnrecoverableError } from "bullmq";

const heard = [];
let finish;
const finished = new Promise((resolve) => (finish = resolve));

class AudioProcessor extends WorkerHost {
  async process(job) {
    if (job.name === "broken") {
      throw new UnrecoverableError("no such file");
    }
    if (job.attemptsMade === 0) {
      throw new Error("busy");
    }
    return `transcoded ${job.data.file}`;
  }

  onFailed(job, error) {
    heard.push(`${job.name} ${job.attemptsMade}: ${error.message}`);
  }
}

class AudioEvents extends QueueEventsHost {
  onCompleted({ returnvalue }) {
    heard.push(returnvalue);
    finish();
  }
}

class AudioModule {}

function decorateMethod(decorator, { prototype }, name) {
  decorator(prototype, name, Object.getOwnPropertyDescriptor(prototype, name));
}

Processor("audio")(AudioProcessor);
QueueEventsListener("audio")(AudioEvents);
decorateMethod(OnWorkerEvent("failed"), AudioProcessor, "onFailed");
decorateMethod(OnQueueEvent("completed"), AudioEvents, "onCompleted");

const connection = { path: process.env.VALKEY_SOCKET };
Module({
  imports: [
    BullModule.forRoot({ connection, defaultJobOptions: { attempts: 3, backoff: 10 } }),
    BullModule.registerQueue({ name: "audio", forceDisconnectOnShutdown: true }),
  ],
  providers: [AudioProcessor, AudioEvents],
})(AudioModule);

const app = await NestFactory.createApplicationContext(AudioModule, { logger: ["error"] });
await app.get(AudioEvents).queueEvents.waitUntilReady();

const queue = app.get(getQueueToken("audio"));
await queue.addBulk([{ name: "broken" }, { name: "transcode", data: { file: "a.mp3" } }]);

await finished;
await app.close();
console.log(heard.sort().join("\n"));
