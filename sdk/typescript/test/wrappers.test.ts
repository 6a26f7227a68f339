// Tests that wrapped objects keep the application's configuration and instrumentation (L12).

import assert from "node:assert/strict";
import { EventEmitter } from "node:events";
import { type Mock, type TestContext, test } from "node:test";
import { promisify } from "node:util";
import { setFlagsFromString } from "node:v8";
import { runInNewContext } from "node:vm";
import axios from "axios";
import * as concordat from "concordat";
import { wrap as wrapAxios } from "concordat/axios";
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
import { ALL_ROUTES, coordinator, database, listen, listenAsService } from "./support.js";

/** Replaces a method in the class that defines it, as a tracer does, and returns the record of its calls. */
function instrument(t: TestContext, object: object, method: string, replacement?: (...args: never[]) => unknown) {
  let owner = Object.getPrototypeOf(object);
  while (!Object.hasOwn(owner, method)) owner = Object.getPrototypeOf(owner);
  return t.mock.method(owner, method, replacement ?? owner[method]).mock as Mock<
    (...args: unknown[]) => unknown
  >["mock"];
}

/** Checks that every method that wrapping has overridden still leads to its class's current method. */
function checkOverrides(t: TestContext, object: object, calls: Record<string, unknown[]>) {
  const prototype = Object.getPrototypeOf(object);
  const overrides = Object.keys(object).filter((name) => typeof Reflect.get(prototype, name) === "function");
  assert.deepEqual(overrides.sort(), Object.keys(calls).sort());

  for (const [method, args] of Object.entries(calls)) {
    const instrumented = instrument(t, object, method, async () => ({}));
    Reflect.get(object, method).apply(object, args);
    assert.equal(instrumented.callCount(), 1, method);
    instrumented.restore();
  }
}

test("a pool calls instrumentation that is installed after wrap()", (t) => {
  checkOverrides(t, database().pool, { connect: [], emit: ["acquire", {}], end: [] });

  const calls = { emit: ["enqueue"], end: [], getConnection: [() => {}], releaseConnection: [{}] };
  checkOverrides(t, wrapMysql(mysql.createPool({})), calls);
});

test("Knex calls instrumentation that is installed after wrap()", (t) => {
  const { client } = wrapKnex(knex({ client: "pg", connection: {} }));
  checkOverrides(t, client, { acquireConnection: [], destroy: [], releaseConnection: [{}], transaction: [] });
});

test("a clone of a wrapped Knex, as its migrator makes, runs its own transactions", (t) => {
  const clone = wrapKnex(knex({ client: "pg", connection: {} })).withUserParams({}).client;
  const begin = instrument(t, clone, "transaction", () => {});

  clone.transaction(() => {});
  assert.equal(begin.calls[0]?.this, clone);
});

test("Prisma calls instrumentation that is installed after wrap()", (t) => {
  class PrismaClient {
    _clientVersion = "7.0.0";
    _engineConfig = { adapter: { externalPool: database().pool } };
    _requestHandler = { dataloader: { options: {} } };
    async $transaction() {}
  }
  checkOverrides(t, wrapPrisma(new PrismaClient()), { $transaction: [[]] });
});

test("TypeORM calls instrumentation that is installed after wrap()", async (t) => {
  const dataSource = wrapTypeorm(new DataSource({ type: "postgres", cache: true }));
  const { driver, manager, queryResultCache } = dataSource;

  checkOverrides(t, driver, { obtainMasterConnection: [] });
  checkOverrides(t, manager, { transaction: [] });
  checkOverrides(t, Object(queryResultCache), { getFromCache: [], storeInCache: [] });
  checkOverrides(t, dataSource.createQueryRunner().broadcaster, { broadcastAfterTransactionCommitEvent: [] });

  const spies = ["createQueryRunner", "createEntityManager", "destroy"].map((name) => instrument(t, dataSource, name));
  dataSource.createQueryRunner(); // which creates an entity manager
  await assert.rejects(dataSource.destroy(), /not.* established/);
  assert.deepEqual(
    spies.map((spy) => spy.callCount()),
    [1, 1, 1],
  );
});

test("instrumentation that is installed after wrap() sees a transaction's checkout and statements", async (t) => {
  const { pool, options } = database();
  const { client } = await coordinator(t);
  const connect = instrument(t, pool, "connect");
  const query = instrument(t, Object.create(Object(options.Client).prototype), "query");

  const config = { text: "SELECT 1", name: "one", rowMode: "array", query_timeout: 7 };
  await client.transaction(() => pool.query(config));
  assert.equal(connect.callCount(), 1);
  const sent = query.calls.map((call) => Object(call.arguments[0])).find(({ text }) => text === config.text);
  assert.deepEqual({ ...sent, ...config }, sent);
});

/** Returns the names of the public members that a driver's class and its base classes define. */
function membersOf({ prototype }: { prototype: object }): string[] {
  if (prototype === EventEmitter.prototype || prototype === Object.prototype) return [];
  const own = Reflect.ownKeys(prototype).map(String);
  const inherited = membersOf({ prototype: Object.getPrototypeOf(prototype) });
  return [...own, ...inherited].filter((name) => name !== "constructor" && !name.startsWith("_"));
}

function unreviewed(driverClass: { prototype: object }, wrapper: object, reviewed: string): string[] {
  const known = [...Object.getOwnPropertyNames(wrapper), ...reviewed.split(/\s+/)];
  return membersOf(driverClass).filter((name) => !known.includes(name));
}

/** Returns a wrapped mysql2 pool whose only connection has no socket, and the statements that it receives. */
function mysqlDatabase() {
  const sent: mysql.QueryOptions[] = [];
  const connection = Object.assign(Object.create(Reflect.get(mysql, "PoolConnection").prototype), {
    config: {},
    stream: { pause: () => assert.fail("the shared socket was paused") },
    release() {},
    query(options: mysql.QueryOptions, done: (error: null, rows: unknown[]) => void) {
      sent.push(options);
      done(null, []);
    },
  });
  const pool = mysql.createPool({});
  Reflect.get(pool, "_freeConnections").push(connection);
  return { sent, pool: wrapMysql(pool) };
}

// A proxy inherits from the real connection, so SQL from a new method of the driver could bypass the library.
test("no method of a driver is inherited by a proxy unreviewed", async (t) => {
  t.after(enableTestMode().disable);
  const { pool: mysqlPool } = mysqlDatabase();

  await new concordat.Client().transaction(async () => {
    const client = await database().pool.connect();
    const sendNoSql = `activeQuery cancel connect escapeIdentifier escapeLiteral getStartupConf getTypeParser queryQueue
      ref setTypeParser unref`;
    assert.deepEqual(unreviewed(pg.Client, client, sendNoSql), []);
    client.release();

    const connection = await promisify(mysqlPool.getConnection)();
    const callOverrides = `beginTransaction changeUser commit createBinlogStream prepare promise reset rollback
      Symbol(nodejs.dispose) Symbol(Symbol.dispose)`;
    const harmless = "connect escape escapeId fatalError format raw state unprepare";
    const protocol = `handlePacket protocolError serverHandshake startTLS write writeBinaryRow writeColumns writeEof
      writeError writeOk writePacket writeTextResult writeTextRow`;
    const reviewed = `${callOverrides} ${harmless} ${protocol}`;
    assert.deepEqual(unreviewed(Reflect.get(mysql, "PoolConnection"), connection, reviewed), []);
    connection.release();
  });
});

test("a mysql2 proxy sends a command's current text and options, and cannot pause the shared socket", async (t) => {
  t.after(enableTestMode().disable);
  const { pool, sent } = mysqlDatabase();

  await new concordat.Client().transaction(async () => {
    const command = pool.query({ sql: "SELECT 1", nestTables: true, timeout: 7 });
    command.sql += " /* traced */";
    await new Promise((resolve) => command.on("end", resolve));

    const connection = await promisify(pool.getConnection)();
    connection.pause();
    connection.resume();
    connection.release();
  });
  const options = sent.find(({ sql }) => sql === "SELECT 1 /* traced */");
  assert.deepEqual([options?.nestTables, options?.timeout], [true, 7]);
});

test("Fastify's server keeps a listener that runs only once", async (t) => {
  const app = fastify().register(plugin, { ...ALL_ROUTES, serviceName: "orders" });
  const listener = t.mock.fn();
  app.server.once("request", listener);
  t.after(() => app.close());

  const url = await app.listen({ host: "127.0.0.1", port: 0 });
  for (let i = 0; i < 2; i++) await (await fetch(url)).text();
  assert.equal(listener.mock.callCount(), 1);
});

test("outside a transaction, axios sends each request once through its class, with its own adapter", async (t) => {
  const url = await listen(t, (_req, res) => res.end());
  const http = axios.create({ adapter: "http", proxy: false });
  http.interceptors.request.use((config) => {
    assert.equal(config.adapter, "http");
    return config;
  });
  wrapAxios(http);

  const request = instrument(t, Object.create(axios.Axios.prototype), "_request");
  await http.get(url);
  assert.equal(request.callCount(), 1);
});

/** Returns a dispatcher that sends requests like the default one, and the methods and paths that it has sent. */
function countingDispatcher() {
  const sent: string[] = [];
  const dispatcher = {
    dispatch(options: { method: string; path: string }, handler: unknown) {
      sent.push(`${options.method} ${options.path}`);
      return Reflect.get(globalThis, Symbol.for("undici.globalDispatcher.2")).dispatch(options, handler);
    },
  };
  return { sent, dispatcher: dispatcher as never };
}

type Way = (send: typeof fetch, url: string, init: RequestInit) => Promise<Response>;

const ways: Record<string, Way> = {
  "in its options": (send, url, init) => send(url, init),
  "in a Request": (send, url, init) => send(new Request(url, init)),
};

for (const [way, call] of Object.entries(ways)) {
  test(`fetch uses a dispatcher ${way} for a call and for the end of its hold`, async (t) => {
    const pool = wrap(new pg.Pool({ ...database().options, max: 4 }));
    const app = express().use(middleware({ ...ALL_ROUTES, serviceName: "orders" }), express.text());
    const url = await listen(
      t,
      app.use((req, res) => pool.query("CALL p()", () => res.end(req.body))),
    );
    const { client } = await coordinator(t);
    const { sent, dispatcher } = countingDispatcher();

    const post = async () =>
      (await call(concordat.fetch, `${url}/orders`, { method: "POST", body: "order", dispatcher })).text();
    assert.equal((await client.transaction(post, { hold: true })).value, "order");
    assert.deepEqual(sent, ["POST /orders", "OPTIONS /orders"]);
  });
}

test("outside work can abort a Request that had a copied header, even after a garbage collection", async (t) => {
  setFlagsFromString("--expose-gc");
  const controller = new AbortController();
  const url = await listen(t, (_req, res) => {
    runInNewContext("gc")();
    controller.abort();
    res.end();
  });

  const request = new Request(url, { headers: { "concordat-transaction": "copied" }, signal: controller.signal });
  await assert.rejects(
    concordat.outside(() => concordat.fetch(request)),
    { name: "AbortError" },
  );
  assert.ok(request.signal.aborted);
});

test("fetch applies the same options as Node's own, inside and outside a transaction", async (t) => {
  const url = await listenAsService(t, ({ method, headers, url }, res) => {
    if (url === "/moved") return res.redirect(307, "/");
    res.json([method, headers.note, headers.referer, headers["cache-control"], headers["sec-fetch-mode"]]);
  });
  const { client } = await coordinator(t);

  const headers = { note: "n", "concordat-transaction": "copied" };
  const init = { method: "PUT", headers, cache: "no-cache", mode: "same-origin", referrer: `${url}/from` } as const;
  const calls: Record<string, Way> = {
    ...ways,
    "in a Request that serves as the options": (send, url, init) => send(url, new Request(url, init)),
    "with an iterator of headers": (send, url, init) =>
      send(url, { ...init, headers: new Headers({ note: "n" }).entries() as never }),
  };

  for (const [way, call] of Object.entries(calls)) {
    for (const path of ["/", "/moved"]) {
      const expected = await (await call(fetch, url + path, { ...init, headers: { note: "n" } })).json();
      const read = async () => (await call(concordat.fetch, url + path, init)).json();
      assert.deepEqual(await concordat.outside(read), expected, `outside, ${way}`);
      assert.deepEqual((await client.transaction(read)).value, expected, `inside, ${way}`);
    }

    const corrupt = () => call(concordat.fetch, url, { ...init, integrity: "sha256-wrong" });
    await client.transaction(() => assert.rejects(corrupt, TypeError, way));
  }
});

test("a tracer of the global fetch can read the body of a Request in a transaction", async (t) => {
  const url = await listenAsService(t, (_req, res) => res.end());
  const { client } = await coordinator(t);
  const send = t.mock.method(globalThis, "fetch");

  await client.transaction(async () => {
    await concordat.fetch(new Request(url, { method: "POST", body: "order" }));
    const traced = send.mock.calls.at(-1)?.arguments[0];
    assert.ok(traced instanceof Request && !traced.bodyUsed);
  });
});

test("no option of a Request and no reader of a Response is unreviewed", async (t) => {
  const url = await listenAsService(t, (_req, res) => res.end());
  const { client } = await coordinator(t);
  const send = t.mock.method(globalThis, "fetch");
  const { value: response } = await client.transaction(() => concordat.fetch(url));

  const options = send.mock.calls.find((call) => String(call.arguments[0]) === `${url}/`)?.arguments[1] ?? {};
  const symbols = "Symbol(nodejs.util.inspect.custom) Symbol(Symbol.toStringTag)";
  const readers = "arrayBuffer blob bytes formData json text textStream";
  const notOptions = `attribute bodyUsed clone destination duplex isHistoryNavigation isReloadNavigation url ${readers}`;
  assert.deepEqual(unreviewed(Request, options, `${notOptions} ${symbols}`), []);

  const notReaders = "body bodyUsed clone headers ok status statusText type url";
  assert.deepEqual(unreviewed(Response, response, `${notReaders} ${symbols}`), []);
});
