// Tests of holds with Node's frameworks and HTTP clients. test/sdk checks the protocol against real databases.

import assert from "node:assert/strict";
import cluster from "node:cluster";
import { once } from "node:events";
import { chmodSync, chownSync, mkdtempSync, rmSync } from "node:fs";
import { Agent, type IncomingMessage, type RequestListener, request } from "node:http";
import { connect } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { Readable } from "node:stream";
import { text } from "node:stream/consumers";
import { type TestContext, test } from "node:test";
import * as concordat from "concordat";
import { wrap as wrapAxios } from "concordat/axios";
import { middleware } from "concordat/express";
import { plugin } from "concordat/fastify";
import { install } from "concordat/koa";
import express from "express";
import fastify from "fastify";
import { Hono } from "hono";
import Koa from "koa";
import pg from "pg";
import { parseReceipts } from "../dist/wire/response.js";
import { middleware as honoMiddleware } from "./hono.js";
import { coordinator, database, listen, RECEIPT, signed } from "./support.js";

const OPTIONS = { incoming: "accept", serviceName: "orders", maxHolds: 1 } as const;
const HOLD = { hold: true, maxRetries: 0 };

const post = (url: string) => concordat.fetch(url, { method: "POST" });
const serviceOf = (handler: express.RequestHandler) => express().set("env", "test").use(middleware(OPTIONS), handler);

/** Each entry starts a server with only a POST route, behind middleware that rejects OPTIONS. */
const frameworks: Record<string, (t: TestContext, work: () => Promise<string>) => Promise<string>> = {
  Express(t, work) {
    const app = express().use((req, res, next) => (req.method === "OPTIONS" ? res.sendStatus(401) : next()));
    app.use("/api", middleware(OPTIONS)).post("/api", async (_req, res) => res.send(await work()));
    return listen(t, app);
  },

  Fastify(t, work) {
    const app = fastify({ forceCloseConnections: true });
    app.addHook("onRequest", (req, reply, done) => (req.method === "OPTIONS" ? reply.code(401).send() : done()));
    app.register(async (api) => void api.register(plugin, OPTIONS).post("/", work), { prefix: "/api" });
    t.after(() => app.close());
    return app.listen({ host: "127.0.0.1", port: 0 });
  },

  Koa(t, work) {
    const app = new Koa().use((ctx, next) => (ctx.method === "OPTIONS" ? ctx.throw(401) : next()));
    install(app, OPTIONS);
    return listen(t, app.use(async (ctx) => Object.assign(ctx, { body: await work() })).callback());
  },

  Hono(t, work) {
    const app = new Hono().use(honoMiddleware(OPTIONS));
    app.options("*", (c) => c.text("", 401)).post("/api", async (c) => c.text(await work()));

    return listen(t, async ({ url = "", method, headers }, res) => {
      const response = await app.request(url, { method, headers: headers as Record<string, string> });
      res.writeHead(response.status, [...response.headers]).end(await response.text());
    });
  },
};

for (const [name, start] of Object.entries(frameworks)) {
  test(`${name} ends a hold before authentication, and lets no other OPTIONS request pass`, async (t) => {
    const { pool, log } = database();
    const { client, requests } = await coordinator(t);
    const url = `${await start(t, () => pool.query("UPDATE t").then(() => "done"))}/api`;

    await client.transaction(() => Promise.all([post(url), post(url)]), HOLD);
    assert.deepEqual(log.join().match(/BEGIN|UPDATE|PREPARE/g), ["BEGIN", "UPDATE", "UPDATE", "PREPARE"]);
    assert.equal(requests[0]?.receipts?.length, 1);

    for (const headers of [{}, signed("OPTIONS")])
      assert.equal((await fetch(url, { method: "OPTIONS", headers })).status, 401);
  });
}

for (const name of ["fetch", "axios with http", "axios with fetch"]) {
  test(`${name} sends a stream again until it reaches the holder, and ends the hold with its credentials`, async (t) => {
    const { pool } = database();
    const bodies: string[] = [];
    const handler: express.RequestHandler = async (req, res) => {
      bodies.push(await text(req));
      pool.query("UPDATE t", () => res.end());
    };
    const replicas: RequestListener[] = Array.from({ length: 4 }, () => serviceOf(handler));
    const seen: IncomingMessage[] = [];
    const url = await listen(t, (req, res) => replicas[seen.push(req) % replicas.length]?.(req, res));

    const { default: axios } = await import("axios");
    const http = wrapAxios(axios.create({ adapter: name.split(" ").at(-1), proxy: false }));
    const headers = { Authorization: "secret", "Idempotency-Key": "1" };
    const send = (body: Readable, signal: AbortSignal) =>
      name === "fetch"
        ? concordat.fetch(url, { method: "POST", body, duplex: "half", headers, signal })
        : http.post(url, body, { headers, signal });

    const { client } = await coordinator(t);
    await client.transaction(async () => {
      for (const body of ["one", "two"]) {
        const controller = new AbortController();
        await send(Readable.from([Buffer.from(body)]), controller.signal);
        controller.abort(); // simulates a timeout that fires long after the call has finished
      }
    }, HOLD);

    const end = seen.at(-1);
    assert.deepEqual(bodies, ["one", "two"]);
    assert.deepEqual(
      [end?.method, end?.headers.authorization, end?.headers["idempotency-key"]],
      ["OPTIONS", "secret", undefined],
    );
  });
}

for (const name of ["fetch", "axios"]) {
  test(`${name} skips a dead replica in a call and at the end of a hold`, async (t) => {
    const { pool, log } = database();
    const url = await listen(
      t,
      serviceOf((_req, res) => pool.query("UPDATE t", () => res.end())),
    );
    const { client } = await coordinator(t);

    let tries = 0;
    const nextPort = () => (++tries % 2 === 0 ? 2 : Number(new URL(url).port));
    const original = globalThis.fetch;
    t.mock.method(globalThis, "fetch", (_url: URL, init: RequestInit) =>
      original(`http://127.0.0.1:${nextPort()}`, init),
    );
    const httpAgent = Object.assign(new Agent(), { createConnection: () => connect(nextPort(), "127.0.0.1") });

    const { default: axios } = await import("axios");
    const send = name === "fetch" ? post : wrapAxios(axios.create({ httpAgent, proxy: false })).post;
    await client.transaction(() => Promise.all([send(url), send(url)]), HOLD);

    assert.deepEqual(log.join().match(/UPDATE|PREPARE/g), ["UPDATE", "UPDATE", "PREPARE"]);
    assert.equal(tries, 5);
  });
}

test("a connection that a handler has kept reaches neither the idle hold nor its next call", async (t) => {
  const { pool, log } = database();
  let kept: pg.PoolClient | undefined;
  const misuse = async () => {
    await kept?.query("ROLLBACK");
    if (kept) await assert.rejects(kept.query("UPDATE leak"), { kind: "no-transaction" });
  };
  const url = await listen(
    t,
    serviceOf(async (_req, res) => {
      const client = await pool.connect();
      await client.query("UPDATE t");
      await concordat.outside(misuse);
      kept = client;
      res.end();
    }),
  );

  const { client } = await coordinator(t);
  await client.transaction(async () => {
    await post(url);
    await concordat.outside(misuse);
    assert.equal((await post(url)).status, 200);
  }, HOLD);
  assert.doesNotMatch(log.join(), /leak|ROLLBACK/);
});

test("a second call does not inherit the tenant that a listener has set at the checkout", async (t) => {
  const { pool } = database();
  pool.once("acquire", (client) => void client.query("SET app.tenant = 1")).emit("acquire", new pg.Client());
  const url = await listen(
    t,
    serviceOf((_req, res) => pool.query("UPDATE t", () => res.end())),
  );

  const { client } = await coordinator(t);
  await assert.rejects(
    client.transaction(() => Promise.all([post(url), post(url)]), HOLD),
    /a listener/,
  );
});

test("a hold that a redirect has begun is dropped if the next request fails", async (t) => {
  const { pool, log } = database();
  const url = await listen(
    t,
    serviceOf((req, res) =>
      req.method === "POST" ? pool.query("UPDATE t", () => res.redirect(303, "/")) : res.sendStatus(500),
    ),
  );

  const { client, requests } = await coordinator(t);
  await client.transaction(async () => assert.equal((await post(url)).status, 500), HOLD);
  assert.deepEqual([log.at(-1), requests[0]?.receipts], ["ROLLBACK", []]);
});

test("a call that fails while its own call is in progress is held without its writes", async (t) => {
  const { pool, log } = database();
  const silent = await listen(t, () => {});
  const url = await listen(
    t,
    express().use(middleware({ ...OPTIONS, discardDeclinedWrites: true }), async (_req, res) => {
      await pool.query("UPDATE t");
      post(silent).catch(() => {});
      res.sendStatus(404);
    }),
  );

  const { client } = await coordinator(t);
  await client.transaction(async () => {
    assert.match((await post(url)).headers.get("concordat-receipts") ?? "", /^none;hold=orders@.*;read-only/);
    assert.match(log.join(), /ROLLBACK TO SAVEPOINT concordat_call_1$/);
  }, HOLD);
});

test("the branch of a forgotten step stays open, and only the first drop knows its reads", async (t) => {
  const [first, second] = [database(), database()];
  const url = await listen(
    t,
    serviceOf((req, res) => (req.path === "/first" ? first : second).pool.query("UPDATE t", () => res.end())),
  );
  const send = async (path: string, run: Parameters<typeof signed>[1]) => {
    const method = run?.end ? "OPTIONS" : "POST";
    const { headers } = await fetch(url + path, { method, headers: signed(method, run) });
    return { ...parseReceipts(headers.get("concordat-receipts") ?? "") };
  };

  const { tickets } = await send("/first", { tickets: new Map() });
  for (const path of ["/second", "/second", "/first"]) await send(path, { tickets });
  assert.deepEqual(second.log.join().match(/BEGIN|UPDATE|ROLLBACK[\w ]*/g), [
    "BEGIN",
    "UPDATE",
    "ROLLBACK TO SAVEPOINT concordat_call_1",
    "UPDATE",
    "ROLLBACK TO SAVEPOINT concordat_call_2",
  ]);

  assert.deepEqual((await send("/", { tickets, end: "drop" })).words, ["none"]);
  assert.deepEqual((await send("/", { tickets, end: "drop" })).words, ["failed", "conflict", "lost-hold"]);
});

test("a failed call that has lost its connection asks about its reads on another", async (t) => {
  for (const run of [{}, { tickets: new Map() }]) {
    let broken = false;
    const { pool, log } = database(() => {
      if (broken && !log.at(-1)?.includes("protected_reads")) throw new Error("the connection is closed");
    });
    const url = await listen(
      t,
      serviceOf(async (_req, res) => {
        await pool.query("SELECT 1");
        broken = true;
        await pool.query("SELECT f()").catch(() => res.sendStatus(404));
      }),
    );

    const { headers } = await fetch(url, { headers: signed("GET", run) });
    assert.match(headers.get("concordat-receipts") ?? "", /^none;service=orders;leaf;sig/);
    assert.match(log.join(), /ROLLBACK,SELECT concordat.protected_reads/);
    assert.equal(pool.idleCount, 1);
  }
});

test("closing a pool rolls back its holds instead of waiting for them", async (t) => {
  const { pool, log } = database();
  const url = await listen(
    t,
    serviceOf((_req, res) => pool.query("UPDATE t", () => res.end())),
  );

  const { client } = await coordinator(t);
  await assert.rejects(
    client.transaction(() => post(url).then(() => pool.end()), HOLD),
    /lost its hold/,
  );
  assert.equal(log.at(-1), "ROLLBACK");
});

test("a graceful stop takes no new hold, and lets an open one commit", async (t) => {
  const { pool } = database();
  const url = await listen(
    t,
    serviceOf((_req, res) => pool.query("UPDATE t", () => res.end())),
  );

  const { client } = await coordinator(t);
  let stopped: Promise<void> | undefined;
  await client.transaction(async () => {
    await post(url);
    stopped = concordat.finishHolds(60_000);
    assert.equal((await fetch(url, { headers: signed("GET", { tickets: new Map() }) })).status, 429);
    assert.equal((await post(url)).status, 200);
  }, HOLD);
  await stopped;
});

test("workers on one port pass a call to its holder, but not one to another address", async (t) => {
  cluster.setupPrimary({ exec: join(__dirname, "worker.js"), execArgv: [] });
  const TMPDIR = mkdtempSync(join(tmpdir(), "w"));
  t.after(() => rmSync(TMPDIR, { recursive: true }));
  const workers = [cluster.fork({ TMPDIR }), cluster.fork({ TMPDIR })];
  t.after(() => cluster.disconnect());
  const [[port, otherPort]] = (await Promise.all(workers.map((worker) => once(worker, "message"))))[0] ?? [];

  // Like a proxy's connection, each agent stays with one worker.
  const newAgent = () => {
    const agent = new Agent({ keepAlive: true, maxSockets: 1 });
    t.after(() => agent.destroy());
    return agent;
  };
  const send = async (agent: Agent, port: number, run?: Parameters<typeof signed>[1]) => {
    const method = run?.end ? "OPTIONS" : "POST";
    const headers = { ...(run && signed(method, run)), "content-type": "text/plain" };
    const sent = request({ host: "127.0.0.1", port, agent, headers, method });
    const [response] = await once(sent.end(run?.end ? undefined : "body"), "response");
    return { body: await text(response), ...parseReceipts(response.headers["concordat-receipts"] ?? "") };
  };

  const holder = newAgent();
  const { body } = await send(holder, port);
  let other = newAgent();
  while ((await send(other, port)).body === body) other = newAgent();

  const first = await send(holder, port, { tickets: new Map() });
  const { tickets, ...second } = await send(other, port, { tickets: first.tickets });
  assert.equal(second.body, body);
  assert.match(body, /^\d+ 127.0.0.1 body$/);

  assert.equal((await send(other, otherPort, { tickets })).words?.[0], "elsewhere");
  assert.deepEqual((await send(other, port, { tickets, end: "prepare" })).words, ["1", RECEIPT]);

  // Make the socket directory accessible to other users, which must disable forwarding.
  const directory = join(TMPDIR, `concordat-node-${process.getuid?.()}`);
  chmodSync(directory, 0o777);
  assert.equal((await send(other, port, { tickets })).words?.[0], "elsewhere");

  // So must another owner. Only root can arrange that.
  if (process.getuid?.() === 0) {
    chmodSync(directory, 0o700);
    chownSync(directory, 1, 1);
    assert.equal((await send(other, port, { tickets })).words?.[0], "elsewhere");
  }
});

// An earlier call's write must not be blamed on a shared read.
for (const status of [200, 404]) {
  test(`a failed read is an ordinary error after a call with status ${status} has written through a view`, async (t) => {
    const { pool } = database((text) => {
      if (text === "TABLE missing") throw Object.assign(new Error("missing"), { severity: "ERROR", code: "42P01" });
      return text.includes("_written(") && [String(!text.includes("shared_reads_have_written(2,"))];
    });
    const handler: express.RequestHandler = async (req, res) => {
      const client = await pool.connect();
      await client.query(req.path === "/view" ? "TABLE view_that_writes" : "TABLE t");

      if (req.path === "/view") res.sendStatus(status);
      else res.send(await client.query("TABLE missing").catch((error) => error.code));
    };
    const url = await listen(t, serviceOf(handler));
    const { client } = await coordinator(t);

    await client.transaction(async () => {
      assert.equal((await post(`${url}/view`)).status, status);
      assert.equal(await (await post(`${url}/reads`)).text(), "42P01");
    }, HOLD);
  });
}
