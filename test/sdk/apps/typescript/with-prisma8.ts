import { setTimeout as sleep } from "node:timers/promises";
import { defineContract, postgres15, postgresDriver } from "@prisma/orm-postgres/contract-builder";
import postgres from "@prisma/orm-postgres/runtime";
import { wrap as wrapPool } from "concordat/pg";
import { wrap } from "concordat/prisma";
import { column, type Db, declared, holdFrom, type Open, pgPool, taken } from "./access.js";
import { LEVELS } from "./prisma-levels.js";

const contract = defineContract(
  { requiredCapabilities: [...postgres15, ...postgresDriver] },
  ({ field, model, type }) => ({
    models: {
      Account: model("Account", {
        fields: { id: field.column(type.BigInt()).id(), balance: field.column(type.BigInt()) },
      }).sql({ table: "accounts" }),
    },
  }),
);

export const open: Open = async (config, options) => {
  const pool = pgPool(config);
  const { user, password, host, port, database } = config;
  const url = `postgres://${user}:${encodeURIComponent(password)}@${host}:${port}/${database}`;
  const root = postgres({
    contract,
    transactionOptions: { timeout: 60_000 },
    ...(process.env.PRISMA === "url" ? { url } : { pg: pool }),
  });
  if (process.env.PRISMA === "unwrapped") wrapPool(pool, options);
  else wrap(root, options);

  // A raw query must declare its columns, which a script does not. A plan that has its SQL already needs none.
  const plan = (sql: string) => ({ ...root.sql.public.accounts.delete().build(), sql, params: [] });

  type Tx = Pick<typeof root, "orm" | "query" | "execute"> & {
    transaction(work: (tx: Tx) => Promise<void>, options?: object): PromiseLike<unknown>;
  };
  const on = (db: Tx): Db => ({
    add: (id, n) =>
      db.execute(
        root.raw.sql`UPDATE accounts SET balance = balance + ${n} WHERE id = ${BigInt(id)}`.affectedCount().build(),
      ),
    insert: (id, balance) => db.orm.public.Account.create({ id: BigInt(id), balance: BigInt(balance) }),
    async read(id, locks) {
      const account = db.orm.public.Account.where({ id: BigInt(id) });
      return (await (locks ? account.forUpdate() : account).first())?.balance;
    },
    exec: async (sql) => (await db.execute(plan(sql))).affectedRows,
    query: async (sql) => column(await db.query(plan(sql))),
    begin: (mode, work) =>
      db.transaction(
        async (tx) => work(await declared(on(tx), mode)),
        mode.level && { isolationLevel: LEVELS[mode.level] },
      ),
  });

  // Prisma checks a connection that has been idle for a second, and its clock cannot be replaced.
  const special = async () => {
    const client = await pool.connect();
    client.query = () => Promise.reject(new Error("Query read timeout")) as never;
    client.release();
    await sleep(1100);
  };
  return { db: on(root), hold: holdFrom(pool), inUse: () => taken(pool), close: () => pool.end(), special };
};
