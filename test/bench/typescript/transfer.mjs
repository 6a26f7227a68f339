// Transfers between two databases, with the driver pg. See application.go.
//
// Usage: transfer.mjs LIBRARY_DIRECTORY DATABASE_URL DATABASE_URL

import { createRequire } from "node:module";
import { connect } from "node:net";
import { createInterface } from "node:readline";

const [library, ...urls] = process.argv.slice(2);
const clients = Number(process.env.BENCH_CLIENTS);

// Loads the library that is measured, and the packages that are installed beside it.
const require = createRequire(`${library}/package.json`);
const { Pool } = require("pg");
const { Client } = require("concordat");
const { wrap } = require("concordat/pg");

const concordat = new Client();
const [source, target] = urls.map((url) =>
  wrap(new Pool({ connectionString: url, max: clients, idleTimeoutMillis: 0 })),
);

async function answer(request) {
  const account = Number(request.split(" ")[1]);
  try {
    await concordat.transaction(async function transfer() {
      await source.query("UPDATE acct SET balance = balance - 1 WHERE id = $1", [account]);
      await target.query("UPDATE acct SET balance = balance + 1 WHERE id = $1", [account]);
    });
    return "committed";
  } catch (error) {
    return String(error).replaceAll("\n", " ");
  }
}

async function serveClient() {
  const benchmark = connect(Number(process.env.BENCH_PORT), "127.0.0.2");
  for await (const request of createInterface({ input: benchmark })) {
    benchmark.write(`${await answer(request)}\n`);
  }
}

await Promise.all(Array.from({ length: clients }, serveClient));
process.exit(1); // the benchmark has gone
