// What transfer.mjs and floor.mjs share: the databases, and the other end of application.go.

import { once } from "node:events";
import { createRequire } from "node:module";
import { connect } from "node:net";
import { createInterface } from "node:readline";

const [library, ...urls] = process.argv.slice(2);
const clients = Number(process.env.BENCH_CLIENTS);

/** Loads the library that is measured, and the packages that are installed beside it. */
export const require = createRequire(`${library}/package.json`);

const { Pool } = require("pg");
export const ledgers = urls.map((url) => new Pool({ connectionString: url, max: clients, idleTimeoutMillis: 0 }));

export const WITHDRAW = "UPDATE acct SET balance = balance - 1 WHERE id = $1";
export const DEPOSIT = "UPDATE acct SET balance = balance + 1 WHERE id = $1";

/** Returns the account of a request to the service, which is its whole query string. */
export const accountOf = (req) => Number(req.url.split("?")[1]);

/** Serves the benchmark until it has gone. `createService` returns an Express application. */
export async function serve(transfer, createService) {
  if (process.env.BENCH_SERVICE_PORT) {
    const server = createService().listen(Number(process.env.BENCH_SERVICE_PORT), "127.0.0.1");
    server.keepAliveTimeout = 0; // the service is idle while others are measured
    await once(server, "listening");
  }

  await Promise.all(Array.from({ length: clients }, () => serveClient(transfer)));
  process.exit(1);
}

async function serveClient(transfer) {
  const benchmark = connect(Number(process.env.BENCH_PORT), "127.0.0.2");
  for await (const request of createInterface({ input: benchmark })) {
    benchmark.write(`${await answer(transfer, request)}\n`);
  }
}

async function answer(transfer, request) {
  try {
    const [account, databases] = request.split(" ").map(Number);
    await transfer(account, databases);
    return "committed";
  } catch (error) {
    return String(error).replaceAll("\n", " ");
  }
}
