import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { ConcordatError } from "concordat";
import express from "express";
import fastify from "fastify";
import { Limiter, SUBMITTED } from "../dist/caller/limiter.js";
import { listen } from "./support.js";

const HOUR = 3_600_000;
const atOnce = { leaderWait: 0, maxWait: 1 };

test("a cancelled wait leaves no state", async () => {
  const limiter = new Limiter();
  const afterOutage = () => limiter.acquire("name", { leaderWait: HOUR, maxWait: 1 });
  const permits = await Promise.all(Array.from({ length: 4 }, afterOutage));

  const controller = new AbortController();
  const waiter = limiter.acquire("name", { leaderWait: 0, maxWait: HOUR, signal: controller.signal });
  controller.abort(new Error("cancelled"));
  await assert.rejects(waiter, /cancelled/);

  for (const permit of permits) limiter.release(permit);
  assert.notEqual((await limiter.acquire("name", atOnce)).limit, permits[0]?.limit);
});

test("submitted transactions are limited from the start", async () => {
  const limiter = new Limiter();
  for (let i = 0; i < 32; i++) await limiter.acquire(SUBMITTED, atOnce);
  await assert.rejects(limiter.acquire(SUBMITTED, atOnce), { kind: "overloaded" });
});

test("the limit of submitted transactions returns to its initial value", async () => {
  const { limit } = await new Limiter().acquire(SUBMITTED, { leaderWait: HOUR, maxWait: 1 });
  assert.equal(limit.value(performance.now() + 60_000), 32);
});

for (const [kind, status] of [
  ["overloaded", 503],
  ["conflict", 500],
] as const) {
  test(`by default, Express and Fastify answer the error ${kind} with ${status}`, async (t) => {
    const fail = () => Promise.reject(new ConcordatError(kind, "on purpose"));

    const url = await listen(t, express().set("env", "test").get("/", fail));
    assert.equal((await fetch(url)).status, status);
    assert.equal((await fastify().get("/", fail).inject("/")).statusCode, status);
  });
}

/** Replaces the clock and the timers for one test, and collects the warnings. */
function virtualTime(t: TestContext) {
  let now = 0;
  performance.now = () => now; // a mock would record millions of calls
  t.after(() => Reflect.deleteProperty(performance, "now"));
  t.mock.timers.enable({ apis: ["setTimeout", "setInterval"] });

  const warnings: string[] = [];
  t.mock.method(process, "emitWarning", (warning: string) => warnings.push(warning));

  async function advance(ms: number) {
    await setImmediate(); // what needs no timer happens before the time passes
    now += ms;
    t.mock.timers.tick(ms);
    await setImmediate();
  }
  return { advance, warnings };
}

const sleep = (ms: number) => new Promise((resolve) => setTimeout(resolve, ms));

/** A healthy application after one incident. A share of its runs fails, for a reason other than overload. */
const GRID = [
  { shortest: 100, longest: 300, timeout: 10_000 },
  { shortest: 1000, longest: 4000, timeout: 10_000 },
  { shortest: 5000, longest: 30_000, timeout: 60_000 },
]
  .flatMap((cell) => [5, 20].map((perSecond) => ({ ...cell, perSecond })))
  .flatMap((cell) => [0.1, 1].map((failing) => ({ ...cell, failing })))
  .flatMap((cell) => (["early", "late", "timeout"] as const).map((failure) => ({ ...cell, failure })))
  .flatMap((cell) => ["outage", "full pool"].map((incident) => ({ ...cell, incident })));

const INCIDENT_LENGTH = 5000;
const TICK = 200;

test("a limit lasts only as long as its evidence", async (t) => {
  const { advance } = virtualTime(t);

  for (const cell of GRID) {
    const { shortest, longest, timeout, perSecond, failing, failure, incident } = cell;
    const limiter = new Limiter();
    const began = performance.now();
    const elapsed = () => performance.now() - began;
    let lastDelay = 0;
    let unfinished = 0;

    const run = async (n: number) => {
      const leaderWait = incident === "outage" ? Math.max(INCIDENT_LENGTH - elapsed(), 0) : 0;
      if (leaderWait > 0) await sleep(leaderWait);

      const arrived = elapsed();
      const permit = await limiter.acquire("name", { leaderWait, maxWait: timeout / 2 }).catch(() => undefined);
      if (elapsed() > arrived) lastDelay = elapsed();
      if (!permit) return;

      // Multiples of irrational numbers spread the durations and the failures evenly.
      const took = shortest + ((n * Math.SQRT2) % 1) * (longest - shortest);
      if (elapsed() + 1000 <= INCIDENT_LENGTH) {
        permit.exhausted = "pool";
        await sleep(1000);
      } else {
        permit.committed = (n * Math.E) % 1 >= failing;
        await sleep(permit.committed ? took : { early: 50, late: took, timeout }[failure]);
      }
      limiter.release(permit);
    };

    for (let n = 0; elapsed() < INCIDENT_LENGTH + 75_000; await advance(TICK)) {
      for (; n <= (elapsed() / 1000) * perSecond; n++) {
        unfinished++;
        void run(n).then(() => unfinished--);
      }
    }
    while (unfinished > 0) await advance(timeout);

    assert.ok(lastDelay > 0, `the incident started no limit: ${JSON.stringify(cell)}`);
    assert.ok(lastDelay <= INCIDENT_LENGTH + 60_000, `a run was delayed at ${lastDelay} ms: ${JSON.stringify(cell)}`);
  }
});

test("the warning repeats each minute", async (t) => {
  const { advance, warnings } = virtualTime(t);
  const limiter = new Limiter();
  const afterOutage = () => limiter.acquire("checkout", { leaderWait: HOUR, maxWait: 1000 });

  await Promise.all(Array.from({ length: 4 }, afterOutage));
  for (let i = 0; i < 150; i++) await Promise.all([assert.rejects(afterOutage()), advance(1000)]);

  const counts = warnings.flatMap(
    (text) => /checkout to 4 \(this client has rejected (\d+) runs/.exec(text)?.[1] ?? [],
  );
  assert.deepEqual(counts, ["0", "60", "120"]);
});
