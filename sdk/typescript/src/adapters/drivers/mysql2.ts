// Connects the mysql2 driver to the library. During a transaction, a wrapped pool hands out proxies that all share one
// real connection. A proxy passes each statement to a Session, which turns the application's BEGIN and COMMIT into
// savepoints. This file translates between the Session's promises and mysql2's callbacks and events.
//
// Import only types from mysql2, so that applications without that driver can still load and bundle this file.

import type { EventEmitter } from "node:events";
import { promisify } from "node:util";
import type * as mysql from "mysql2";
import { MYSQL } from "../../branch/mysql.js";
import { recordStatement } from "../../request/survey.js";
import { bind } from "../../support/storage.js";
import { namedText } from "../../wire/errors.js";
import { checkVersion, unsupportedVersion } from "../versions.js";
import { markWrapped, overridden, wrapped } from "../wrapped.js";
import { keepContext, refuseEscapes, textOf } from "./instrument.js";
import { heldOn, noteOrdinary, noteUnseen } from "./ordinary.js";
import { type Callback, callBack, checkNotReplaced, type Driver, drainBefore, join, type PoolOptions } from "./pool.js";
import { Values } from "./values.js";

/** mysql2's query object, including private fields. Pools pass one to a connection instead of separate arguments. */
interface Command extends EventEmitter {
  sql: string;
  onResult?: Callback;
  _queryOptions: mysql.QueryOptions;
}

type Result = [rows: unknown, fields?: unknown[]];

interface ConnectionClass {
  prototype: object;
  createQuery(sql: unknown, values: unknown, callback: unknown, config: unknown): Command;
}

const isCommand = (query: unknown): query is Command => typeof query === "object" && "_queryOptions" in Object(query);

/** Builds a Command from the arguments to `query` or `execute`, whichever overload was called. */
function commandOf(Connection: ConnectionClass, [sql, values, callback]: unknown[], config: unknown = {}): Command {
  return isCommand(sql) ? sql : Connection.createQuery(sql, values, callback, config);
}

/** Splits the result of a stored procedure or a multi-statement query into its individual result sets. */
function split([rows, fields]: Result): Result[] {
  // With several result sets, each entry of `fields` is itself a list of columns, or undefined if there are no rows.
  const several = Array.isArray(rows) && fields?.length && (fields[0] === undefined || Array.isArray(fields[0]));
  return several ? rows.map((part, i) => [part, fields[i] as unknown[]]) : [[rows, fields]];
}

/** The size up to which a buffered result is not worth a warning. */
const FEW_ROWS = 1000;
let hasWarnedOfBuffering = false;

/** Warns, once for the process, if a result that the application meant to stream is large. */
function noteBuffered(rows: number, fields: unknown[] = []): void {
  if (rows <= FEW_ROWS || hasWarnedOfBuffering) return;
  hasWarnedOfBuffering = true;

  const columns = (fields as mysql.FieldPacket[]).map((field) => field.name).join(", ");
  process.emitWarning(
    namedText(
      "buffered-result",
      `a stream of ${rows} rows with the columns ${columns} was read into memory, because it would block the branch's ` +
        "connection; read such a result in pages, or before the transaction. This is logged once",
    ),
    "ConcordatWarning",
  );
}

/**
 * Passes a statement's result to the application, by calling the Command's callback or emitting its events.
 *
 * Normally mysql2 does this itself. Here, however, the library executes a copy of the statement, so mysql2 never runs
 * the application's Command.
 *
 * All rows are already in memory at this point, so a slow consumer cannot block the branch's connection.
 */
function deliver(result: Promise<Result>, command: Command): Command {
  const report: Callback = (error, ...results) => {
    if (command.onResult) command.onResult(error, ...results);
    else if (error) command.emit("error", error);
    else {
      for (const [i, [rows, fields]] of split(results as Result).entries()) {
        if (Array.isArray(rows)) noteBuffered(rows.length, fields);
        command.emit("fields", fields);
        for (const row of [rows].flat()) command.emit("result", row, i);
      }
    }
    command.emit("end");
  };
  callBack(result, report, (value) => value);
  return command;
}

function send(connection: mysql.Connection, method: "query" | "execute", options: mysql.QueryOptions): Promise<Result> {
  return new Promise((resolve, reject) => {
    const done: Callback = (error, ...result) => (error ? reject(error) : resolve(result as Result));
    Reflect.apply(connection[method], connection, [options, done]);
  });
}

/** The result that the application receives for an emulated statement, such as BEGIN or COMMIT. */
const OK = { fieldCount: 0, affectedRows: 0, insertId: 0, info: "", serverStatus: 0, warningStatus: 0, changedRows: 0 };

export const mysql2Driver: Driver<mysql.Connection> = {
  dialect: MYSQL,

  async query(connection, sql) {
    const options = { sql, rowsAsArray: true, nestTables: false, namedPlaceholders: false };
    const [rows] = split(await send(connection, "query", options))[0] ?? [];
    return Array.isArray(rows) ? rows.map((row) => String(row.at(-1) ?? "")) : [];
  },

  methods(session, connection) {
    const statement =
      (method: "query" | "execute") =>
      (...args: unknown[]) => {
        const command = commandOf(connection().constructor as unknown as ConnectionClass, args, connection().config);
        const values = new Values(command._queryOptions.values);
        const options = { ...command._queryOptions, sql: command.sql, values: values.copy };
        recordStatement(command.sql, "mysql", session.checkoutSite);
        const result = session.execute({
          text: command.sql,
          values,
          send: () => send(connection(), method, options),
          sendAs: (sql) => send(connection(), method, { ...options, sql }),
          changedRows: ([rows]) => (rows as Partial<mysql.ResultSetHeader> | undefined)?.affectedRows,
          reply: (): Result => [{ ...OK }],
        });
        return deliver(result, command);
      };

    // Closing a proxy must not close the real connection, which the branch still needs.
    const end = (callback?: unknown) => {
      session.release(true);
      if (typeof callback === "function") process.nextTick(callback);
    };

    // With resetOnRelease, the application expects the session to be reset whenever it releases a connection.
    const resets = (connection().config as { pool?: mysql.Pool }).pool?.config.resetOnRelease;

    return {
      query: statement("query"),
      execute: statement("execute"),
      ping: (callback: unknown) => statement("query")("SELECT 1", callback),
      // All of mysql2's remaining operations go through this method, and would bypass the Session.
      addCommand() {
        throw new Error(
          namedText(
            "unsupported-driver-feature",
            "prepare(), changeUser() and reset() cannot run in a branch; use execute(), or outside() if the work may " +
              "commit independently",
          ),
        );
      },
      // The rows are already in memory, and pausing the shared socket would block the request's other statements.
      pause() {},
      resume() {},
      release: () => session.release(resets),
      end,
      close: end,
      destroy: end,
    };
  },
};

/**
 * Patches mysql2's classes once, so that callbacks keep their async context and no statement bypasses a transaction.
 */
export function instrumentMysql2(module: object): void {
  checkVersion("mysql2");
  const { Connection, Pool } = module as { Connection?: ConnectionClass; Pool?: { prototype: object } };
  if (!Connection?.createQuery || !Pool) throw unsupportedVersion("mysql2");

  // Patch the base class of Connection, so that pooled and mysql2/promise connections are covered too.
  const base = Object.getPrototypeOf(Connection.prototype);
  if (!base.query || !isCommand(commandOf(Connection, ["SELECT 1"]))) throw unsupportedVersion("mysql2");
  if (!markWrapped(base)) return;

  keepContext(Pool.prototype, "getConnection");
  for (const method of ["query", "execute"] as const) {
    keepContext(base, method);
    watchOrdinary(Connection, base, method);
    refuseEscapes(base, method, "mysql", (error, args) => deliver(Promise.reject(error), commandOf(Connection, args)));
  }

  // A statement from `prepare` reaches the connection only as a command.
  const { addCommand } = base;
  base.addCommand = function (this: object, command: unknown) {
    if (!isCommand(command)) noteUnseen(this);
    return addCommand.call(this, command);
  };

  // `keepContext` binds callback arguments to the async context. pool.query() passes its callback inside a Command
  // instead, so bind that callback here.
  const { query } = base;
  base.query = function (this: unknown, ...args: unknown[]) {
    if (isCommand(args[0]) && args[0].onResult) args[0].onResult = bind(args[0].onResult);
    return query.apply(this, args);
  };
}

/** Patches a method to record statements outside a transaction, and to let a deciding read wait. */
function watchOrdinary(Connection: ConnectionClass, prototype: object, method: "query" | "execute"): void {
  const original = Reflect.get(prototype, method);

  Reflect.set(prototype, method, function (this: mysql.Connection, ...args: unknown[]) {
    const startWait = noteOrdinary(this, "mysql", textOf(args[0]));
    if (startWait) {
      const given = commandOf(Connection, args, this.config)._queryOptions;
      const options = { ...given, values: new Values(given.values).copy };
      const sendAs = (sql: string) => send(this, method, { ...options, sql });
      startWait({ parameters: options.values, sendAs }, holdCommands(this));
    }
    return original.apply(this, args);
  });
}

/** Diverts a connection's commands while a read waits. Returns a function that undoes this. */
function holdCommands(connection: mysql.Connection): () => void {
  const target = connection as unknown as { addCommand(command: unknown): unknown };
  const { addCommand } = target;
  const hold = (command: unknown) => {
    const held = heldOn(connection);
    if (!held) return addCommand.call(connection, command);
    held.push(() => target.addCommand(command));
    return command;
  };

  target.addCommand = hold;
  return () => {
    if (target.addCommand === hold) target.addCommand = addCommand; // mysql2 replaces it when the connection closes
  };
}

/** Makes a pool hand out proxies during a transaction. */
export function wrapMysql2Pool(pool: mysql.Pool, options: PoolOptions): void {
  if (!pool.releaseConnection) {
    throw new TypeError(
      namedText(
        "cannot-wrap",
        "wrap() needs a pool from the mysql2 package, created with createPool(); a single connection or another driver " +
          "cannot take part",
      ),
    );
  }
  if (wrapped.has(pool)) return;
  checkNotReplaced(pool, "getConnection");

  const { _connectionQueue: waiters } = pool as { _connectionQueue?: { length: number } };
  if (!waiters) throw unsupportedVersion("mysql2");

  const getConnection = overridden(pool, "getConnection") as (callback: Callback) => void;
  // If request A releases a dead connection while request B is waiting for one, releaseConnection calls getConnection
  // on B's behalf, but in A's async context. Make it call the original getConnection, so that B does not join A's
  // transaction.
  const unjoined = Object.assign(Object.create(pool), { getConnection });
  const releaseConnection = overridden(pool, "releaseConnection", unjoined);

  const joined = join<mysql.PoolConnection>(
    mysql2Driver,
    {
      events: pool,
      size: pool.config.connectionLimit,
      acquire: promisify(getConnection) as () => Promise<mysql.PoolConnection>,
      release: (connection, discard) => (discard ? connection.destroy() : connection.release()),
      exhausted: () => waiters.length > 0,
    },
    options,
  );

  Object.assign(pool, {
    getConnection(callback: Callback) {
      const proxy = joined.acquire();
      if (proxy) callBack(proxy, callback, (connection) => [connection]);
      else getConnection(callback);
    },
    releaseConnection(connection: mysql.PoolConnection) {
      if (!joined.release(connection, pool.config.resetOnRelease)) releaseConnection(connection);
    },
  });
  drainBefore(pool, "end", joined.drain);
  markWrapped(pool);
}
