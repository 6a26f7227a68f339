// How a caller reacts to slow statements, lost sessions and maintenance. test/sdk has real lock waits.

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import * as concordat from "concordat";
import { coordinator, database, listen, serve } from "./support.js";

const serverError = (code: string, message = "") => Object.assign(new Error(message), { severity: "ERROR", code });
const drain = () => serverError("YC009", "concordat: the database is being drained [database-interrupted]");
const valuesIn = (log: string[], pattern: RegExp) => [...log.join().matchAll(pattern)].map(([, value]) => value);

/** Stops the clock at a whole number, so that differences are exact. Returns a function that moves it. */
function stopClock(t: TestContext): (ms: number) => void {
  let now = Math.ceil(performance.now());
  t.mock.method(performance, "now", () => now);
  return (ms) => {
    now += ms;
  };
}

test("a slow statement fails only a short run", async (t) => {
  const { client } = await coordinator(t);
  const advance = stopClock(t);
  let updates = 0;
  const { pool, log } = database((statement) => {
    if (statement !== "UPDATE t") return;
    if (updates++ === 0) throw serverError("40P01");
    advance(2000);
  });

  await client.transaction(() => pool.query("UPDATE t"), { maxRetries: 5 });

  assert.deepEqual(valuesIn(log, /waits => '(\w+)'/g), ["limited", "short", "limited"]);
  assert.equal(new Set(valuesIn(log, /began => (\d+)/g)).size, 1);
});

for (const [failure, errorName] of [
  [undefined, "connection-lost"],
  ["DEADLOCK", "deadlock"],
  ["LOCK_TIMEOUT", "lock-timeout"],
]) {
  test(`a lost session that the application ignores is the conflict ${errorName}`, async (t) => {
    const node = await listen(t, (_req, res) => res.end(JSON.stringify({ cluster_id: "c", ready: true, failure })));
    const { pool } = database((statement) => {
      if (statement === "UPDATE t") throw serverError("57P01");
    });

    const result = new concordat.Client({ nodes: [node] }).transaction(() => pool.query("UPDATE t").catch(() => {}));

    await assert.rejects(result, { kind: "conflict", errorName });
    assert.equal(pool.totalCount, 0);
  });
}

test("an error that the session survives is no conflict", async (t) => {
  const { client } = await coordinator(t);
  for (const error of [serverError("08P01"), new Error("Query read timeout")]) {
    const { pool } = database((statement) => {
      if (statement === "UPDATE t") throw error;
    });
    await assert.rejects(
      client.transaction(() => pool.query("UPDATE t")),
      error,
    );
  }
});

test("a run that expires during its prepare fails", async (t) => {
  const { client } = await coordinator(t);
  const advance = stopClock(t);
  const { pool } = database((statement) => void (statement.includes("PREPARE TRANSACTION") && advance(61_000)));
  const call = await serve(t, (_req, res) => pool.query("UPDATE t").then(() => res.end()));

  await assert.rejects(
    client.transaction(() => pool.query("UPDATE t")),
    { kind: "timeout" },
  );
  assert.deepEqual((await call()).slice(0, 2), [500, "none"]);
});

test("ordinary work gets the pool's only connection while a begin waits for maintenance", async (t) => {
  const { client } = await coordinator(t);
  const refused = Promise.withResolvers<void>();
  const { pool, log } = database((statement) => {
    if (!statement.includes("begin_branch") || log.includes("SELECT ordinary")) return;
    refused.resolve();
    throw drain();
  });

  const ordinary = refused.promise.then(() => pool.query("SELECT ordinary"));
  await Promise.all([client.transaction(() => pool.query("UPDATE t")), ordinary]);

  assert.deepEqual(valuesIn(log, /(ROLLBACK|ordinary|UPDATE)/g), ["ROLLBACK", "ordinary", "UPDATE"]);
});

test("a wait for maintenance leaves a quarter of the run", async (t) => {
  const { client } = await coordinator(t);
  const advance = stopClock(t);
  const { pool, log } = database((statement) => {
    if (!statement.includes("begin_branch")) return;
    advance(10_000);
    throw drain();
  });

  const result = client.transaction(() => pool.query("UPDATE t"), { timeout: 40_000 });

  await assert.rejects(result, { kind: "conflict", errorName: "database-interrupted" });
  assert.deepEqual(valuesIn(log, /begin_branch\('.*?', (\d\d)/g), ["40", "30", "20"]);
});
