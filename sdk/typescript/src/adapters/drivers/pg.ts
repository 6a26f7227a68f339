// Connects the pg driver to the library. During a transaction, a wrapped pool hands out proxy clients that all share
// one real connection. A proxy passes each statement to a Session, which turns the application's BEGIN and COMMIT into
// savepoints. This file handles the various ways of calling `query` and `connect`.
//
// Import only types from pg, so that applications without that driver can still load and bundle this file.

import type { Client, Pool, PoolClient, QueryConfig, QueryResult } from "pg";
import { POSTGRES } from "../../branch/postgres.js";
import { recordStatement } from "../../request/survey.js";
import { bind } from "../../support/storage.js";
import { namedText } from "../../wire/errors.js";
import { checkVersion } from "../versions.js";
import { markWrapped, overridden, wrapped } from "../wrapped.js";
import { keepContext, refuseEscapes, textOf } from "./instrument.js";
import { heldOn, noteOrdinary } from "./ordinary.js";
import { canSendAhead, endsWithSync, sendAhead } from "./pg-ahead.js";
import { type Callback, callBack, checkNotReplaced, type Driver, drainBefore, join, type PoolOptions } from "./pool.js";
import { introduced, refuseUnwrappedClient, withDateStyle } from "./prisma.js";
import { Values } from "./values.js";

/** The first argument of `query`. If it is a plain string, all these properties are undefined. */
type Config = { values?: unknown[]; callback?: Callback; submit?: unknown } | undefined;

const isCursor = (config: unknown) => typeof (config as Config)?.submit === "function";

const callbackIn = (args: unknown[]) => args.find((arg) => typeof arg === "function") ?? (args[0] as Config)?.callback;
const valuesIn = ([config, given]: unknown[]) =>
  (typeof given === "function" ? undefined : (given as unknown[] | undefined)) ?? (config as Config)?.values;

/** Passes the result to the callback if `query` was given one, and otherwise returns the promise. */
function deliver(result: Promise<unknown>, args: unknown[]): Promise<unknown> | undefined {
  const callback = callbackIn(args);
  if (!callback) return result;

  callBack(result, callback as Callback, (value) => [value]);
  return undefined;
}

/** Copies the first argument of `query`, without its values and its callback. */
function withoutCallback(config: string | object, text: string): string | QueryConfig {
  if (typeof config === "string") return config;

  // A class instance may define options as getters, so its copy must inherit from it. Such copies are slow in V8, so
  // plain objects are spread instead.
  const changes = { text, values: undefined, callback: undefined };
  if (Object.getPrototypeOf(config) === Object.prototype) return { ...config, ...changes };
  return Object.create(config, Object.getOwnPropertyDescriptors(changes));
}

export const pgDriver: Driver<Client> = {
  dialect: POSTGRES,
  ahead: { isPossible: canSendAhead, send: sendAhead },

  async query(client, text, { values, allColumns } = {}) {
    // pg takes a string faster than an options object, which it would copy.
    const results: QueryResult | QueryResult[] = await (values ? client.query(text, values) : client.query(text));
    const { rows }: QueryResult = Array.isArray(results) ? results.at(-1) : results;
    return rows.map((row) => (allColumns ? Object.values(row).join("\t") : String(Object.values(row).at(-1) ?? "")));
  },

  methods(session, client) {
    return {
      query(...args: unknown[]) {
        const [config] = args;
        if (isCursor(config)) {
          throw new Error(
            namedText(
              "unsupported-driver-feature",
              "a cursor or stream would block the branch's connection; read in pages, or in outside(), where " +
                "statements commit independently and cannot see the transaction's writes",
            ),
          );
        }

        const text = textOf(config);
        recordStatement(text, "postgres", session.checkoutSite);
        const values = new Values(valuesIn(args));
        const copy = withoutCallback(config as string | object, text);

        const result = session.execute({
          text,
          values,
          send: () => client().query(copy, values.copy),
          mayCarry: endsWithSync(config, values.copy),
          changedRows: ({ rowCount }) => rowCount,
          reply: (command): QueryResult => ({ command, rowCount: null, oid: 0, rows: [], fields: [] }),
        });
        return deliver(result, args);
      },

      /**
       * Reports the status of the application's own transaction: idle, in a transaction, or failed. The real connection
       * is always in a transaction, so reporting its status could make the application skip a BEGIN.
       */
      getTransactionStatus() {
        if (!session.scope) return "I";
        return session.scope.failed ? "E" : "T";
      },

      release: (discard?: unknown) => session.release(Boolean(discard)),
      end: (...args: unknown[]) => deliver(Promise.resolve(session.release(true)), args),
    };
  },
};

/** Patches pg's classes once, so that callbacks keep their async context and no statement bypasses a transaction. */
export function instrumentPg(pg: { Client: typeof Client; Pool: typeof Pool }): void {
  checkVersion("pg");
  if (!markWrapped(pg.Client)) return;

  keepContext(pg.Pool.prototype, "connect");
  keepContext(pg.Client.prototype, "query");
  watchOrdinary(pg.Client.prototype);
  refuseEscapes(pg.Client.prototype, "query", "postgres", (error, args) => {
    if (isCursor(args[0])) throw error;
    return deliver(Promise.reject(error), args);
  });
}

/** Patches `query` to record statements outside a transaction, and to hold them back while a read waits. */
function watchOrdinary(prototype: Client): void {
  const original = prototype.query as (...args: unknown[]) => unknown;

  Reflect.set(prototype, "query", function (this: Client & { readyForQuery?: boolean }, ...args: unknown[]) {
    const [config] = args;

    // Behind other statements, the state of the transaction is not known yet.
    const status = this.readyForQuery ? this.getTransactionStatus?.() : undefined;
    const startWait = noteOrdinary(this, "postgres", textOf(config), status === "I");
    if (startWait && this.readyForQuery && !isCursor(config)) {
      startWait({ parameters: new Values(valuesIn(args)).copy, isInTransaction: status ? status !== "I" : undefined });
    }

    const held = heldOn(this);
    if (!held) return original.apply(this, args);
    if (isCursor(config)) {
      held.push(bind(() => void original.apply(this, args)));
      return config;
    }

    // The application is free to modify its arguments now.
    const copy = withoutCallback(config as string | object, textOf(config));
    const values = new Values(valuesIn(args)).copy;
    const result = new Promise((resolve) =>
      held.push(() => resolve(Promise.try(() => original.call(this, copy, values)))),
    );
    return deliver(result, args);
  });
}

/** Makes a pool hand out proxies during a transaction. */
export function wrapPgPool(pool: Pool, options: PoolOptions): void {
  if ("connectionParameters" in pool)
    throw new TypeError(namedText("cannot-wrap", "wrap() needs a pool; replace new Client() with new Pool()"));
  if (!("idleCount" in pool)) {
    throw new TypeError(
      namedText(
        "cannot-wrap",
        "wrap() needs a Pool from the pg package, and another driver, such as postgres.js, cannot take part; connect " +
          "with pg instead (with Drizzle, import drizzle from drizzle-orm/node-postgres)",
      ),
    );
  }
  if (wrapped.has(pool)) return;
  checkNotReplaced(pool, "connect");

  const connect = overridden(pool, "connect") as (callback?: Callback) => Promise<Client & PoolClient>;
  const joined = join<Client & PoolClient>(
    pgDriver,
    {
      events: pool,
      size: pool.options.max,
      acquire: () => withDateStyle(pool, connect()),
      release: (client, discard) => client.release(discard),
      exhausted: () => pool.waitingCount > 0,
    },
    options,
  );

  Object.assign(pool, {
    connect(callback?: Callback) {
      // Outside a transaction, `acquire` returns undefined, and the pool's own method is used.
      const proxy = refuseUnwrappedClient(pool) ?? introduced(pool, joined.acquire());
      if (!proxy || !callback) return proxy ?? connect(callback);

      proxy.then(
        (client) => process.nextTick(callback, undefined, client, client.release),
        (error) => process.nextTick(callback, error, undefined, () => {}),
      );
      return undefined;
    },
  });
  drainBefore(pool, "end", joined.drain);
  markWrapped(pool);
}
