import assert from "node:assert/strict";
import { EventEmitter } from "node:events";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { type TestContext, test } from "node:test";
import * as concordat from "concordat";
import { joinPool } from "concordat/adapter";
import { middleware } from "concordat/express";
import { plugin } from "concordat/fastify";
import { enableTestMode } from "concordat/testing";
import express from "express";
import fastify from "fastify";
import mysql from "mysql2";
import { database, listen, patchedDatabase } from "./support.js";

/** Starts a survey. Returns a function that takes the new records, with the source code in place of each site. */
function survey(t: TestContext, { statements = false } = {}): () => string[] {
  const directory = mkdtempSync(join(tmpdir(), "survey-"));
  const file = join(directory, "records");
  writeFileSync(file, "");
  process.env.CONCORDAT_SURVEY = file;
  t.after(() => {
    delete process.env.CONCORDAT_SURVEY;
    rmSync(directory, { recursive: true });
  });

  return () => {
    const lines = readFileSync(file, "utf8").split("\n").slice(0, -1);
    writeFileSync(file, "");
    const wanted = lines.filter((line) => line.includes('"event":"statement"') === statements);
    return wanted.map((line) => {
      const { event, sql, site = "", message = "", route, status, database } = JSON.parse(line);
      const [, path, number] = /(.*):(\d+)/.exec(site) ?? [];
      const code = path && readFileSync(path, "utf8").split("\n")[Number(number) - 1]?.trim();
      return [event, sql, route, status, database, message.slice(0, 30), code].filter(Boolean).join(" | ");
    });
  };
}

/** Serves POST /orders/N, which runs `work` and responds with the status N. */
async function serve(t: TestContext, work: () => unknown, options: concordat.ServiceOptions = {}) {
  const app = express().use(middleware(options));
  app.post("/orders/:status", async (req, res) => {
    await work();
    res.sendStatus(Number(req.params.status));
  });
  const url = await listen(t, app);
  return async (status: number) => (await fetch(`${url}/orders/${status}`, { method: "POST" })).status;
}

test("a survey commits a success, and records the writes that an error discards", async (t) => {
  t.after(enableTestMode().disable);
  const [records, { pool, log }] = [survey(t), database()];
  const post = await serve(t, async () => {
    await pool.query("INSERT INTO kept VALUES (1)");
    const client = await pool.connect();
    for (const text of ["BEGIN", "INSERT INTO undone VALUES (1)", "ROLLBACK"]) await client.query(text);
    await client.query("DELETE FROM kept");
    client.release();
    concordat.afterCommit(() => log.push("callback"));
  });

  assert.equal(await post(201), 201);
  assert.deepEqual(records(), ["end | POST /orders/:status | 201 | true"]);
  assert.match(log.join(), /RELEASE SAVEPOINT concordat_test,callback$/);

  assert.equal(await post(402), 402);
  assert.deepEqual(records(), [
    'discard | await pool.query("INSERT INTO kept VALUES (1)");',
    'discard | await client.query("DELETE FROM kept");',
    "end | POST /orders/:status | 402 | true",
  ]);
  assert.match(log.slice(-2).join(), /ROLLBACK TO SAVEPOINT concordat_test.*RELEASE SAVEPOINT concordat_test$/);
});

test("a survey records a refusal that the handler hides, and a statement after the response", async (t) => {
  t.after(enableTestMode().disable);
  const [records, { pool }] = [survey(t), database()];
  const hides = await serve(t, async () => {
    await pool.query("COMMIT PREPARED 'x'").catch(() => {});
  });
  assert.equal(await hides(200), 500);
  const found = records();
  assert.match(String(found[0]), /^refusal .* await pool.query\("COMMIT PREPARED/);
  assert.match(String(found.at(-1)), /^end .* 200 \| true \| ./);

  const { promise: released, resolve: release } = Promise.withResolvers<void>();
  let late: Promise<unknown> | undefined;
  const forgets = await serve(t, () => {
    late = released.then(() => pool.query("DELETE FROM late"));
  });
  assert.equal(await forgets(200), 200);
  release();
  await assert.rejects(late as Promise<unknown>);
  assert.match(String(records()[1]), /^refusal \| the request in .*DELETE FROM late/);
});

test("a survey applies a service's rules", async (t) => {
  t.after(enableTestMode().disable);
  const [records, { pool }] = [survey(t), database()];
  const app = fastify();
  await app.register(plugin, {});
  app.setErrorHandler((_error, _request, reply) => reply.send("handled"));
  app.post("/callback/:id", async () => concordat.afterCommit(() => {}));
  app.post("/payload", async () => concordat.addBranch({ participant: "kv", payload: 1 }));
  app.post("/throws", () => pool.query("DELETE FROM t").then(() => Promise.reject(new Error())));

  await app.inject({ method: "POST", url: "/callback/1" });
  assert.equal(records().at(-1), "end | POST /callback/:id | 200 | a service learns the outcome f");
  await app.inject({ method: "POST", url: "/payload" });
  assert.match(String(records()[0]), /^refusal \| a payload needs .*addBranch/);
  await app.inject({ method: "POST", url: "/throws" });
  assert.equal(records().at(-1), "end | POST /throws | 200 | true | the handler failed after a wri");
});

test("a survey follows the route's options, and needs test mode", async (t) => {
  const [records, { pool }] = [survey(t), database()];
  const write = () => pool.query("DELETE FROM t");
  const post = await serve(t, write);
  await post(402);
  assert.deepEqual(records(), []);

  t.after(enableTestMode().disable);
  await (await serve(t, write, { incoming: "ignore" }))(402);
  assert.deepEqual(records(), []);
  await (await serve(t, write, { incoming: "require", discardDeclinedWrites: true }))(402);
  assert.deepEqual(records(), ["end | POST /orders/:status | 402 | true"]);
});

test("each shape of a statement is recorded once", async (t) => {
  t.after(enableTestMode().disable);
  const take = survey(t, { statements: true });
  const { pool } = database();
  let position = 0;
  const post = await serve(t, () => pool.query(`SELECT n FROM t WHERE n > ${position++}`));

  await post(200);
  await post(200);
  const records = take();
  assert.equal(records.length, 1);
  assert.match(records.join(), /^statement \| SELECT n FROM t WHERE n > 0 \| .*pool\.query/);
});

test("a survey refuses a second snapshot where MySQL would", async (t) => {
  t.after(enableTestMode().disable);
  const records = survey(t);

  // Every query of this fake returns the session's level.
  const query = (_options: object, done: (error: null, rows: string[][]) => void) => done(null, [["REPEATABLE-READ"]]);
  const connection = Object.assign(new EventEmitter(), { constructor: Object(mysql).Connection, config: {}, query });
  const joined = joinPool({
    driver: mysql,
    size: 1,
    acquire: async () => connection,
    release() {},
    exhausted: () => false,
  });

  for (const [first, status] of [
    ["SELECT n FROM t", 200],
    ["UPDATE t SET n = 1", 500],
  ] as const) {
    const post = await serve(t, async () => {
      const proxy = Object(await joined.acquire());
      for (const sql of ["BEGIN", first, "COMMIT", "BEGIN", "SELECT n FROM t", "COMMIT"]) {
        await new Promise((resolve) => proxy.query(sql, resolve));
      }
      proxy.release();
    });
    assert.equal(await post(200), status);
    assert.equal(
      records().some((record) => record.startsWith("refusal | at REPEATABLE READ")),
      status === 500,
    );
  }
});

test("a statement outside any request is recorded too", async (t) => {
  t.after(enableTestMode().disable);
  const records = survey(t, { statements: true });
  const { pool } = patchedDatabase();

  await pool.query("SELECT max(id) FROM events");
  assert.match(records().join(), /^statement \| SELECT max\(id\) FROM events \| await pool\.query/);
});
