// pg and mysql2 call back in the context of whichever request has opened the socket or released the connection. The
// callback's statements would then join a stranger's transaction. The drivers have no hook against that, so wrapping a
// pool instruments its driver's classes, as tracing libraries do.

import type { Syntax } from "../../branch/dialect.js";
import { Statement } from "../../localtx/sqltext/sqltext.js";
import { tokenize } from "../../localtx/sqltext/token.js";
import { current } from "../../request/context.js";
import { bind, withoutContext } from "../../support/storage.js";
import { pooledConnections } from "../wrapped.js";
import type { Callback } from "./pool.js";

/** Makes a method call back in the context in which it was called. */
export function keepContext(prototype: object, method: string): void {
  const original = Reflect.get(prototype, method);

  Reflect.set(prototype, method, function (this: unknown, ...args: unknown[]) {
    const bound = args.map((arg) => (typeof arg === "function" ? bind(arg as Callback) : arg));
    return withoutContext(() => original.apply(this, bound));
  });
}

/**
 * Makes a method refuse a write that is sent inside a run, on a connection that takes no part. The statements of a
 * branch pass, because the library sends them outside the run's context.
 */
export function refuseEscapes(
  prototype: object,
  method: string,
  syntax: Syntax,
  refuse: (error: Error, args: unknown[]) => unknown,
): void {
  const original = Reflect.get(prototype, method);

  Reflect.set(prototype, method, function (this: object, ...args: unknown[]) {
    const pooled = pooledConnections.get(this);
    if (pooled) pooled.statements++;

    const request = current();
    // The handler of a cancelled request goes on, although its caller has been told that it left nothing.
    const inRun = request && (!request.ended || request.signal.aborted);
    // A pool that is not wrapped may serve reads, as from a replica. A wrapped one is meant to take part in everything.
    const escapes = inRun && (pooled || mayWrite(textOf(args[0]), syntax));
    if (!escapes) return original.apply(this, args);

    const message =
      "a statement would commit alone, because its pool is not wrapped or its connection was taken outside the run; " +
      "wrap the pool or the ORM (for Sequelize and others, see joinPool of concordat/adapter) and take the connection inside the run. " +
      "For the client of a job queue, see docs/guides/job-queues.md. If the statement may commit alone, use outside()";
    return refuse(request.failures.fail("rollback-only", message), args);
  });
}

/** A job queue may add its jobs with `SELECT its_schema.add_job(…)`. Only a stored function needs such a schema. */
function mayWrite(text: string, syntax: Syntax): boolean {
  const callsStoredFunction = tokenize(text, syntax).some(
    (token, i, tokens) => token.text === "(" && tokens[i - 2]?.text === "." && tokens[i - 3]?.text !== "pg_catalog",
  );
  return callsStoredFunction || new Statement(text, syntax).traits.has("write");
}

export function textOf(query: unknown): string {
  if (typeof query === "string") return query;

  const { text, sql } = (query ?? {}) as { text?: string; sql?: string };
  return text ?? sql ?? "";
}
