// Measures the overhead of the middleware and a wrapped pool, for non-transactional requests that run one query. The
// PG* variables must point to a database that has an agent. `make bench PARTS=overhead` starts one.
//
// The control has only an AsyncLocalStorage, which any propagation of a context needs. The program fails if the library
// loses LIMIT or more of the control's throughput.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { fork } from "node:child_process";
import { once } from "node:events";
import { type AddressInfo, connect } from "node:net";
import express from "express";
import fastify from "fastify";
import pg from "pg";
import { signed, summary } from "./support.js";

const CLIENTS = 16;
const PROCESSES = 3; // per mode, because identical processes differ by a few percent
const WARM_UP = 1500; // ms
const SLICE = 50; // ms per process in each round
const ROUNDS = 41;
const LIMIT = 30; // percent; medians of up to 25 were measured
// The first transaction installs additional hooks, such as the one for Express errors.
const MODES = ["without", "control", "library", "library, after a transaction"];
// The measured request matches only the last route, so the library tries them all.
const routes = Object.fromEntries(
  [...Array.from({ length: 9 }, (_, n) => `/resource${n}/*`), "/"].map((path) => [
    path,
    { incoming: "accept" as const },
  ]),
);

const storage = new AsyncLocalStorage<string>();

async function serve(web: string, mode: string): Promise<void> {
  const pool = new pg.Pool({ idleTimeoutMillis: 0 });
  const query = async () => (await pool.query("SELECT $1::int AS n", [1])).rows;
  const joins = mode.startsWith("library");
  const control = (_req: unknown, _res: unknown, next: () => void) => storage.run("outside", next);
  if (joins) (await import("concordat/pg")).wrap(pool);
  process.on("disconnect", () => process.exit());
  if (web === "Express") {
    const app = express();
    if (joins) app.use((await import("concordat/express")).middleware({ routes }));
    if (mode === "control") app.use(control);
    app.get("/", async (_req, res) => res.json(await query()));
    const server = app.listen(0, "127.0.0.1", () => process.send?.(server.address()));
    server.keepAliveTimeout = 0;
  } else {
    const app = fastify();
    if (joins) app.register((await import("concordat/fastify")).plugin, { routes });
    if (mode === "control") app.addHook("onRequest", control);
    await app.get("/", query).listen({ host: "127.0.0.1", port: 0 });
    process.send?.(app.server.address());
  }
}

/** Starts a service. `measure` returns its requests per second. */
async function start(web: string, mode: string) {
  const service = fork(__filename, [web, mode]).on("exit", (code) => assert.equal(code, 0));
  const [{ port }] = (await once(service, "message")) as [AddressInfo];
  for (let i = 0; mode === MODES[3] && i < 100; i++) {
    const response = await fetch(`http://127.0.0.1:${port}`, {
      headers: signed("GET", { id: `t${service.pid}-${i}` }),
    });
    assert.deepEqual(await summary(response), [200, "none", '[{"n":1}]']);
  }
  // Use raw sockets. The node:http client needs as much CPU as the service, which would hide half of the overhead.
  const sockets = Array.from({ length: CLIENTS }, () => connect(port, "127.0.0.1").setEncoding("latin1"));
  const measure = async (ms: number) => {
    const begun = performance.now();
    let requests = 0;
    const clients = sockets.map(async (socket) => {
      for (; performance.now() - begun < ms; requests++) {
        socket.write("GET / HTTP/1.1\r\nHost: service\r\n\r\n");
        assert.match((await once(socket, "data"))[0], /^HTTP\/1.1 200 .*\[{"n":1}]$/s);
      }
    });
    await Promise.all(clients);
    return (requests * 1000) / (performance.now() - begun);
  };
  return { mode, measure, rates: [] as number[], stop: () => service.disconnect() };
}

const median = (values: number[]) => values.toSorted((a, b) => a - b)[values.length >> 1] ?? Number.NaN;

async function compare(): Promise<void> {
  const table = [];
  for (const web of ["Express", "Fastify"]) {
    const services = await Promise.all(
      Array(PROCESSES)
        .fill(MODES)
        .flat()
        .map((mode) => start(web, mode)),
    );
    for (const { measure } of services) await measure(WARM_UP);
    for (let round = 0; round < ROUNDS; round++) {
      for (const { measure, rates } of services.reverse()) rates.push(await measure(SLICE));
    }
    const mean = (mode: string, round: number) =>
      services.reduce((sum, service) => sum + (service.mode === mode ? Number(service.rates[round]) : 0), 0) /
      PROCESSES;
    const losses = (mode: string, base: string) =>
      Array.from({ length: ROUNDS }, (_, round) => +(100 - (100 * mean(mode, round)) / mean(base, round)).toFixed(1));

    for (const mode of MODES) {
      const own = losses(mode, "control");
      table.push({
        web,
        mode,
        "loss, %": median(losses(mode, "without")),
        "against the control": median(own),
        "worst round": Math.max(...own),
        "requests/s": services.filter((each) => each.mode === mode).map(({ rates }) => Math.round(median(rates))),
      });
    }
    for (const { stop } of services) stop();
  }
  console.log(`Node ${process.version}, ${CLIENTS} clients, medians of ${ROUNDS} interleaved rounds`);
  console.table(table);
  assert.ok(
    table.every((row) => row["against the control"] < LIMIT),
    `the limit is ${LIMIT} % against the control`,
  );
  process.exit();
}

const [web, mode] = process.argv.slice(2);
void (web && mode ? serve(web, mode) : compare());
