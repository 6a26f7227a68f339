// The test application of the TypeScript library. test/sdk/README.md specifies it.
//
// A variant is ACCESS+WEB. ACCESS is a key of `accesses`. WEB is express, which calls with fetch, or fastify, which
// calls with axios.

import { promisify } from "node:util";
import type { RouteOptions } from "concordat";
import { accesses } from "./access.js";
import { configs, pools, runScript, type Step, started } from "./script.js";

const [access, web] = (process.env.VARIANT ?? "").split("+");
const port = Number(process.env.PORT);
const options = { maxTimeout: 30_000 };
const routes: Record<string, RouteOptions | undefined> = {
  "/default": undefined,
  "/run": { allowNoWork: true },
  "/refused": { incoming: "refuse" },
  "/required": { incoming: "require" },
  "/serializable": { isolation: "serializable" },
};

for (const [name, config] of Object.entries(configs)) {
  pools[name] = await accesses[access](config, {
    strict: name === "strict",
    participant: config.participant || undefined,
  });
}
const inUse = () => ({ in_use: Object.values(pools).reduce((sum, pool) => sum + pool.inUse(), 0) });

async function startExpress() {
  const [{ default: express }, { middleware }] = [await import("express"), await import("concordat/express")];
  const app = express().set("env", "test"); // does not log panics
  app.use(middleware(options), express.json());
  app.get("/pools", (_req, res) => res.json(inUse()));

  for (const [path, route] of Object.entries(routes)) {
    if (route) app.all(path, middleware(route));
    app.all(path, async (req, res) => {
      const [status, report] = await runScript(req.body?.steps, res);
      if (started.has(res)) res.end(JSON.stringify(report));
      else res.status(status).json(report);
    });
  }

  const server = app.listen(port, "127.0.0.1");
  server.keepAliveTimeout = 0;
  return promisify(server.close.bind(server));
}

async function startFastify() {
  const [{ default: fastify }, { plugin }] = [await import("fastify"), await import("concordat/fastify")];
  const app = fastify().register(plugin, options);
  app.get("/pools", inUse);

  // Fastify's own parser refuses an empty body.
  app.addContentTypeParser("application/json", { parseAs: "string" }, (_request, body, done) => {
    done(null, JSON.parse(String(body) || "{}"));
  });

  for (const [path, concordat] of Object.entries(routes)) {
    app.all<{ Body?: { steps: Step[] } }>(path, { config: { concordat } }, async (request, reply) => {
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
  await closeServer();
  await Promise.all(Object.values(pools).map((pool) => pool.close()));
  process.exit();
});
