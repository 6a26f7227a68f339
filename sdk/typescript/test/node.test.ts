// Tests of Node-specific pitfalls, using a fake PostgreSQL. test/sdk checks the protocol against real databases.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { EventEmitter, once } from "node:events";
import { PassThrough, Readable } from "node:stream";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import * as concordat from "concordat";
import { middleware } from "concordat/express";
import { plugin } from "concordat/fastify";
import { wrap as wrapKnex } from "concordat/knex";
import { wrap as wrapMysql } from "concordat/mysql2";
import { wrap } from "concordat/pg";
import { wrap as wrapPrisma } from "concordat/prisma";
import { enableTestMode } from "concordat/testing";
import { wrap as wrapTypeorm } from "concordat/typeorm";
import express from "express";
import fastify from "fastify";
import knex from "knex";
import mysql from "mysql2";
import pg from "pg";
import { DataSource } from "typeorm";
import { coordinator, database, listen, listenAsService, RECEIPT, serve, signed, summary } from "./support.js";

test("the events of a request's body keep its context", async (t) => {
  const { pool } = database();
  const body = new PassThrough();
  body.write("the rest follows when the handler has started");
  const call = await serve(t, (req, res) => {
    req.resume().on("end", () => pool.query("UPDATE t", () => res.end("done")));
    body.end();
  });
  const response = call({ method: "POST", headers: signed("POST"), body, duplex: "half" });
  assert.deepEqual(await response, [200, `1 ${RECEIPT}`, "done"]);
});

test("a connection does not give the context of its first request to later callbacks", async (t) => {
  const { pool, log } = database();
  const call = await serve(t, (_req, res) => {
    pool.query("SELECT 1", () => pool.query("UPDATE t", (error) => res.end(error?.message)));
  });
  assert.deepEqual(await call(), [200, `1 ${RECEIPT}`, ""]);
  log.length = 0;
  assert.deepEqual(await call({}), [200, null, ""]);
  assert.deepEqual(log, ["SELECT 1", "UPDATE t"]);
});

test("a branch that has written names itself after the last one, unless a prepare has failed since", async (t) => {
  let outdated = false;
  const { pool, log } = database(() => {
    if (outdated && log.at(-1)?.includes("mark_branch"))
      throw Object.assign(new Error(), { severity: "ERROR", code: "40001" });
  });
  const call = await serve(t, (req, res) => pool.query(`${req.method} t`, () => res.end()));
  const receipts = async (method: string) => (await call({ method, headers: signed(method) }))[1];
  assert.equal(await receipts("DELETE"), `1 ${RECEIPT}`);
  assert.match(String(await receipts("DELETE")), /^1 shop=id:Run45678:q:\d{1,5}:[0-9a-f]{12}$/);
  assert.equal(await receipts("GET"), `1 ${RECEIPT}`);
  outdated = true;
  assert.deepEqual([await receipts("DELETE"), log.includes("ROLLBACK")], ["failed conflict serialization", true]);
  outdated = false;
  assert.equal(await receipts("DELETE"), `1 ${RECEIPT}`);
});

test("a statement that nobody awaits is waited for, and its rollback need not end the process", async (t) => {
  concordat.tolerateRefusedWork();

  // Extend the 500 ms grace period of a failed request. Mocking all timers is not an option, because fetch could then
  // not clear the timers of earlier connections.
  const { setTimeout } = globalThis;
  t.mock.method(globalThis, "setTimeout", (callback: () => void, ms: number, ...args: []) =>
    setTimeout(callback, ms === 500 ? 60_000 : ms, ...args),
  );

  const cases = [
    [200, false, `1 ${RECEIPT}`],
    [404, false, "none"],
    [200, true, "failed conflict deadlock"],
  ] as const;

  for (const [status, deadlocks, receipts] of cases) {
    const { pool, log } = database(() => {
      if (deadlocks && log.at(-1) === "INSERT audit")
        throw Object.assign(new Error(), { severity: "ERROR", code: "40P01" });
    });
    const call = await serve(t, (_req, res) => {
      // An ORM returns a promise of its own. The test runner would report its unhandled rejection.
      void pool.query("INSERT audit").catch(() => Promise.reject(new Error("the ORM's error")));
      res.sendStatus(status);
    });
    assert.equal((await call())[1], receipts);
    assert.ok(log.includes("INSERT audit"));
  }
});

test("an unhandled rejection in a run that has not failed still ends the process", async () => {
  const program = `require("concordat/testing").enableTestMode();
    require("concordat").tolerateRefusedWork();
    new (require("concordat").Client)().transaction(() => void Promise.reject(new Error("a bug")));`;
  await assert.rejects(promisify(execFile)(process.execPath, ["-e", program]), { code: 1, stderr: /Error: a bug/ });
});

test("the application's listener sees an unhandled rejection in a failed run", async () => {
  const program = `require("concordat/testing").enableTestMode();
    const { Client, setRollbackOnly } = require("concordat");
    process.on("unhandledRejection", (error) => console.log(error.message));
    new Client().transaction(() => { setRollbackOnly(); void Promise.reject(new TypeError("a bug")); }).catch(() => {});`;
  const { stdout } = await promisify(execFile)(process.execPath, ["-e", program]);
  assert.equal(stdout, "a bug\n");
});

test("a callback watches the branch that has written, not an earlier one on a read replica", async (t) => {
  const [replica, primary] = [database(), database()];
  const call = await serve(t, async (_req, res) => {
    await replica.pool.query("SELECT 1");
    await primary.pool.query("UPDATE t");
    await concordat.afterCommit(() => {});
    res.end();
  });

  await call();
  await concordat.waitForCallbacks();
  assert.match(replica.log.join(), /name_branch\(false, false\)/);
  assert.match(primary.log.join(), /name_branch\(true, true\).*branch_outcome/);
});

test("a missing marker runs a rollback callback only while the marker is sure to be kept", async (t) => {
  const now = performance.now.bind(performance);
  let skew = 0;
  t.mock.method(performance, "now", () => now() + skew);

  for (const [delay, expected] of [
    [0, 1],
    [121_000, 0],
  ] as const) {
    const { pool } = database((text) => {
      if (!text.includes("branch_outcome")) return undefined;
      skew += delay;
      return ["absent"];
    });
    const callback = t.mock.fn();
    const call = await serve(t, async (_req, res) => {
      await pool.query("UPDATE t");
      concordat.afterRollback(callback);
      res.end();
    });

    await call();
    await concordat.waitForCallbacks();
    assert.equal(callback.mock.callCount(), expected);
  }
});

test("a local rollback drops its own callbacks, but never silently those of another task", async (t) => {
  const { pool } = database();
  const register = () => concordat.afterCommit(() => assert.fail());
  const rolledBack = async (work: () => Promise<unknown>) => {
    const client = await pool.connect();
    await client.query("BEGIN");
    await work();
    await client.query("ROLLBACK");
  };

  const own = await serve(t, (_req, res) => rolledBack(register).then(() => res.end()));
  assert.deepEqual(await own(), [200, "none", ""]);

  const concurrent = await serve(t, async (_req, res) => {
    const events = new EventEmitter();
    const otherTask = once(events, "wake").then(register);
    await rolledBack(() => {
      setImmediate(() => events.emit("wake"));
      return otherTask;
    });
    res.end();
  });
  assert.match(String(await concurrent()), /^500,failed rollback-only,.*may belong to it/);
});

test("a transaction's own code reads beside it without a wait, and cannot write", async (t) => {
  const { pool } = database();
  const call = await serve(t, async (_req, res) => {
    const client = await pool.connect();
    for (const text of ["BEGIN", "UPDATE t"]) await client.query(text);

    const timers = t.mock.method(globalThis, "setTimeout");
    await sleep(1);
    await pool.query("SELECT 1");

    await client.query("UPDATE t");
    await assert.rejects(pool.query("UPDATE u"), /overlap/);
    res.status(400).json(timers.mock.calls.some((timer) => Number(timer.arguments[1]) === 20));
  });
  assert.deepEqual(await call(), [400, "failed rollback-only", "false"]);
});

test("a write of a task that a transaction has started waits for it, however long it pauses", async (t) => {
  const { pool, log } = database();
  const call = await serve(t, async (_req, res) => {
    const client = await pool.connect();
    for (const text of ["BEGIN", "UPDATE t"]) await client.query(text);

    const background = sleep(1).then(() => pool.query("UPDATE u"));
    await sleep(200);
    await client.query("UPDATE v");
    await client.query("COMMIT");
    client.release();

    await background;
    res.end();
  });
  assert.equal((await call())[1], `1 ${RECEIPT}`);
  assert.ok(log.indexOf("UPDATE v") < log.indexOf("UPDATE u"));
});

test("a transaction that is left open forbids the commit if it has written", async (t) => {
  const cases: [statements: string[], end: (client: pg.PoolClient) => void, receipts: string][] = [
    [["UPDATE t"], () => {}, "failed rollback-only"],
    [["UPDATE t"], (client) => client.release(), "failed rollback-only"],
    [["UPDATE t", "SAVEPOINT a", "SELECT 1"], () => {}, "failed rollback-only"],
    [["SAVEPOINT a", "UPDATE t", "RELEASE a"], (client) => client.release(), "failed rollback-only"],
    [["SAVEPOINT a", "UPDATE t", "ROLLBACK TO a"], () => {}, "failed rollback-only"],
    [["SELECT 1"], (client) => client.release(), `1 ${RECEIPT}`],
    [["UPDATE t"], (client) => client.release(true), `1 ${RECEIPT}`],
  ];
  for (const [statements, end, expected] of cases) {
    const { pool } = database();
    const call = await serve(t, async (req, res) => {
      const client = await pool.connect();
      for (const text of ["UPDATE before", "BEGIN", ...statements]) await client.query(text);
      end(client);
      res.sendStatus(req.method === "GET" ? 200 : 404);
    });
    const [status, receipts, text] = await call();
    assert.equal(receipts, expected, `${statements} ${end}`);
    assert.match(String(text), status === 200 ? /OK/ : /still open/);
    assert.deepEqual((await call({ method: "POST", headers: signed("POST") })).slice(0, 2), [404, "none"]);
  }
});

test("a pool that is not wrapped serves one who waits in its own context", async (t) => {
  wrapMysql(mysql.createPool({}));
  const mysqlPool = mysql.createPool({ connectionLimit: 1 });
  const connection = { _pool: mysqlPool, release: () => mysqlPool.releaseConnection(connection as never) };
  Object(mysqlPool)._allConnections.push(connection);
  connection.release();
  const pgPool = new pg.Pool(database().options);
  for (const take of [pgPool.connect.bind(pgPool), mysqlPool.getConnection.bind(mysqlPool)]) {
    type Held = { release(): void };
    const wait = take as (callback: (error: unknown, connection: Held) => void) => void;
    const held = await promisify(wait)();
    const call = await serve(t, (_req, res) => {
      wait(() => {
        let deferred = true;
        concordat.afterCommit(() => (deferred = false));
        res.status(404).json(deferred);
      });
      void concordat.outside(() => held.release());
    });
    assert.deepEqual(await call(), [404, "none", "true"]);
  }
});

test("the handler of a cancelled request cannot write through a connection that takes no part", async (t) => {
  const node = await listen(t, (_req, res) => res.end('{"cluster_id": "c", "ready": true}'));
  const controller = new AbortController();
  const refused = await new Promise((resolve) => {
    const work = () => {
      controller.abort();
      new pg.Client().query("UPDATE t", resolve);
      setImmediate(resolve);
    };
    new concordat.Client({ nodes: [node] }).transaction(work, { signal: controller.signal }).catch(() => {});
  });
  assert.match(String(refused), /would commit outside the transaction/);
});

test("Prisma is refused at the start without a pool, or without the private parts of version 7", () => {
  const prisma = { $transaction() {}, _clientVersion: "7.0.0", _requestHandler: { dataloader: { options: {} } } };
  assert.throws(() => wrapPrisma(prisma), /new pg.Pool/);
  assert.throws(() => wrapPrisma({ ...prisma, _clientVersion: "6.0.0" }), /it supports >=7 <8/);
  assert.throws(() => wrapPrisma({ ...prisma, _requestHandler: {} }), /it supports >=7 <8/);
});

test("an earlier middleware may use a wrapped pool when the response ends", async (t) => {
  const { pool, log } = database();
  const session: express.RequestHandler = (_req, res, next) => {
    const end = res.end.bind(res);
    res.end = () => {
      pool.query("UPDATE sessions", (error) => end(error?.message));
      return res;
    };
    next();
  };
  const url = await listen(
    t,
    express().use(session, middleware({ incoming: "accept" }), (_req, res) => res.end()),
  );
  assert.deepEqual(await summary(await fetch(url, { headers: signed() })), [200, "none", ""]);
  assert.deepEqual(log, ["UPDATE sessions"]);
});

test("a statement that is interrupted in MariaDB or MySQL is killed from another connection", async (t) => {
  const controller = new AbortController();
  const log = new EventEmitter();
  const connection = () =>
    Object.assign(new EventEmitter(), {
      constructor: Object(mysql).Connection,
      config: {},
      release() {},
      destroy() {},
      query({ sql }: { sql: string }, done: (error: null, rows: unknown) => void) {
        log.emit(sql);
        if (sql === "UPDATE slow") controller.abort();
        else done(null, [[RECEIPT]]);
      },
    });
  const pool = Object.create({
    __proto__: Object(mysql).Pool.prototype,
    config: {},
    _connectionQueue: [],
    emit() {},
    getConnection: (done: (...args: unknown[]) => void) => done(null, connection()),
    releaseConnection() {},
  });
  const call = await serve(t, () =>
    wrapMysql(pool as unknown as mysql.Pool).getConnection((_, c) => c.query("UPDATE slow", () => {})),
  );
  await Promise.all([
    once(log, "KILL IS_USED_LOCK('q')"),
    assert.rejects(call({ headers: signed(), signal: controller.signal })),
  ]);
});

test("a connection of the driver that was taken outside the run cannot write in it", async (t) => {
  const client = new pg.Client();
  const call = await serve(t, (_req, res) => client.query("UPDATE t", () => res.end()));
  assert.deepEqual((await call()).slice(0, 2), [500, "failed rollback-only"]);
});

test("a short wait ends in a conflict if the pool is exhausted, but not if it opens a connection", async (t) => {
  const [opening, exhausted] = [database(), database()];
  const opened = new Promise((resolve) => {
    Object(opening.pool).Client = class extends (opening.options.Client as new () => object) {
      connect = resolve;
    };
  });
  await exhausted.pool.connect();
  const call = async (pool: pg.Pool) => {
    const send = await serve(t, (_req, res) => pool.query("UPDATE t", () => res.end()));
    return (await send({ headers: signed("GET", { lockWait: 10 }) }))[1];
  };
  const slow = call(opening.pool);
  const open = (await opened) as () => void;
  assert.equal(await call(exhausted.pool), "failed conflict exhausted");
  open();
  assert.equal(await slow, `1 ${RECEIPT}`);
});

test("even a read is refused on a connection that a wrapped pool has handed out before the run", async (t) => {
  const client = new pg.Client();
  database().pool.emit("acquire", client);
  const call = await serve(t, (_req, res) => {
    client.query("SELECT debit(1)", () => {});
    res.end();
  });
  assert.match(String(await call()), /^500,failed rollback-only,.*taken outside the run/);
});

test("a listener that prepares each checkout is not skipped silently", async (t) => {
  const { pool } = database();
  const call = await serve(t, (_req, res) => pool.query("CALL a()", () => pool.query("CALL b()", () => res.end())));
  pool.on("acquire", () => {});
  assert.equal((await call())[0], 200);

  pool.once("acquire", (client) => void client.query("SET app.tenant = 1")).emit("acquire", new pg.Client());
  assert.match(String(await call()), /^500,failed rollback-only,a listener/);
});

test("outside work cannot use a connection of the run", async (t) => {
  const { pool } = database();
  const call = await serve(t, async (_req, res) => {
    const client = await pool.connect();
    await concordat.outside(() => client.query("INSERT audit", () => res.end()));
  });
  assert.match(String(await call()), /^500,failed rollback-only,.*use the pool in outside/);
});

test("a run cannot use a connection of another run", async (t) => {
  const { client } = await coordinator(t);
  const { pool, log } = database();
  await client.transaction(async () => {
    const connection = await pool.connect();
    const other = () => client.transaction(() => connection.query("UPDATE t"));
    await assert.rejects(concordat.outside(other), /belongs to another request/);
    connection.release();
  });
  assert.ok(!log.includes("UPDATE t"));
});

test("parameters may be reused as soon as the statement is given", async (t) => {
  const { pool, options } = database();
  const query = t.mock.method((options.Client as typeof pg.Client).prototype, "query");
  const call = await serve(t, async (_req, res) => {
    const client = await pool.connect();
    for (const row = { n: 1 }; row.n <= 2; row.n++) void client.query("INSERT t", [row]);

    const buffer = Buffer.alloc(1);
    for (const letter of "ab") void client.query("INSERT t", [buffer.fill(letter)]);
    res.end();
  });

  await call();
  assert.deepEqual(
    query.mock.calls.flatMap((sent) => sent.arguments[1] ?? []),
    [{ n: 1 }, { n: 2 }, Buffer.from("a"), Buffer.from("b")],
  );
});

test("a parameter that cannot be copied fails the run only if it changes too early", async (t) => {
  class Money {
    #cents = 0;
    add = () => this.#cents++;
    toPostgres = () => this.#cents;
  }
  const { pool } = database();
  const call = await serve(t, async (req, res) => {
    const money = new Money();
    const sent = (await pool.connect()).query("INSERT t", [money]);
    if (req.method === "POST") await sent;
    else sent.catch(() => {});
    money.add();
    res.end();
  });

  assert.equal((await call({ method: "POST", headers: signed("POST") }))[0], 200);
  assert.match(String(await call()), /^500,failed rollback-only,.*changed before/);
});

test("a run neither reads nor fills the query cache of TypeORM", async (t) => {
  const use = t.mock.fn(async () => undefined);
  const provider = () => ({ getFromCache: use, storeInCache: use }) as never;
  const dataSource = wrapTypeorm(new DataSource({ type: "postgres", cache: { provider } }));
  const runner = { query: async () => ({ records: [] }) } as never;
  const call = await serve(t, async (_req, res) => {
    res.json(await dataSource.createQueryBuilder(runner).from("t", "t").cache(true).getRawMany());
  });

  assert.deepEqual([await call(), use.mock.callCount()], [[200, "none", "[]"], 0]);
  assert.deepEqual([await call({}), use.mock.callCount()], [[200, null, "[]"], 2]);
});

test("a cursor is refused with advice, which works", async (t) => {
  const { pool, log } = database();
  const page = "SELECT n FROM t ORDER BY n LIMIT 100";
  const call = await serve(t, async (_req, res) => {
    await concordat.outside(async () => {
      const client = await pool.connect();
      client.query(new pg.Query("SELECT 1"));
      client.release();
    });

    const client = await pool.connect();
    assert.throws(() => client.query(new pg.Query("SELECT 2")), /read in pages/);
    await client.query(page);
    res.end();
  });

  assert.equal((await call())[0], 200);
  assert.match(log.join(), new RegExp(`^SELECT 1,.*begin_branch.*${page}`, "s"));
});

test("an error handler replaces what was held", async (t) => {
  const { pool, log } = database();
  const call = await serve(t, async (_req, res) => {
    await pool.query("UPDATE t");
    res.writeHead(200, ["a", "b"]).write("half");
    throw new Error("late");
  });
  const [status, receipts, text] = await call();
  assert.deepEqual([status, receipts, log.at(-1)], [500, "none", "ROLLBACK"]);
  assert.match(String(text), /^<!DOCTYPE/);
});

test("a second response does not change the first while that is prepared", async (t) => {
  const { pool } = database();
  const call = await serve(t, async (_req, res) => {
    await pool.query("UPDATE t");
    res.status(201).send("first");
    assert.ok(res.headersSent && res.writableEnded);
    res.status(500).set("content-length", "1");
  });
  assert.deepEqual(await call(), [201, `1 ${RECEIPT}`, "first"]);
});

test("Fastify sends streams of any size, and one reply of an async handler", async (t) => {
  const { pool } = database();
  const app = fastify().register(plugin, { incoming: "accept" });
  app.get<{ Params: { n: string } }>("/:n", async (request, reply) => {
    await pool.query("CALL p()");
    const n = Number(request.params.n);
    if (n > 0) return Readable.from(Array(n).fill("x".repeat(1 << 16)));
    reply.send("x");
  });
  await app.ready();
  const url = await listen(t, app.routing);
  for (const n of [0, 2, 40]) {
    const [status, receipts, text] = await summary(await fetch(`${url}/${n}`, { headers: signed() }));
    assert.deepEqual([status, receipts, String(text).length], [200, `1 ${RECEIPT}`, n << 16 || 1]);
  }
});

test("the receipts of a redirect count only if the call succeeds, and another origin gets no header", async (t) => {
  const stranger = await listen(t, () => assert.fail("the redirect was followed"));
  const cases = {
    "/200": `200,1 ${RECEIPT}`,
    "/404": "200,none",
    "/0": "200,none",
    [stranger]: "500,failed rollback-only",
  };

  for (const [location, expected] of Object.entries(cases)) {
    const { pool } = database();
    const service = await listenAsService(t, (req, res) => {
      if (req.method === "POST") pool.query("UPDATE t", () => res.redirect(303, location));
      else if (req.url === "/0") res.destroy();
      else res.sendStatus(Number(req.url.slice(1)));
    });
    const call = await serve(t, async (_req, res) => {
      await concordat.fetch(service, { method: "POST", body: "x" }).catch(() => {});
      res.end();
    });
    assert.equal((await call()).slice(0, 2).join(), expected, location);
  }
});

test("a transaction that is cancelled at any statement reports success only if it has committed", async (t) => {
  const node = await listen(t, (_req, res) => res.end('{"cluster_id": "c", "ready": true, "outcome": "COMMIT"}'));
  const client = new concordat.Client({ nodes: [node] });
  for (let n = 1, reached = true; reached; n++) {
    const controller = new AbortController();
    const { pool, log } = database(() => log.length === n && controller.abort());
    const work = async () => {
      await pool.query("UPDATE t");
      const open = await pool.connect();
      await open.query("BEGIN");
      await open.query("SELECT 1");
    };
    const succeeded = await client.transaction(work, { signal: controller.signal }).then(Boolean, () => false);
    assert.equal(succeeded, log.join().includes("COMMIT PREPARED"), log.join("\n"));
    reached = controller.signal.aborted;
    assert.ok(reached || succeeded);
  }
});

test("a Release arrives although it needs more than the second for which the caller waits", async (t) => {
  const events = new EventEmitter();
  const node = await listen(t, (req, res) => {
    if (req.method === "POST") events.emit("release", res);
    else res.writeHead(req.url === "/" ? 404 : 200).end('{"cluster_id": "c", "ready": true}');
  });
  const release = once(events, "release");
  await new concordat.Client({ nodes: [node] }).transaction(() => concordat.fetch(node));
  const [response] = await release;
  await fetch(node); // the server would have noticed a disconnection by now
  assert.equal(response.destroyed, false);
  response.end("{}");
});

test("what depends only on the configuration fails at the start", async (t) => {
  const keyless = (incoming: "accept" | "require" | "ignore") => ({ signingKeys: [], routes: { "/a": { incoming } } });
  assert.throws(() => middleware(keyless("accept")), /CONCORDAT_SIGNING_KEYS/);
  assert.throws(() => middleware({ signingKeys: [], incoming: "require" }), /CONCORDAT_SIGNING_KEYS/);
  await assert.rejects(async () => fastify().register(plugin, keyless("require")), /CONCORDAT_SIGNING_KEYS/);
  middleware(keyless("ignore"));

  assert.throws(() => middleware({ maxHolds: 1 }), /set serviceName/);
  assert.throws(() => wrapKnex(knex({ client: "mssql" })), /must be pg or mysql2, got mssql/);
  assert.throws(
    () => wrapTypeorm(new DataSource({ type: "cockroachdb", timeTravelQueries: false })),
    /got cockroachdb/,
  );

  t.after(enableTestMode().disable);
  middleware(keyless("accept"));
});

test("Drizzle on postgres.js is refused with the import that works", async () => {
  const url = "postgres://localhost/shop";
  const refusal = /postgres\.js, cannot take part.* drizzle-orm\/node-postgres/;
  const { drizzle } = await import("drizzle-orm/postgres-js");
  assert.throws(() => wrap(drizzle(url).$client as never), refusal);

  wrap(require("drizzle-orm/node-postgres").drizzle(url).$client);
});

/** Loads a second copy of a driver, as a bundler would. */
function secondCopy(name: string) {
  const cached = { ...require.cache };
  for (const path of Object.keys(cached)) if (path.includes(`/node_modules/${name}`)) delete require.cache[path];
  const copy = require(name);
  Object.assign(require.cache, cached);
  return copy;
}

test("a pool from a second copy of mysql2 is refused", () => {
  const pool = secondCopy("mysql2").createPool({});
  assert.throws(() => wrapMysql(pool), /serverExternalPackages/);
  assert.throws(() => wrapMysql(pool.promise()), /serverExternalPackages/);
  wrapMysql(require("mysql2/promise").createPool({}));
});

test("a second copy of pg cannot write outside the transaction", async (t) => {
  const copy = secondCopy("pg");
  wrap(new copy.Pool());
  const unwrapped = new copy.Client();
  await unwrapped.end(); // a statement that reaches it fails at once

  const call = await serve(t, async (_req, res) => {
    res.send(await unwrapped.query("DELETE FROM orders").catch(String));
  });
  assert.match(String(await call()), /its pool is not wrapped/);
});

test("wrong options are refused by name", async () => {
  assert.throws(() => new concordat.Client({ nodes: [] }), /CONCORDAT_HTTP_NODES/);
  assert.throws(() => new concordat.Client({ nodes: ["http://a"], token: "t" }), /without encryption/);
  assert.throws(() => wrap(new pg.Client() as never), /with new Pool/);
  assert.throws(() => wrapMysql(new EventEmitter() as never), /needs a pool/);
  assert.throws(() => wrap(Object.assign(new pg.Pool(), { connect() {} })), /before you replace it/);
  assert.throws(() => middleware({ signingKeys: ["short"] }), /signingKeys must be at least 32/);
  assert.throws(() => middleware({ incoming: "refused" as never }), /incoming must be/);
  assert.throws(() => middleware({ isolation: "'" as never }), /isolation must be/);
  assert.throws(() => middleware({ serviceName: "a;read-only" }), /serviceName must be/);
  assert.throws(() => middleware({ maxHolds: -1 }), /maxHolds must be/);
  assert.throws(() => middleware({ maxTimeout: 0 }), /maxTimeout must be 1 to 60000/);
  assert.throws(() => wrap(new pg.Pool(), { participant: "a'" }), /participant must be/);
  await assert.rejects(
    new concordat.Client({ nodes: ["http://a"] }).transaction(() => {}, { timeout: 60_001 }),
    /timeout must be/,
  );
});
