// The test application of the TypeScript library. test/sdk/README.md specifies it.
//
// A variant is ACCESS+WEB. ACCESS is a key of `accesses`. WEB is express, which calls with fetch, or fastify, which
// calls with axios.

import type { IncomingMessage } from "node:http";
import { promisify } from "node:util";
import { finishHolds, inTransaction, type RouteOptions, type ServiceOptions } from "concordat";
import type { ErrorRequestHandler } from "express";
import { accesses } from "./access.js";
import { configs, HANDLED, pools, runScript, type Step, started, Thrown } from "./script.js";

const [access, web] = (process.env.VARIANT ?? "").split("+");
const port = Number(process.env.PORT);
const { SERVICE_NAME, MAX_HOLDS, OTEL_EXPORTER_OTLP_ENDPOINT } = process.env;
const routes: Record<string, RouteOptions> = {
  "/run": { incoming: "accept" },
  "/default": { incoming: "accept", discardDeclinedWrites: false },
  "/idle": { incoming: "accept" },
  "/guarded": { incoming: "accept" },
  "/required": { incoming: "require" },
  "/independent": { incoming: "accept", independent: true },
  "/no_read_waits": { incoming: "accept", readWaits: false },
  "/serializable": { incoming: "accept", isolation: "serializable" },
  "/repeatable-read": { incoming: "accept", isolation: "repeatable read" },
  "/read-committed": { incoming: "accept", isolation: "read committed" },
  "/read-uncommitted": { incoming: "accept", isolation: "read uncommitted" },
};
const scriptPaths = [...Object.keys(routes), "/refused"];
// Without a key, the library would refuse to start with a route that takes part.
const isOnlyCaller = !process.env.CONCORDAT_SIGNING_KEYS && !process.env.TEST_MODE;
const options: ServiceOptions = {
  routes: isOnlyCaller ? {} : { ...routes, "/headers": { incoming: "accept" }, "/ignored": { incoming: "ignore" } },
  maxTimeout: 30_000,
  discardDeclinedWrites: true,
  readWaits: !process.env.NO_READ_WAITS,
  serviceName: SERVICE_NAME,
  maxHolds: MAX_HOLDS ? Number(MAX_HOLDS) : undefined,
};

function headersReport({ headers, headersDistinct, rawHeaders }: IncomingMessage) {
  const seesHeader = /concordat-transaction/i.test(JSON.stringify([headers, headersDistinct, rawHeaders]));
  return { results: [String(inTransaction()), String(seesHeader)] };
}

const isUnauthorized = ({ url, method, headers }: IncomingMessage) =>
  url === "/guarded" && (method === "OPTIONS" || headers.authorization !== "Bearer secret");

if (OTEL_EXPORTER_OTLP_ENDPOINT) {
  const { startNodeSdk } = await import("@opentelemetry/sdk-node");
  process.env.OTEL_BSP_SCHEDULE_DELAY = "50";
  startNodeSdk({ metricReaders: [], logRecordProcessors: [] });
}

for (const [name, config] of Object.entries(configs)) {
  pools[name] = await accesses[access](config, {
    strict: name === "strict",
    participant: config.participant || undefined,
  });
}
if (process.env.QUEUE) {
  const { startWorker } = await import("./orders.js");
  if (process.env.QUEUE === "worker") await startWorker();
}
const inUse = () => ({ in_use: Object.values(pools).reduce((sum, pool) => sum + pool.inUse(), 0) });

async function startExpress() {
  const [{ default: express }, { middleware }] = [await import("express"), await import("concordat/express")];
  const app = express().set("env", "test"); // does not log panics
  app.use((req, res, next) => (isUnauthorized(req) ? res.sendStatus(401) : next()));
  app.use(middleware(options), express.json({ limit: 64 << 20 }));
  app.get("/pools", (_req, res) => res.json(inUse()));
  app.all(["/headers", "/ignored"], (req, res) => res.set("Cache-Control", "max-age=60").json(headersReport(req)));

  for (const path of scriptPaths) {
    app.all(path, async (req, res) => {
      const [status, report] = await runScript(req.body?.steps, res);
      if (started.has(res)) res.end(JSON.stringify(report));
      else res.status(status).json(report);
    });
  }

  const handle: ErrorRequestHandler = (error, _req, res, next) =>
    error instanceof Thrown ? res.json(HANDLED) : next(error);
  app.use(handle);

  const server = app.listen(port, "127.0.0.1");
  server.keepAliveTimeout = 0;
  return promisify(server.close.bind(server));
}

async function startFastify() {
  const [{ default: fastify }, { plugin }] = [await import("fastify"), await import("concordat/fastify")];
  const app = fastify({ bodyLimit: 64 << 20 });
  app.addHook("onRequest", (request, reply, done) => (isUnauthorized(request.raw) ? reply.code(401).send() : done()));
  app.register(plugin, options);
  app.get("/pools", inUse);
  app.setErrorHandler((error, _request, reply) =>
    error instanceof Thrown ? reply.code(200).send(HANDLED) : reply.send(error),
  );
  for (const path of ["/headers", "/ignored"]) {
    app.all(path, (request, reply) => reply.header("Cache-Control", "max-age=60").send(headersReport(request.raw)));
  }

  // Fastify's own parser refuses an empty body.
  app.addContentTypeParser("application/json", { parseAs: "string" }, (_request, body, done) => {
    done(null, JSON.parse(String(body) || "{}"));
  });

  for (const path of scriptPaths) {
    app.all<{ Body?: { steps: Step[] } }>(path, async (request, reply) => {
      const [status, report] = await runScript(request.body?.steps, reply.raw);
      if (!started.has(reply.raw)) return reply.code(status).send(report);
      reply.hijack().raw.end(JSON.stringify(report));
    });
  }

  await app.listen({ port, host: "127.0.0.1" });
  return () => app.close();
}

const closeServer = await (web === "express" ? startExpress() : startFastify());

process.once("SIGTERM", async () => {
  await finishHolds();
  await closeServer();
  await Promise.all(Object.values(pools).map((pool) => pool.close()));
  process.exit();
});
