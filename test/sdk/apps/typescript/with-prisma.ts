import { PrismaPg } from "@prisma/adapter-pg";
import { outside } from "concordat";
import { wrap as wrapPool } from "concordat/pg";
import { wrap } from "concordat/prisma";
import { column, type Db, declared, holdFrom, type Open, pgPool, taken } from "./access.js";
import { PrismaClient } from "./prisma/client.js";
import { LEVELS } from "./prisma-levels.js";

export const open: Open = async (config, options) => {
  const pool = pgPool(config);
  const transactionOptions = { maxWait: 30_000, timeout: 60_000 };
  const root = new PrismaClient({ adapter: new PrismaPg(pool), transactionOptions });
  if (process.env.PRISMA === "unwrapped") wrapPool(pool, options);
  else wrap(root, options);

  type Tx = Pick<typeof root, "account" | "$executeRawUnsafe" | "$queryRawUnsafe" | "$transaction">;
  const find = async (db: Tx, id: number) => (await db.account.findUnique({ where: { id } }))?.balance;
  const lock = async (db: Tx, id: number) =>
    column(await db.$queryRawUnsafe("SELECT balance FROM accounts WHERE id = $1 FOR UPDATE", id))[0];

  const on = (db: Tx): Db => ({
    add: (id, n) => db.account.updateMany({ where: { id }, data: { balance: { increment: n } } }),
    insert: (id, balance) => db.account.create({ data: { id, balance } }),
    read: (id, locks) => (locks ? lock(db, id) : find(db, id)),
    exec: (sql) => db.$executeRawUnsafe(sql),
    query: (sql) => db.$queryRawUnsafe(sql).then(column),
    begin: (mode, work) =>
      db.$transaction(
        async (tx) => work(await declared(on(tx), mode)),
        mode.level && { isolationLevel: LEVELS[mode.level] },
      ),
  });

  // Prisma would send each of these in the context of the first, which is not in the run.
  const extended = root.$extends({});
  const special = async (sql: string, id: number) => {
    const apart = outside(() => find(root, id));
    if (!sql) return Promise.all([apart, find(root, id)]);

    const increment = extended.account.update({ where: { id }, data: { balance: { increment: 1 } } });
    const [before, [, after]] = await Promise.all([
      apart,
      extended.$transaction([extended.$executeRawUnsafe(sql), increment]),
    ]);
    return [before, after.balance];
  };
  return { db: on(root), hold: holdFrom(pool), inUse: () => taken(pool), close: () => pool.end(), special };
};
