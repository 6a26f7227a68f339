// Tests of the adapters for web frameworks and HTTP clients, using a fake PostgreSQL.

import assert from "node:assert/strict";
import { PassThrough } from "node:stream";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import { type ArgumentsHost, Controller, HttpCode, Module, Post } from "@nestjs/common";
import { type AbstractHttpAdapter, NestFactory } from "@nestjs/core";
import { ExpressAdapter } from "@nestjs/platform-express";
import { FastifyAdapter } from "@nestjs/platform-fastify";
import axios from "axios";
import * as concordat from "concordat";
import { Service } from "concordat/adapter";
import { wrap as wrapAxios } from "concordat/axios";
import { middleware } from "concordat/express";
import { plugin } from "concordat/fastify";
import { serve as serveHttp } from "concordat/http";
import { enableTestMode } from "concordat/testing";
import express from "express";
import fastify from "fastify";
import { Hono } from "hono";
import Koa from "koa";
import { application } from "../dist/request/application.js";
import { middleware as honoMiddleware } from "./hono.js";
import {
  ALL_ROUTES,
  coordinator,
  database,
  listen,
  listenAsService,
  RECEIPT,
  serve,
  signed,
  summary,
} from "./support.js";

type Send = (init: RequestInit) => Response | Promise<Response>;

const at =
  (url: string): Send =>
  (init) =>
    fetch(url, init);

const ROUTES = { routes: { "POST /": ALL_ROUTES } };

/** Builds a NestJS app. Decorators are called as functions, since this project does not compile NestJS's decorators. */
async function nest(platform: AbstractHttpAdapter, work: () => Promise<string>) {
  class Orders {
    place() {
      return work();
    }
  }
  class App {}
  const place = Object.getOwnPropertyDescriptor(Orders.prototype, "place") as PropertyDescriptor;
  for (const decorate of [Post(), HttpCode(200)]) decorate(Orders.prototype, "place", place);
  Controller()(Orders);
  Module({ controllers: [Orders] })(App);

  const hide = (_error: unknown, host: ArgumentsHost) => host.switchToHttp().getResponse().status(200).send("sorry");
  return (await NestFactory.create(App, platform, { logger: false })).useGlobalFilters({ catch: hide });
}

/** Each entry starts a server that runs `work` in a handler, with an error handler that responds with status 200. */
const frameworks: Record<string, (t: test.TestContext, work: () => Promise<string>) => Promise<Send>> = {
  async Express(t, work) {
    const hide: express.ErrorRequestHandler = (_error, _req, res, _next) => res.send("sorry");
    return at(
      await listen(
        t,
        express()
          .use(middleware(ROUTES))
          .post("/", async (_req, res) => res.send(await work()))
          .use(hide),
      ),
    );
  },

  async Fastify(t, work) {
    const app = fastify().register(plugin, ROUTES);
    await app
      .setErrorHandler((_error, _request, reply) => reply.code(200).send("sorry"))
      .post("/", work)
      .ready();
    return at(await listen(t, app.routing));
  },

  async "NestJS on Express"(t, work) {
    const platform = new ExpressAdapter();
    await (await nest(platform, work)).use(middleware(ROUTES)).init();
    return at(await listen(t, platform.getInstance()));
  },

  async "NestJS on Fastify"(t, work) {
    const platform = new FastifyAdapter();
    const app = await nest(platform, work);
    await platform.register(plugin as never, ROUTES); // NestJS has its own copy of Fastify's types
    await app.init();
    const instance = platform.getInstance();
    await instance.ready();
    return at(await listen(t, instance.routing));
  },

  async Koa(t, work) {
    const service = new Service(ROUTES);
    const app = new Koa()
      .use((ctx, next) => next().catch(() => Object.assign(ctx, { body: "sorry" })))
      .use((ctx, next) => serveHttp(service, ctx.req, ctx.res, next))
      .use(async (ctx) => Object.assign(ctx, { body: await work() }));
    return at(await listen(t, app.callback()));
  },

  async Hono(_t, work) {
    const app = new Hono().use(honoMiddleware(ROUTES)).onError((_error, c) => c.text("sorry"));
    app.post("/", async (c) => c.text(await work()));
    return (init) => app.request("/", init);
  },
};

for (const [name, start] of Object.entries(frameworks)) {
  test(`${name} joins only verified transactions, and never commits a failed handler`, async (t) => {
    const { pool, log } = database();
    let fails = false;
    const send = await start(t, async () => {
      await pool.query("UPDATE t");
      if (fails) throw new Error("on purpose");
      return "done";
    });
    const post = async (headers = {}) => summary(await send({ method: "POST", headers }));

    assert.match(String(await post({ "concordat-transaction": "id:Run45678" })), /^403,refused,.*SIGNING_KEYS/);
    assert.match(String(await summary(await send({ headers: signed() }))), /^403,refused,.*routes option/);
    assert.deepEqual(await post(), [200, null, "done"]);
    assert.deepEqual(log, ["UPDATE t"]);
    assert.deepEqual(await post(signed("POST")), [200, `1 ${RECEIPT}`, "done"]);

    fails = true;
    assert.deepEqual(await post(), [200, null, "sorry"]);
    assert.match(String(await post(signed("POST"))), /^500,failed rollback-only,the handler failed/);
    assert.equal(log.at(-1), "ROLLBACK");
  });
}

test("a second middleware is an error, because its routes and keys could not apply", async (t) => {
  const call = await serve(t, middleware({ signingKeys: ["k".repeat(32)] }));
  assert.match(String(await call()), /^500,failed rollback-only,.*installed twice/);
});

test("a mounted application with a request object of its own cannot commit alone", async (t) => {
  for (const incoming of ["accept", "ignore"] as const) {
    const inner = new Hono().use(honoMiddleware({ incoming })).get("/", (c) => c.text("the handler runs"));
    const call = await serve(t, async (_req, res) => res.end(await (await inner.request("/")).text()));

    assert.match(String(await call()), /^500,failed rollback-only,.*installed twice/);
    assert.deepEqual(await call({}), [200, null, "the handler runs"]);
  }
});

test("an overridden method chooses the route, and the signature covers the one that was sent", async (t) => {
  // This is what the package method-override does.
  const override: express.RequestHandler = (req, _res, next) => {
    Object.assign(req, { originalMethod: req.method, method: req.query._method });
    next();
  };
  const routes = { "POST /orders/*": ALL_ROUTES, "PUT /orders/*": { incoming: "require" } } as const;
  const url = await listen(
    t,
    express().use(override, middleware({ routes }), (_req, res) => res.sendStatus(404)),
  );
  const post = async (method: string, headers = {}) =>
    String(await summary(await fetch(`${url}/orders/7?_method=${method}`, { method: "POST", headers })));

  assert.match(await post("DELETE", signed("POST")), /^403,refused,.*DELETE \/orders\/7 does not accept transactions/);
  assert.match(await post("PUT"), /^400,,this route requires/);
  assert.match(await post("PUT", signed("POST")), /^404,none/);
  assert.match(await post("PUT", signed("PUT")), /^403,refused/);
});

test("a path with a dot segment is refused, also if all routes take part", async () => {
  const header = () => signed()["concordat-transaction"];
  const incoming = await new Service(ALL_ROUTES).receive({ method: "GET", path: "/api/%2e%2e%2Fother", header });
  await incoming.finish(500);
  assert.equal(incoming.reply?.status, 403);
});

test("the first route that matches applies, in every spelling of its path", async () => {
  const routes = { "GET /api/auth": { incoming: "ignore" }, "/api/*": ALL_ROUTES, "POST /a/*/b": ALL_ROUTES } as const;
  const service = new Service({ routes });

  for (const [method, path, expected] of [
    ["GET", "/other", "refused"],
    ["GET", "/apis", "refused"],
    ["GET", "/api", "joined"],
    ["PUT", "/api/auth", "joined"],
    ["HEAD", "/API//%61uth/", "ignored"],
    ["GET", "/api/%2e%2e/other", "refused"],
    ["POST", "/a/1/2/b", "joined"],
    ["POST", "/a/b", "refused"],
    ["PUT", "/a/1/b", "refused"],
  ] as const) {
    const incoming = await service.receive({ method, path, header: () => signed(method)["concordat-transaction"] });
    assert.equal(incoming.reply ? "refused" : incoming.joined ? "joined" : "ignored", expected, `${method} ${path}`);
    await incoming.finish(500);
  }

  assert.throws(() => new Service({ routes: { "/orders/:id": ALL_ROUTES } }), /not a pattern/);
  assert.throws(() => new Service({ routes: { "/orders": {} } }), /would not accept transactions/);
});

test("a warning is logged once for each route of the framework", async (t) => {
  database();
  const emitWarning = t.mock.method(process, "emitWarning", () => {});

  const [withExpress, withFastify] = [express().use(middleware(ALL_ROUTES)), fastify().register(plugin, ALL_ROUTES)];
  for (const prefix of ["/orders", "/quotes"]) {
    withExpress.use(
      prefix,
      express.Router().post("/:id", (_req, res) => res.end()),
    );
    withFastify.post(`${prefix}/:id`, async () => "");
  }
  await withFastify.ready();

  for (const url of [await listen(t, withExpress), await listen(t, withFastify.routing)]) {
    emitWarning.mock.resetCalls();
    for (const path of ["/orders/1", "/orders/2", "/quotes/1"]) {
      await fetch(url + path, { method: "POST", headers: signed("POST") });
    }
    const paths = emitWarning.mock.calls.map((call) => String(call.arguments[0]).split(" ")[1]);
    assert.deepEqual(paths, ["/orders/1", "/quotes/1"]);
  }
});

test("a service that has wrapped nothing fails a POST", async (t) => {
  const call = await serve(t, (_req, res) => res.end());
  const post = () => call({ method: "POST", headers: signed("POST") });

  for (const wrapSomething of [database, () => wrapAxios(axios.create())]) {
    application.hasWrapped = false;
    assert.match(String(await post()), /^500,failed rollback-only,.*not wrapped any pool/);

    wrapSomething();
    assert.deepEqual(await post(), [200, "none", ""]);
  }
});

test("a handler can read its request's body inside its own transaction", async (t) => {
  t.after(enableTestMode().disable);
  const body = new PassThrough();
  body.write("the rest follows when the transaction has started");

  const call = await serve(t, async (req, res) => {
    const { value } = await new concordat.Client().transaction(() => {
      body.end();
      return new Promise((resolve) => req.resume().on("end", () => resolve(concordat.inTransaction())));
    });
    res.json(value);
  });
  assert.deepEqual(await call({ method: "POST", body, duplex: "half" }), [200, null, "true"]);
});

test("the global fetch can be replaced by the library's, also below a tracer", async (t) => {
  const { pool } = database();
  const service = await listenAsService(t, (_req, res) => pool.query("CALL p()", () => res.end()));
  const call = await serve(t, (_req, res) => fetch(service).then(() => res.end()));

  const original = fetch;
  t.after(() => Object.assign(globalThis, { fetch: original }));
  const traced: typeof fetch = (...args) => Promise.resolve().then(() => concordat.fetch(...args));

  for (const replacement of [concordat.fetch, traced, concordat.createFetch({ destinations: ["payments"] })]) {
    globalThis.fetch = replacement;
    assert.deepEqual(await call(), [200, `1 ${RECEIPT}`, ""]);
    assert.deepEqual(await call({}), [200, null, ""]);
  }
});

for (const adapter of ["http", "fetch"]) {
  test(`axios with the adapter ${adapter} keeps its errors, its retries and the receipts of a redirect`, async (t) => {
    const { default: axios, AxiosError } = await import("axios");
    const { pool } = database();
    const seen: string[] = [];
    const baseURL = await listenAsService(t, (req, res) => {
      seen.push(`${req.method} ${req.url} ${req.headers["content-length"] ?? 0}`);
      if (seen.length === 1) res.status(503).json({ busy: true });
      else if (req.method === "POST") pool.query("CALL p()", () => res.redirect(303, "/done"));
      else res.end();
    });

    const http = wrapAxios(
      wrapAxios(axios.create({ baseURL, adapter, proxy: false, validateStatus: (status) => status < 400 })),
    );
    http.interceptors.response.use(null, (error) => {
      assert.ok(error instanceof AxiosError && error.config && error.response?.data.busy);
      assert.ok(!error.config.headers.has("concordat-transaction"));
      return http.request(error.config);
    });

    const call = await serve(t, async (_req, res) =>
      res.json((await http.post("/", { a: 1 }, { params: { b: 2 } })).status),
    );
    assert.deepEqual(await call(), [200, `1 ${RECEIPT}`, "200"]);
    assert.deepEqual(seen.splice(0).slice(0, 2), ["POST /?b=2 7", "POST /?b=2 7"]);
    assert.deepEqual(await call({}), [200, null, "200"]);
  });
}

test("a copy of a wrapped axios instance uses its own settings, and propagates the transaction", async (t) => {
  const { pool } = database();
  const baseURL = await listenAsService(t, (req, res) => {
    pool.query("CALL p()", () => res.json(req.headers.authorization));
  });

  const original = wrapAxios(axios.create({ baseURL, proxy: false, headers: { authorization: "original" } }));
  const copy = original.create({ headers: { authorization: "copy" } });

  const call = await serve(t, async (_req, res) => res.end((await copy.post("/")).data));
  assert.deepEqual(await call(), [200, `1 ${RECEIPT}`, "copy"]);
});

test("axios signs only calls to the origin of their baseURL", async (t) => {
  const { pool } = database();
  const service = await listenAsService(t, (_req, res) => pool.query("CALL p()", () => res.json("done")));
  const signed: boolean[] = [];
  const thirdParty = await listen(t, (req, res) => {
    signed.push("concordat-transaction" in req.headers);
    res.writeHead(404).end();
  });

  const instance = wrapAxios(axios.create({ baseURL: `${service}/api`, proxy: false, validateStatus: null }));
  const elsewhere = instance.create({ baseURL: thirdParty });
  for (const post of [() => instance.post(`${service}/other`), () => elsewhere.post("/", null, { baseURL: service })]) {
    const call = await serve(t, async (_req, res) => res.end((await post()).data));
    assert.deepEqual(await call(), [200, `1 ${RECEIPT}`, "done"]);
  }

  const call = await serve(t, async (_req, res) => {
    await concordat.outside(() => instance.post(thirdParty));
    await instance.post(thirdParty).catch(() => {});
    res.end();
  });
  assert.match(String(await call()), /^500,failed rollback-only.*leaves its client's base URL/);
  assert.deepEqual(signed, [false]);
});

test("an axios instance can be wrapped again, also after its interceptors were cleared", async (t) => {
  const { pool } = database();
  const baseURL = await listenAsService(t, (_req, res) => pool.query("CALL p()", () => res.json("done")));

  const instance = wrapAxios(axios.create({ baseURL, proxy: false }));
  instance.interceptors.request.clear();
  wrapAxios(wrapAxios(instance));

  const call = await serve(t, async (_req, res) => res.end((await instance.post("/")).data));
  assert.deepEqual(await call(), [200, `1 ${RECEIPT}`, "done"]);
});

for (const name of ["fetch", "axios with http", "axios with fetch"]) {
  test(`${name} does not commit a call whose body breaks off, but one whose body is closed or ignored`, async (t) => {
    const { pool } = database();
    let response: express.Response;
    const url = await listenAsService(t, async (_req, res) => {
      await pool.query("CALL p()");
      response = res;
      res.write("the start");
      res.flushHeaders();
    });

    const { default: axios } = await import("axios");
    const http = wrapAxios(axios.create({ adapter: name.split(" ").at(-1), proxy: false, responseType: "stream" }));
    const open = async (signal?: AbortSignal) =>
      name === "fetch" ? (await concordat.fetch(url, { signal })).body : (await http.get(url, { signal })).data;
    const { client } = await coordinator(t);

    for (const cause of ["network", "timeout"]) {
      const hidesError = client.transaction(async () => {
        const timeout = new AbortController();
        const read = text(await open(timeout.signal));
        if (cause === "network") response.destroy();
        else timeout.abort();
        await assert.rejects(read);
      });
      await assert.rejects(hidesError, { kind: "rollback-only", message: /was cut off/ }, cause);
    }

    await client.transaction(async () => {
      for await (const _chunk of await open()) {
        response.write("more"); // axios with fetch closes a body only after its pending read
        break;
      }
      await open();
    });
  });
}

test("fetch does not commit a call whose timeout came before its body was read", async (t) => {
  const { pool } = database();
  const url = await listenAsService(t, (_req, res) => pool.query("CALL p()", () => res.json("done")));
  const { client } = await coordinator(t);
  const callAndTimeOut = async () => {
    const timeout = new AbortController();
    return concordat.fetch(url, { signal: timeout.signal }).finally(() => timeout.abort());
  };

  await client.transaction(callAndTimeOut);
  const hidesError = client.transaction(async () => assert.rejects((await callAndTimeOut()).json()));
  await assert.rejects(hidesError, /was cut off/);
});

test("axios lets the application's beforeRedirect change or refuse a redirect", async (t) => {
  const { default: axios } = await import("axios");
  const http = wrapAxios(axios.create({ proxy: false }));
  const url = await listenAsService(t, (req, res) =>
    req.url === "/" ? res.redirect("/next") : res.end(req.headers.note),
  );

  const call = await serve(t, async (_req, res) => {
    await assert.rejects(http.get(url, { beforeRedirect: () => assert.fail("refused") }), /refused/);
    const { data } = await http.get(url, {
      beforeRedirect: (next) => Object.assign(next.headers, { Note: next.path }),
    });
    res.end(data);
  });
  assert.deepEqual(await call(), [200, "none", "/next"]);
});

test("an Express without the private parts is refused at the start", (t) => {
  const layer = Object.getPrototypeOf(express().use(() => {}).router.stack[0]);
  const { handleError } = layer;
  t.after(() => Object.assign(layer, { handleError }));

  layer.handleError = undefined;
  assert.throws(() => middleware(), /of express; it supports >=4 <6/);
});

test("a NestJS without the private part is refused at the start", (t) => {
  const handler = require("@nestjs/core/exceptions/exceptions-handler.js").ExceptionsHandler.prototype;
  const { next } = handler;
  t.after(() => Object.assign(handler, { next }));

  handler.next = undefined;
  assert.throws(() => middleware(), /of @nestjs\/core; it supports >=10 <13/);
});
