// The compiler checks this file. It does not run.

import { App, type Job } from "sched-client";
import { runJob } from "sched-client/testing";
import * as v from "valibot";
import { z } from "zod";

type Equal<A, B> =
  (<T>() => T extends A ? 1 : 2) extends <T>() => T extends B ? 1 : 2 ? true : false;
declare function typeOf<Actual>(value: Actual): {
  is<Expected>(proof: Equal<Actual, Expected>): void;
};

const app = new App("types");

const plain = app.job("plain", async (args: { a: number }) => String(args.a));
typeOf(plain).is<Job<{ a: number }, string>>(true);
typeOf(await (await plain.enqueue({ a: 1 })).result()).is<string>(true);
typeOf(app.job("options", { tries: 2 }, async (a: number, context) => a + context.tryNumber)).is<
  Job<number, number>
>(true);
await app.job("nothing", { cron: "@daily" }, () => {}).enqueue();
await app.job("context", (_, context) => context.run).enqueue();

const zod = app.job("zod", { args: z.string().transform(Number) }, async (args) => [args]);
typeOf(zod).is<Job<string, number[]>>(true);
const valibot = app.job("valibot", { args: v.pipe(v.string(), v.transform(Number)) }, (args) => [
  args,
]);
typeOf(valibot).is<Job<string, number[]>>(true);
typeOf(app.job("result", { result: z.string().transform(Number) }, async () => "1")).is<
  Job<void, number>
>(true);
typeOf(app.declare("declared", { args: z.string(), result: z.number() })).is<Job<string, number>>(
  true,
);

// @ts-expect-error: wrong argument
await plain.enqueue({ a: "1" });
// @ts-expect-error: missing argument
await zod.enqueue();
// @ts-expect-error: the output of the schema, in place of its input
await runJob(zod, 1);
// @ts-expect-error: the handler does not fit the schema
app.job("wrong", { args: z.string() }, (args: number) => args);
// @ts-expect-error: the result does not fit the schema
app.job("wrong", { result: z.string() }, () => 1);
// @ts-expect-error: unknown policy
app.job("wrong", { policy: { leash: "1m" } }, () => {});

app.job("steps", async (_, { steps }) => {
  typeOf(await steps.run("a", async (key) => key.length)).is<number>(true);
  typeOf(await steps.run("a", () => {})).is<void>(true);
  typeOf(await steps.run("a", () => "1", { schema: z.string().transform(Number) })).is<number>(
    true,
  );
  typeOf(await steps.run("a", () => new Date(), { schema: z.coerce.date() })).is<Date>(true);
  typeOf(await steps.wait("a", { timeout: 1 })).is<unknown>(true);
  typeOf(await steps.wait("a", { timeout: 1, schema: z.boolean() })).is<boolean>(true);
  typeOf(await steps.wait("a", { timeout: 1, schema: z.boolean(), default: null })).is<
    boolean | null
  >(true);
  typeOf(await steps.gather("a", [plain.prepare({ a: 1 }), zod.prepare("1")])).is<
    [string, number[]]
  >(true);
  const calls = [1, 2].map((a) => plain.prepare({ a }));
  typeOf(await steps.gather("a", calls)).is<string[]>(true);
  // @ts-expect-error: a wait needs a timeout
  await steps.wait("a", {});
  // @ts-expect-error: the value is a number
  const text: string = await steps.run("a", () => 1);
});
