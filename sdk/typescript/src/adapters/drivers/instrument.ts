// Patches the database drivers, so that a statement neither joins the wrong transaction nor bypasses the right one. The
// library finds the current transaction through Node's async context.
//
// pg and mysql2 run callbacks in the async context of whichever request opened the socket or released the connection.
// Statements made in such a callback would join another request's transaction. The drivers offer no hook to prevent
// this, so wrapping a pool patches the driver's classes, as tracing libraries do.

import type { Syntax } from "../../branch/dialect.js";
import { Reader } from "../../localtx/sqltext/quoting.js";
import { Statement } from "../../localtx/sqltext/sqltext.js";
import { current } from "../../request/context.js";
import { bind, withoutContext } from "../../support/storage.js";
import { named } from "../../wire/errors.js";
import { pooledConnections } from "../wrapped.js";
import type { Callback } from "./pool.js";

/** Patches a method so that its callbacks run in the context from which it was called. */
export function keepContext(prototype: object, method: string): void {
  const original = Reflect.get(prototype, method);

  Reflect.set(prototype, method, function (this: unknown, ...args: unknown[]) {
    const bound = args.map((arg) => (typeof arg === "function" ? bind(arg as Callback) : arg));
    return withoutContext(() => original.apply(this, bound));
  });
}

/**
 * Patches a method to reject statements that would bypass the active transaction and commit immediately. This happens
 * if the pool is not wrapped, or if the connection was checked out before the transaction began. Statements that do go
 * through the transaction pass the check, because the library sends them with an empty async context.
 *
 * `refuse` delivers the error in the way that the driver's caller expects, through a promise or a callback.
 */
export function refuseEscapes(
  prototype: object,
  method: string,
  syntax: Syntax,
  refuse: (error: Error, args: unknown[]) => unknown,
): void {
  const original = Reflect.get(prototype, method);

  Reflect.set(prototype, method, function (this: object, ...args: unknown[]) {
    // `pooled` is set if the connection came from a wrapped pool. pool.ts uses its statement count to detect event
    // listeners that send statements.
    const pooled = pooledConnections.get(this);
    if (pooled) pooled.statements++;

    const request = current();
    // Keep guarding a cancelled request: its handler is still running, but its caller assumes that it had no effect.
    const inRun = request && (!request.ended || request.signal.aborted);
    // An unwrapped pool may be used for reads, as with a replica. On a wrapped pool, every statement must participate.
    const escapes = inRun && (pooled || mayWrite(textOf(args[0]), syntax));
    if (!escapes) return original.apply(this, args);

    const message = named(
      "not-wrapped",
      "a statement would commit outside the transaction, because its pool is not wrapped or its connection was taken " +
        "outside the run; wrap the pool or the ORM (for Sequelize and others, see joinPool from concordat/adapter) and " +
        "take the connection inside the run. For a job queue's client, see docs/guides/job-queues.md. If the statement " +
        "may commit independently, use outside()",
    );
    return refuse(request.failures.fail("rollback-only", message), args);
  });
}

/**
 * Reports whether a statement may write. Calls to schema-qualified functions outside pg_catalog count as writes,
 * because job queues enqueue with statements such as `SELECT queue_schema.add_job(…)`.
 */
function mayWrite(text: string, syntax: Syntax): boolean {
  // Look for the token sequence SCHEMA . NAME (
  const callsStoredFunction = new Reader(syntax)
    .read(text)
    .some(
      (token, i, tokens) => token.text === "(" && tokens[i - 2]?.text === "." && tokens[i - 3]?.text !== "pg_catalog",
    );
  return callsStoredFunction || new Statement(text, syntax).traits.has("write");
}

/** Returns the SQL from the first argument of a driver's `query`, which is a string or an options object. */
export function textOf(query: unknown): string {
  if (typeof query === "string") return query;

  const { text, sql } = (query ?? {}) as { text?: string; sql?: string };
  return text ?? sql ?? "";
}
