import assert from "node:assert/strict";
import { test } from "node:test";
import { Limiter, SUBMITTED } from "../dist/caller/limiter.js";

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
  for (let i = 0; i < 256; i++) await limiter.acquire(SUBMITTED, atOnce);
  await assert.rejects(limiter.acquire(SUBMITTED, atOnce), { kind: "overloaded" });
});

test("a slow cluster does not restore the limit of submitted transactions", async () => {
  const { limit, grantedAt } = await new Limiter().acquire(SUBMITTED, atOnce);
  limit.decrease(20, "an outage");
  limit.growIfStalled();

  limit.running = 100;
  limit.adjust({ limit, grantedAt, exhausted: "a timeout" }, grantedAt);
  for (let i = 0; i < 100; i++) limit.adjust({ limit, grantedAt, committed: true }, grantedAt + HOUR);

  limit.running = 30;
  assert.equal(limit.hasRoom, false);
});
