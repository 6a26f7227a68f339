// Tests how the library recognizes Prisma's clients. test/sdk runs their queries on a real database.

import assert from "node:assert/strict";
import { test } from "node:test";
import { PrismaPg } from "@prisma/adapter-pg";
import { defineContract, postgres15, postgresDriver } from "@prisma/orm-postgres/contract-builder";
import postgres from "@prisma/orm-postgres/runtime";
import { wrap } from "concordat/prisma";
import pg from "pg";
import { coordinator, database } from "./support.js";

const contract = defineContract({ requiredCapabilities: [...postgres15, ...postgresDriver] }, () => ({ models: {} }));

test("Prisma 8 is refused at the start without a pool, or after its first use", () => {
  assert.throws(() => wrap(postgres({ contract, pg: new pg.Client() })), /needs a pool/);

  const used = postgres({ contract, pg: new pg.Pool() });
  used.runtime();
  assert.throws(() => wrap(used), /used already/);

  const fresh = postgres({ contract, pg: new pg.Pool() });
  assert.equal(wrap(wrap(fresh)), fresh);
});

test("Prisma 8 wraps a pool that it is given later", async () => {
  const pool = new pg.Pool();
  await wrap(postgres({ contract })).connect({ pg: pool });
  assert.ok(Object.hasOwn(pool, "connect"));
});

test("a pool refuses a transaction only while more clients of Prisma 7 use it than are wrapped", async (t) => {
  const { client } = await coordinator(t);
  const { pool } = database();
  const query = () => client.transaction(() => pool.query("SELECT 1"));

  pool.on("error", (error) => console.error("Error from idle pool client", error));
  await query();

  const adapter = new PrismaPg(pool);
  const internals = { _engineConfig: { adapter }, _requestHandler: { dataloader: { options: {} } } };
  wrap({ $transaction() {}, _clientVersion: "7.0.0", ...internals });
  await adapter.connect();
  await query();

  const unwrapped = await new PrismaPg(pool).connect();
  await assert.rejects(query(), { errorName: "not-wrapped" });
  await pool.query("SELECT 1");

  await unwrapped.dispose();
  await query();
});
