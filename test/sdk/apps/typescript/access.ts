// The database accesses. Each is written as its own documentation shows it, apart from `wrap`.

import { promisify } from "node:util";
import { type IsolationLevel, outside, type PoolOptions } from "concordat";
import { wrap as wrapMysql } from "concordat/mysql2";
import { wrap as wrapPg } from "concordat/pg";
import newKnex from "knex"; // every variant needs it, and loading it later would stall the other requests
import mysql from "mysql2";
import type { PoolConnection, Pool as PromisePool } from "mysql2/promise";
import pg from "pg";
import type { TransactionCommitEvent } from "typeorm";

export interface Config {
  kind: "postgres" | "mariadb" | "mysql";
  host: string;
  port: number;
  user: string;
  password: string;
  database: string;
  size: number;
  participant: string;
}

interface Mode {
  level?: IsolationLevel;
  readOnly?: boolean;
}

/** For an ORM without an option for read-only transactions. */
export async function declared(tx: Db, { readOnly }: Mode): Promise<Db> {
  if (readOnly) await tx.exec("SET TRANSACTION READ ONLY");
  return tx;
}

/** A pool, or a local transaction. */
export interface Db {
  add(row: number, n: number): PromiseLike<unknown>;
  insert(row: number, n: number): PromiseLike<unknown>;
  insertMany?(first: number, count: number): PromiseLike<unknown>;
  read(row: number, lock: boolean): PromiseLike<unknown>;
  exec(sql: string): PromiseLike<unknown>;
  query(sql: string): PromiseLike<unknown[]>;
  /** Commits unless work throws. */
  begin(mode: Mode, work: (tx: Db) => Promise<void>): PromiseLike<unknown>;
  /** The ORM's own hooks, in a transaction. */
  afterCommit?(callback: () => Promise<void>): void;
  afterRollback?(callback: () => Promise<void>): void;
}

export interface Access {
  db: Db;
  /** Calls work with one connection, outside a transaction. */
  hold(work: (connection: Db) => Promise<void>): Promise<void>;
  close(): Promise<unknown>;
  inUse(): number;
  /** Streams a result with the column `body`. */
  stream?(sql: string): AsyncIterable<{ body: string }>;
  /** The step `special`: what only this access can do. */
  special?(sql: string, row: number): PromiseLike<unknown>;
}

export type Open = (config: Config, options: PoolOptions) => Promise<Access>;

// The results of the drivers: pg has an object, and mysql2 has rows or a header.
const affected = (result: unknown) => Object(result).rowCount ?? Object(result).affectedRows ?? 0;
export const column = (result: unknown): unknown[] =>
  [Object(result).rows ?? result]
    .flat()
    .flatMap((part) => [part].flat())
    .filter((row) => !("affectedRows" in row))
    .map((row) => Object.values(row)[0]);

const address = ({ host, port, user, password, database }: Config) => ({ host, port, user, password, database });
export const pgPool = (config: Config) => new pg.Pool({ ...address(config), max: config.size }).on("error", () => {});
const mysqlPool = (config: Config) => mysql.createPool({ ...address(config), connectionLimit: config.size });

export function taken(pool: pg.Pool | mysql.Pool): number {
  if (pool instanceof pg.Pool) return pool.totalCount - pool.idleCount;
  return Object(pool)._allConnections.length - Object(pool)._freeConnections.length;
}

type Send = (sql: string, values?: number[]) => Promise<unknown>;
type Take = () => Promise<{ send: Send; release(): void }>;

/** SQL by hand. depth counts the transactions around it. */
function byHand(postgres: boolean, send: Send, take: Take, depth = 0): Db {
  const [one, two] = postgres ? ["$1", "$2"] : ["?", "?"];
  return {
    add: (row, n) => send(`UPDATE accounts SET balance = balance + ${one} WHERE id = ${two}`, [n, row]),
    insert: (row, n) => send(`INSERT INTO accounts VALUES (${one}, ${two})`, [row, n]),
    insertMany(first, count) {
      const rows = Array.from({ length: count }, (_, i) => (postgres ? `($${2 * i + 1}, $${2 * i + 2})` : "(?, ?)"));
      const values = rows.flatMap((_, i) => [first + i, 1]);
      return send(`INSERT INTO accounts VALUES ${rows.join(", ")}`, values);
    },
    read: async (row, lock) =>
      column(await send(`SELECT balance FROM accounts WHERE id = ${one}${lock ? " FOR UPDATE" : ""}`, [row]))[0],
    exec: (sql) => send(sql).then(affected),
    query: (sql) => send(sql).then(column),
    async begin(mode, work) {
      const { send, release } = await take();
      const level = mode.level ? ` ISOLATION LEVEL ${mode.level}` : "";
      const begin = mode.readOnly ? "START TRANSACTION READ ONLY" : "BEGIN";
      let open = false;
      try {
        if (level && !postgres) await send(`SET TRANSACTION${level}`);
        await send(depth ? `SAVEPOINT s${depth}` : `${begin}${postgres ? level : ""}`);
        open = true;
        await work(byHand(postgres, send, async () => ({ send, release() {} }), depth + 1));
        await send(depth ? `RELEASE SAVEPOINT s${depth}` : "COMMIT");
      } catch (error) {
        if (open) await send(depth ? `ROLLBACK TO SAVEPOINT s${depth}` : "ROLLBACK");
        throw error;
      } finally {
        release();
      }
    },
  };
}

type Connection = { query(sql: string, values: unknown, done: (error: unknown, result: unknown) => void): void };

/** Returns `hold` for a pool with connections of pg or mysql2. */
function holder<C>(postgres: boolean, acquire: () => Promise<C>, release: (connection: C) => void): Access["hold"] {
  return async (work) => {
    const connection = await acquire();
    const send: Send = (sql, values) => promisify((connection as Connection).query).call(connection, sql, values);
    try {
      await work(byHand(postgres, send, async () => ({ send, release() {} })));
    } finally {
      release(connection);
    }
  };
}

export function holdFrom(pool: pg.Pool | mysql.Pool): Access["hold"] {
  const postgres = pool instanceof pg.Pool;
  const acquire = () => (postgres ? pool.connect() : promisify(pool.getConnection).call(pool));
  return holder<{ release(): void }>(postgres, acquire, (connection) => connection.release());
}

const common = (pool: pg.Pool | mysql.Pool) => ({
  hold: holdFrom(pool),
  inUse: () => taken(pool),
  close: () => new Promise<void>((resolve) => pool.end(() => resolve())),
});

const promises: Open = async (config, options) => {
  if (config.kind === "postgres") {
    const pool = wrapPg(pgPool(config), options);
    const take: Take = async () => {
      const client = await pool.connect();
      return { send: (sql, values) => client.query(sql, values), release: () => client.release() };
    };
    return { db: byHand(true, (sql, values) => pool.query(sql, values), take), ...common(pool) };
  }
  const core = mysqlPool(config);
  const pool = wrapMysql(core.promise(), options);
  const on =
    (target: PromisePool | PoolConnection): Send =>
    async (sql, values) =>
      (await (values ? target.execute(sql, values) : target.query(sql)))[0];
  const take: Take = async () => {
    const connection = await pool.getConnection();
    return { send: on(connection), release: () => connection.release() };
  };
  const special = async (sql: string) => {
    const connection = await pool.getConnection();
    try {
      await connection.changeUser({});
      await connection.query(sql);
    } finally {
      connection.release();
    }
  };
  const stream = (sql: string) => pool.pool.query(sql).stream();
  return { db: byHand(false, on(pool), take), ...common(core), special, stream };
};

/** Starts each statement in the callback of another, which must have the context of its own request. */
const callbacks: Open = async (config, options) => {
  const postgres = config.kind === "postgres";
  const pool = postgres ? wrapPg(pgPool(config), options) : wrapMysql(mysqlPool(config), options);
  type Done = (error: unknown, result: unknown) => void;
  const on =
    (target: object): Send =>
    (sql, values) =>
      new Promise((resolve, reject) => {
        const query = (sql: string, values: unknown, done: Done) => Object(target).query(sql, values, done);
        const run = () => query(sql, values, (error, result) => (error ? reject(error) : resolve(result)));

        // A statement from a callback must keep its context. The cases expect no query beside their own UPDATE,
        // and no read that shares the savepoint of their own SELECT.
        const nests = target === pool && (values !== undefined || !/^(UPDATE|SELECT)/.test(sql));
        if (nests) query("SELECT 1", undefined, (error) => (error ? reject(error) : run()));
        else run();
      });
  const take: Take = () =>
    new Promise((resolve, reject) => {
      Object(pool)[postgres ? "connect" : "getConnection"]((error: unknown, connection: { release(): void }) =>
        error ? reject(error) : resolve({ send: on(connection), release: () => connection.release() }),
      );
    });
  const special = async (sql: string) => column(await (pool as mysql.Pool).query(sql).stream().toArray()).join();
  return { db: byHand(postgres, on(pool), take), ...common(pool), special };
};

const drizzle: Open = async (config, options) => {
  const { eq, sql } = await import("drizzle-orm");
  const configOf = ({ level, readOnly }: Mode) =>
    level || readOnly
      ? { isolationLevel: level as IsolationLevel, accessMode: readOnly ? ("read only" as const) : undefined }
      : undefined;
  if (config.kind === "postgres") {
    const [{ drizzle }, { bigint, pgTable }] = [
      await import("drizzle-orm/node-postgres"),
      await import("drizzle-orm/pg-core"),
    ];
    const accounts = pgTable("accounts", { id: bigint({ mode: "number" }), balance: bigint({ mode: "number" }) });
    const pool = wrapPg(pgPool(config), options);
    const root = drizzle(pool);
    const on = (db: Omit<typeof root, "$client">): Db => ({
      add: (row, n) =>
        db
          .update(accounts)
          .set({ balance: sql`${accounts.balance} + ${n}` })
          .where(eq(accounts.id, row)),
      insert: (id, balance) => db.insert(accounts).values({ id, balance }),
      async read(row, lock) {
        const select = db.select().from(accounts).where(eq(accounts.id, row));
        return (await (lock ? select.for("update") : select))[0]?.balance;
      },
      exec: (text) => db.execute(sql.raw(text)).then(affected),
      query: (text) => db.execute(sql.raw(text)).then(column),
      begin: (mode, work) => db.transaction((tx) => work(on(tx)), configOf(mode)),
    });
    return { db: on(root), ...common(pool) };
  }
  const [{ drizzle }, { bigint, mysqlTable }] = [
    await import("drizzle-orm/mysql2"),
    await import("drizzle-orm/mysql-core"),
  ];
  const accounts = mysqlTable("accounts", { id: bigint({ mode: "number" }), balance: bigint({ mode: "number" }) });
  const pool = wrapMysql(mysqlPool(config), options);
  const root = drizzle(pool);
  const on = (db: Omit<typeof root, "$client">): Db => ({
    add: (row, n) =>
      db
        .update(accounts)
        .set({ balance: sql`${accounts.balance} + ${n}` })
        .where(eq(accounts.id, row)),
    insert: (id, balance) => db.insert(accounts).values({ id, balance }),
    async read(row, lock) {
      const select = db.select().from(accounts).where(eq(accounts.id, row));
      return (await (lock ? select.for("update") : select))[0]?.balance;
    },
    exec: async (text) => affected((await db.execute(sql.raw(text)))[0]),
    query: async (text) => column((await db.execute(sql.raw(text)))[0]),
    begin: (mode, work) => db.transaction((tx) => work(on(tx)), configOf(mode)),
  });
  return { db: on(root), ...common(pool) };
};

const knex: Open = async (config, options) => {
  const { wrap } = await import("concordat/knex");
  const postgres = config.kind === "postgres";
  const pool = { min: 0, max: config.size };
  const root = wrap(
    newKnex({ client: postgres ? "pg" : "mysql2", connection: address(config), pool, log: { warn() {} } }),
    options,
  );
  const on = (db: typeof root): Db => {
    const raw = async (sql: string) => (postgres ? await db.raw(sql) : (await db.raw(sql))[0]);
    return {
      add: (id, n) => db("accounts").where({ id }).increment("balance", n),
      insert: (id, balance) => db("accounts").insert({ id, balance }),
      async read(id, lock) {
        const select = db("accounts").where({ id }).first();
        return (await (lock ? select.forUpdate() : select))?.balance;
      },
      exec: (sql) => raw(sql).then(affected),
      query: (sql) => raw(sql).then(column),
      begin: (mode, work) =>
        db.transaction((tx) => work(on(tx)), { isolationLevel: mode.level, readOnly: mode.readOnly }),
    };
  };
  const { client } = root;
  const hold = holder(
    postgres,
    () => client.acquireConnection(),
    (connection) => client.releaseConnection(connection),
  );
  return { db: on(root), hold, inUse: () => client.pool.numUsed(), close: () => root.destroy() };
};

const typeorm: Open = async (config, options) => {
  const [{ DataSource, EntitySchema }, { wrap }] = [await import("typeorm"), await import("concordat/typeorm")];
  const Account = new EntitySchema<{ id: number; balance: number }>({
    name: "accounts",
    columns: { id: { type: "bigint", primary: true }, balance: { type: "bigint" } },
  });
  const settings = { ...address(config), username: config.user, poolSize: config.size, entities: [Account] };
  const dataSource = wrap(new DataSource({ ...settings, type: config.kind as "postgres" }), options);
  await outside(() => dataSource.initialize());

  // A subscriber gives every transaction a callback, and so a receipt. Only the cases that ask for it get one.
  // It knows a transaction by its query runner, as the event bus of Vendure does, and uses that runner's data.
  const begun = new WeakSet<object>();
  const callHook =
    (name: string) =>
    async ({ manager, queryRunner }: TransactionCommitEvent) => {
      if (!begun.has(queryRunner) || manager !== queryRunner.manager) return;
      await manager.query("SELECT 1");
      await queryRunner.data[name]?.();
    };
  if (process.env.TYPEORM_SUBSCRIBER) {
    dataSource.subscribers.push({
      afterTransactionStart: ({ queryRunner }) => void begun.add(queryRunner),
      afterTransactionCommit: callHook("onCommit"),
      afterTransactionRollback: callHook("onRollback"),
    });
  }
  const hook = (name: string, data?: object) =>
    data && dataSource.subscribers.length > 0
      ? (callback: unknown) => Object.assign(data, { [name]: callback })
      : undefined;

  const on = (db: typeof dataSource.manager): Db => ({
    add: (id, n) => db.increment(Account, { id }, "balance", n),
    insert: (id, balance) => db.insert(Account, { id, balance }),
    read: async (id, lock) =>
      (await db.findOne(Account, { where: { id }, lock: lock ? { mode: "pessimistic_write" } : undefined }))?.balance,
    async exec(sql) {
      const runner = db.queryRunner ?? dataSource.createQueryRunner();
      try {
        return (await runner.query(sql, undefined, true)).affected ?? 0;
      } finally {
        if (!db.queryRunner) await runner.release();
      }
    },
    query: (sql) => db.query(sql).then(column),
    afterCommit: hook("onCommit", db.queryRunner?.data),
    afterRollback: hook("onRollback", db.queryRunner?.data),
    begin(mode, work) {
      const run = async (tx: typeof db) => work(await declared(on(tx), mode));
      return mode.level ? db.transaction(mode.level.toUpperCase() as "SERIALIZABLE", run) : db.transaction(run);
    },
  });
  const driver = Object(dataSource.driver);
  const hold: Access["hold"] = (work) => {
    const runner = dataSource.createQueryRunner();
    return runner
      .connect()
      .then(() => work(on(runner.manager)))
      .finally(() => runner.release());
  };
  return {
    db: on(dataSource.manager),
    hold,
    inUse: () => taken(driver.master ?? driver.pool),
    close: () => dataSource.destroy(),
  };
};

const sequelize: Open = async (config, options) => {
  const [{ DataTypes, Sequelize, Transaction }, { wrap }] = [await import("sequelize"), await import("./sequelize.js")];
  const postgres = config.kind === "postgres";
  const settings = { ...address(config), username: config.user, pool: { max: config.size }, logging: false };
  const root = wrap(new Sequelize({ ...settings, dialect: postgres ? "postgres" : "mysql" }), options);
  const columns = { id: { type: DataTypes.BIGINT, primaryKey: true }, balance: DataTypes.BIGINT };
  const Account = root.define("account", columns, { timestamps: false });

  const on = (transaction?: InstanceType<typeof Transaction>): Db => ({
    add: (id, by) => Account.increment("balance", { by, where: { id }, transaction }),
    insert: (id, balance) => Account.create({ id, balance }, { transaction }),
    read: async (id, lock) => (await Account.findByPk(id, { lock, transaction }))?.get("balance"),
    exec: async (sql) => (await root.query(sql, { type: "BULKUPDATE", transaction })) || 0,
    query: async (sql) => column((await root.query(sql, { transaction }))[0]),
    afterCommit: transaction?.afterCommit.bind(transaction),
    begin(mode, work) {
      const isolationLevel = mode.level?.toUpperCase() as typeof Transaction.ISOLATION_LEVELS.SERIALIZABLE;
      return root.transaction({ isolationLevel, transaction }, async (tx) => work(await declared(on(tx), mode)));
    },
  });

  const manager = root.connectionManager;
  return {
    db: on(),
    hold: holder(
      postgres,
      () => manager.getConnection({ type: "write" }),
      (connection) => manager.releaseConnection(connection),
    ),
    inUse: () => Object(manager).pool.using,
    close: () => root.close(),
  };
};

const prisma: Open = async (config, options) => (await import("./with-prisma.js")).open(config, options);
const prisma8: Open = async (config, options) => (await import("./with-prisma8.js")).open(config, options);

/** Runs a statement through a Knex instance that nobody has wrapped. */
export async function unwrapped(config: Config, sql: string): Promise<void> {
  const db = newKnex({ client: config.kind === "postgres" ? "pg" : "mysql2", connection: address(config) });
  await db.raw(sql).finally(() => db.destroy());
}

export const accesses: Record<string, Open> = {
  promises,
  callbacks,
  drizzle,
  knex,
  typeorm,
  sequelize,
  prisma,
  prisma8,
};
