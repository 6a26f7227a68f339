import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { test } from "node:test";
import { setTimeout as delay } from "node:timers/promises";
import * as concordat from "concordat";
import { plugin } from "concordat/fastify";
import { enableTestMode } from "concordat/testing";
import fastify from "fastify";
import { coordinator, database, listen } from "./support.js";

test("only an explicit call turns test mode on, and it needs no routines", async (t) => {
  assert.throws(() => new concordat.Client({ nodes: [] }), /enableTestMode/);
  const mode = enableTestMode({ forceRetry: true });
  t.after(mode.disable);

  const client = new concordat.Client({ nodes: [] });
  const { pool, log } = database();
  const events: string[] = [];
  const work = async () => {
    await pool.query("UPDATE t");
    concordat.addBranch({ participant: "cache", payload: events.push("run") });
    await concordat.afterCommit(() => events.push("callback"));
  };

  await client.transaction(work, { id: "once" });
  await assert.rejects(client.transaction(work, { id: "once" }), { kind: "already-committed" });
  await client.transaction(work, { maxRetries: 0 });
  assert.deepEqual(events, ["run", "run", "callback", "run", "callback"]);
  assert.deepEqual(
    mode.payloads.map(({ payload }) => payload),
    [2, 4],
  );
  assert.doesNotMatch(log.join(), /concordat\./);

  mode.disable();
  await assert.rejects(client.transaction(work), /no nodes/);
});

test("in test mode, a run survives a pause in a debugger", async (t) => {
  t.after(enableTestMode({ forceRetry: true }).disable);
  let runs = 0;
  const { value } = await new concordat.Client().transaction(() => delay(5, ++runs), { timeout: 1, deadline: 1 });
  assert.equal(value, 2);
});

test("in test mode, a request of a test client joins the run", async (t) => {
  t.after(enableTestMode().disable);
  const { pool } = database();
  const app = fastify();
  await app.register(plugin, { routes: { "POST /": { incoming: "require" } } });
  app.post<{ Body: { status: number } }>("/", async ({ body: { status } }, reply) => {
    if (status === 410) concordat.afterRollback(() => {});
    else await pool.query(status === 404 ? "SELECT 1" : "UPDATE t");
    return reply.code(status).send(concordat.currentId());
  });

  const post = (statuses: number[], error?: Error) =>
    new concordat.Client().transaction(async ({ id }) => {
      assert.equal((await app.inject({ method: "PUT", url: "/" })).statusCode, 403);
      for (const status of statuses) {
        const response = await app.inject({ method: "POST", url: "/", body: { status } });
        assert.deepEqual([response.statusCode, response.body], [status, id]);
      }
      if (error) throw error;
    });

  const inject = () => app.inject({ method: "POST", url: "/", body: { status: 200 } });
  const refused = await new concordat.Client().transaction(inject, { isolation: "serializable" });
  assert.match(refused.value.body, /does not declare/);

  await assert.rejects(post([409]), /fail too/);
  await assert.rejects(post([410]), /fail too/);
  await assert.rejects(post([200, 409], new Error("declined")), { message: "declined" });
  await post([200, 404]);
  assert.equal((await app.inject({ method: "POST", url: "/", body: { status: 200 } })).statusCode, 200);
});

test("a callback keeps the application's own context", async (t) => {
  t.after(enableTestMode().disable);
  const tenant = new AsyncLocalStorage<string>();
  const seen: unknown[] = [];

  const callback = () => seen.push(tenant.getStore(), concordat.inTransaction());
  await new concordat.Client().transaction(() => tenant.run("ann", () => concordat.afterCommit(callback)));
  assert.deepEqual(seen, ["ann", false]);
});

test("the code of a run knows its id", async (t) => {
  t.after(enableTestMode().disable);
  const { id, value } = await new concordat.Client().transaction(concordat.currentId);
  assert.deepEqual([value, concordat.currentId()], [id, undefined]);
});

test("a lock timeout shortens the waits only of the same function", async (t) => {
  const client = new concordat.Client({
    nodes: [await listen(t, (_req, res) => res.end('{"cluster_id": "c", "ready": true, "outcome": "COMMIT"}'))],
  });
  let locked = true;
  const { pool, log } = database(() => {
    if (!locked || log.at(-1) !== "UPDATE t") return;
    locked = false;
    throw Object.assign(new Error(), { severity: "ERROR", code: "55P03" });
  });

  for (let i = 0; i < 2; i++) await client.transaction(() => pool.query("UPDATE t"));
  await client.transaction(() => pool.query("UPDATE u"));

  const waitsLong = [...log.join().matchAll(/begin_branch\('.*?', \d+, (\d+)/g)].map(([, ms]) => Number(ms) >= 1000);
  assert.deepEqual(waitsLong, [true, false, false, true]);
});

test("after a rejected Submit, only an ABORT runs the rollback callbacks", async (t) => {
  for (const outcome of ["ABORT", "OUTCOME_UNSPECIFIED"]) {
    const node = await listen(t, (req, res) => {
      res.statusCode = req.url === "/v1/transactions" ? 403 : 200;
      res.end(JSON.stringify({ cluster_id: "c", ready: true, outcome, details: { action: "FAIL", rejected: "true" } }));
    });
    const events: string[] = [];
    const work = () => {
      concordat.addBranch({ participant: "kv", payload: 1 });
      concordat.afterRollback(() => events.push("rolled back"));
    };

    await assert.rejects(new concordat.Client({ nodes: [node] }).transaction(work), { kind: "cluster" });
    assert.deepEqual(events, outcome === "ABORT" ? ["rolled back"] : []);
  }
});

test("the report of an anonymous function has its place, but neither its source nor its error", async (t) => {
  const { client, requests } = await coordinator(t);
  await assert.rejects(client.transaction(() => Promise.reject(new Error("secret"))));

  assert.match(String(requests[0]?.report?.name), /^client\.test\.js:\d+$/);
  assert.doesNotMatch(JSON.stringify(requests), /secret/);
});
