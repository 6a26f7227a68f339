// Tests of the caller's Client, first in test mode and then against a fake cluster.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { type TestContext, test } from "node:test";
import { setTimeout as delay } from "node:timers/promises";
import { inspect } from "node:util";
import * as concordat from "concordat";
import { plugin } from "concordat/fastify";
import { enableTestMode, type TestModeOptions } from "concordat/testing";
import fastify from "fastify";
import { coordinator, database, listen } from "./support.js";

/** Enables test mode until the test ends, and creates a client that has no cluster. */
function inTestMode(t: TestContext, options?: TestModeOptions) {
  const mode = enableTestMode(options);
  t.after(mode.disable);
  return { mode, client: new concordat.Client({ nodes: [] }) };
}

test("a secret in place of a path is not shown", () => {
  for (const path of [{ credentials: "hunter2" }, { ca: "hunter2" }]) {
    assert.throws(
      () => new concordat.Client({ nodes: ["https://node"], ...path }),
      (error) => inspect(error).includes("cannot find") && !inspect(error).includes("hunter2"),
    );
  }
});

test("a client without nodes works only while test mode is enabled", async (t) => {
  const doNothing = () => {};
  assert.throws(() => new concordat.Client({ nodes: [] }), /enableTestMode/);

  const { mode, client } = inTestMode(t);
  await client.transaction(doNothing);

  mode.disable();
  await assert.rejects(client.transaction(doNothing), /no nodes/);
});

test("test mode calls no stored routines, whether it rolls back or commits", async (t) => {
  const { client } = inTestMode(t, { forceRetry: true });
  const { pool, log } = database();

  await client.transaction(() => pool.query("UPDATE t"));

  assert.ok(log.includes("UPDATE t"));
  assert.doesNotMatch(log.join(), /concordat\./);
});

/** Returns a transaction function that writes, adds a payload and registers a callback, and a log of its events. */
function recordedWork() {
  const { pool } = database();
  const events: string[] = [];
  let runs = 0;

  const work = async () => {
    runs++;
    const run = `run ${runs}`;
    events.push(run);

    await pool.query("UPDATE t");
    concordat.addBranch({ participant: "cache", payload: run });
    await concordat.afterCommit(() => events.push(`callback of ${run}`));
  };
  return { work, events };
}

test("a forced retry keeps only the second run's payload and callback, and commits the id once", async (t) => {
  const { mode, client } = inTestMode(t, { forceRetry: true });
  const { work, events } = recordedWork();

  await client.transaction(work, { id: "once", maxRetries: 1 });
  await assert.rejects(client.transaction(work, { id: "once" }), { kind: "already-committed" });

  assert.deepEqual(events, ["run 1", "run 2", "callback of run 2"]);
  assert.deepEqual(mode.payloads, [{ participant: "cache", payload: "run 2" }]);
});

test("no retry is forced on transactions that allow none", async (t) => {
  const { mode, client } = inTestMode(t, { forceRetry: true });
  const { work, events } = recordedWork();

  await client.transaction(work, { maxRetries: 0 });
  await client.transaction(work, { maxRetries: 0 });

  const payloads = mode.payloads.map(({ payload }) => payload);
  assert.deepEqual(events, ["run 1", "callback of run 1", "run 2", "callback of run 2"]);
  assert.deepEqual(payloads, ["run 1", "run 2"]);
});

test("in test mode, a run survives a pause in a debugger", async (t) => {
  const { client } = inTestMode(t, { forceRetry: true });
  let runs = 0;
  const pausePastDeadline = async () => {
    runs++;
    await delay(5);
    return runs;
  };

  const { value: committedRun } = await client.transaction(pausePastDeadline, {
    timeout: 1,
    deadline: 1,
    maxRetries: 1,
  });

  assert.equal(committedRun, 2);
});

/** Tells the handler of `serviceInTestMode` what to do, and which status to respond with. */
interface Instruction {
  action: "read" | "write" | "add a callback";
  status: number;
}

/** Creates a service in which only `POST /` accepts transactions. The handler responds with its transaction id. */
async function serviceInTestMode(t: TestContext) {
  const { client } = inTestMode(t);
  const { pool } = database();

  const app = fastify();
  await app.register(plugin, { routes: { "POST /": { incoming: "require" } } });
  app.post<{ Body: Instruction }>("/", async ({ body: { action, status } }, reply) => {
    if (action === "read") await pool.query("SELECT 1");
    if (action === "write") await pool.query("UPDATE t");
    if (action === "add a callback") concordat.afterRollback(() => {});
    return reply.code(status).send(concordat.currentId());
  });

  const post = (body: Instruction) => app.inject({ method: "POST", url: "/", body });

  /** Like `post`, but also asserts that the handler ran in the current transaction. */
  const postInTransaction = async (instruction: Instruction) => {
    const response = await post(instruction);
    assert.equal(response.statusCode, instruction.status);
    assert.equal(response.body, concordat.currentId());
  };
  return { client, app, post, postInTransaction };
}

test("a test client's requests join the run, which can commit after a failed read", async (t) => {
  const { client, postInTransaction } = await serviceInTestMode(t);

  await client.transaction(async () => {
    await postInTransaction({ action: "write", status: 200 });
    await postInTransaction({ action: "read", status: 404 });
  });
});

// Test mode cannot roll back a single request, so the whole transaction has to fail.
for (const action of ["write", "add a callback"] as const) {
  test(`a run cannot commit after a test client's request to ${action} has failed`, async (t) => {
    const { client, postInTransaction } = await serviceInTestMode(t);
    const ignoreFailure = () => postInTransaction({ action, status: 409 });

    await assert.rejects(client.transaction(ignoreFailure), /let the transaction function fail too/);
  });
}

test("a function that throws after a test client's failed write keeps its own error", async (t) => {
  const { client, postInTransaction } = await serviceInTestMode(t);
  const work = async () => {
    await postInTransaction({ action: "write", status: 200 });
    await postInTransaction({ action: "write", status: 409 });
    throw new Error("declined");
  };

  await assert.rejects(client.transaction(work), { message: "declined" });
});

test("redirect() in Next.js becomes an error only if it rolls back a write", async (t) => {
  const { client } = inTestMode(t);
  const { pool } = database();
  const redirect = Object.assign(new Error("NEXT_REDIRECT"), { digest: "NEXT_REDIRECT;push;/done;307;" });
  const redirectAfter = (sql: string) => async () => {
    await pool.query(sql);
    throw redirect;
  };

  const write = redirectAfter("UPDATE t");
  for (const work of [write, () => client.transaction(write)]) {
    await assert.rejects(client.transaction(work), (error: Error) => {
      assert.match(error.message, /call redirect\(\) after the transaction/);
      return error.cause === undefined;
    });
  }
  await assert.rejects(client.transaction(redirectAfter("SELECT 1")), (error) => error === redirect);
});

test("test mode enforces route options, except that it never requires a transaction", async (t) => {
  const { client, app, post } = await serviceInTestMode(t);
  const write = () => post({ action: "write", status: 200 });

  const onUnlistedRoute = await client.transaction(() => app.inject({ method: "PUT", url: "/" }));
  assert.equal(onUnlistedRoute.value.statusCode, 403);

  const atUndeclaredLevel = await client.transaction(write, { isolation: "serializable" });
  assert.match(atUndeclaredLevel.value.body, /does not declare/);

  const withoutTransaction = await write();
  assert.equal(withoutTransaction.statusCode, 200);
});

test("a callback runs outside the transaction, but keeps the application's own context", async (t) => {
  const { client } = inTestMode(t);
  const tenant = new AsyncLocalStorage<string>();
  const seen: unknown[] = [];
  const callback = () => seen.push({ tenant: tenant.getStore(), inTransaction: concordat.inTransaction() });

  await client.transaction(() => tenant.run("ann", () => concordat.afterCommit(callback)));

  assert.deepEqual(seen, [{ tenant: "ann", inTransaction: false }]);
});

test("currentId returns the id only inside the transaction", async (t) => {
  const { client } = inTestMode(t);

  const { id, value: idInside } = await client.transaction(concordat.currentId);

  assert.equal(idInside, id);
  assert.equal(concordat.currentId(), undefined);
});

/** Classifies the lock timeout of each logged `begin_branch('ID:RUN', TIMEOUT, LOCK_TIMEOUT, …)`. */
function lockTimeoutsIn(log: string[]): ("long" | "short")[] {
  const begins = log.join().matchAll(/begin_branch\('.*?', \d+, (?<lockTimeout>\d+)/g);
  return [...begins].map(({ groups }) => (Number(groups?.lockTimeout) >= 1000 ? "long" : "short"));
}

test("a lock timeout shortens later lock waits only for the same function", async (t) => {
  const { client } = await coordinator(t);
  const lockTimeoutError = Object.assign(new Error(), { severity: "ERROR", code: "55P03" });
  let isLocked = true;
  const { pool, log } = database((statement) => {
    if (isLocked && statement === "UPDATE t") {
      isLocked = false;
      throw lockTimeoutError;
    }
  });

  // These functions are anonymous, so the client must recognize the first two as the same by their source text.
  await client.transaction(() => pool.query("UPDATE t"), { maxRetries: 3 });
  await client.transaction(() => pool.query("UPDATE t"), { maxRetries: 3 });
  await client.transaction(() => pool.query("UPDATE u"), { maxRetries: 3 });

  assert.deepEqual(lockTimeoutsIn(log), [
    "long", // the first transaction, which times out
    "short", // its retry
    "short", // the same function again
    "long", // a different function
  ]);
});

/** Runs a transaction whose Submit the cluster rejects, and returns how often its rollback callback ran. */
async function rollbacksAfterRejectedSubmit(t: TestContext, outcomeOfRelease: string): Promise<number> {
  const node = await listen(t, (req, res) => {
    const respond = (status: number, body: object) => res.writeHead(status).end(JSON.stringify(body));
    const isSubmit = req.url === "/v1/transactions";
    const isRelease = req.url?.endsWith(":release");

    if (isSubmit) respond(403, { details: { action: "FAIL", rejected: "true" } });
    else if (isRelease) respond(200, { outcome: outcomeOfRelease });
    else respond(200, { cluster_id: "c", ready: true });
  });

  let rollbacks = 0;
  const work = () => {
    concordat.addBranch({ participant: "kv", payload: 1 });
    concordat.afterRollback(() => rollbacks++);
  };

  await assert.rejects(new concordat.Client({ nodes: [node] }).transaction(work), { kind: "cluster" });
  return rollbacks;
}

// A proxy may have duplicated the Submit, so the rejection alone does not prove a rollback.
test("after a rejected Submit, rollback callbacks run only if the Release confirms an abort", async (t) => {
  assert.equal(await rollbacksAfterRejectedSubmit(t, "ABORT"), 1);
  assert.equal(await rollbacksAfterRejectedSubmit(t, "OUTCOME_UNSPECIFIED"), 0);
});

test("a report names an anonymous function by file and line, and reveals neither its source nor its error", async (t) => {
  const { client, requests } = await coordinator(t);

  await assert.rejects(client.transaction(() => Promise.reject(new Error("secret"))));

  assert.match(String(requests[0]?.report?.name), /^client\.test\.js:\d+$/);
  assert.doesNotMatch(JSON.stringify(requests), /secret/);
});
