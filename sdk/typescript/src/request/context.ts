// The functions that application code calls to inspect or influence the current transaction. They find it through the
// async context, so they work both in a caller's transaction function and in a service's handler. A "run" is one
// execution of the transaction function; every retry is a new run.

import { AsyncResource } from "node:async_hooks";
import type { Payload } from "../cluster/submit.js";
import type { OrdinaryWaits } from "../localtx/ordinary-waits.js";
import type { Session } from "../localtx/session.js";
import { isOutside, isRequest, storage } from "../support/storage.js";
import { ConcordatError, named, namedText, problemOf } from "../wire/errors.js";
import { type Ending, OrdinaryTransaction, pendingCallbacks } from "./callback.js";
import type { Request } from "./request.js";
import { REFUSALS } from "./serializable.js";

/** What the async context contains: the current request, "outside" for outside work, or nothing. */
export type Context = Request | "outside" | undefined;

export function context(): Context {
  const store = storage.getStore();
  return store === undefined || isRequest(store) ? (store as Context) : "outside";
}

/** Returns the waits of the ordinary request that the running code belongs to, if its reads may wait. */
export function ordinaryWaits(): OrdinaryWaits | undefined {
  const store = storage.getStore();
  return typeof store === "object" && !isRequest(store) ? (store as OrdinaryWaits) : undefined;
}

/** Returns the request that the running code belongs to, or undefined outside a transaction. */
export function current(): Request | undefined {
  const store = context();
  return store === "outside" ? undefined : store;
}

/** Reports whether the running code is in a transaction that has not ended. */
export function inTransaction(): boolean {
  return current()?.ended === false;
}

/**
 * Returns the id of the current transaction, in the caller or in a service, or undefined outside a transaction. Include
 * it in your logs, so that you can find the transaction in `concordat tx list` and in the console.
 */
export function currentId(): string | undefined {
  return current()?.id;
}

/**
 * Forces the whole transaction to fail with `rollback-only`, whatever the handler or transaction function returns.
 * Subsequent statements and calls are rejected. Use this when a handler fails without throwing or returning an HTTP
 * error status, as is common in GraphQL.
 *
 * @throws {ConcordatError} `no-transaction` if `inTransaction()` is false
 */
export function setRollbackOnly(): void {
  const request = current();
  if (!request || request.ended) {
    throw new ConcordatError(
      "no-transaction",
      named(
        "wrong-context",
        "there is no transaction to roll back; check inTransaction() before you call setRollbackOnly()",
      ),
    );
  }

  // Keep an earlier failure. An error handler may call this in response to a conflict, which must remain retryable.
  if (!request.failure)
    request.failures.fail("rollback-only", named("set-rollback-only", "the application called setRollbackOnly()"));
}

/**
 * Waits until the `afterCommit` and `afterRollback` callbacks of all completed requests have run. Closing a wrapped
 * pool waits in the same way.
 *
 * The wait usually takes milliseconds. If a transaction's outcome is still unknown one minute after its timeout, the
 * library gives up and discards that transaction's callbacks.
 */
export async function waitForCallbacks(): Promise<void> {
  while (pendingCallbacks.size > 0) await Promise.all(pendingCallbacks);
}

/**
 * Registers a callback to run after the global commit, unless an enclosing local transaction or savepoint rolls back.
 *
 * When a request runs tasks concurrently, the library cannot always tell whether a callback was registered inside a
 * particular local transaction. If it cannot tell, and that transaction rolls back, the run fails.
 *
 * Callbacks run outside the transaction, in order and at most once, and their errors become process warnings. Execution
 * is best effort: if the outcome remains unknown or the process dies, the callbacks never run. Put work that must not
 * be lost in a job queue in the database; see docs/guides/job-queues.md.
 *
 * In a caller, callbacks run before `transaction` returns. In a service, the request must use a wrapped pool, because
 * the service learns the outcome from its database.
 *
 * Outside a Concordat transaction, the callback waits for the enclosing transaction of a wrapped TypeORM, Knex or
 * Prisma instance. If there is none, the callback runs immediately, and its result is returned. It does not wait for an
 * ordinary transaction begun with Drizzle or directly on a driver, so commit such a transaction before you call this
 * function.
 */
export function afterCommit(callback: () => unknown): Promise<unknown> {
  return Promise.resolve(addCallback(callback, "commit") ? undefined : callback());
}

/**
 * Registers a callback to run once the run, or this request, has definitely been rolled back. Use it to undo effects
 * outside the database, such as a cache entry.
 *
 * Register the callback before the work that it undoes, because this function throws if the run has already failed.
 * Every retry registers its own callbacks, and a service's callbacks may run while the next retry is already in
 * progress.
 *
 * If an enclosing local transaction rolls back but the run commits, the callback runs after that commit. If there is no
 * transaction to wait for, this function does nothing, whereas `afterCommit` runs its callback immediately. In all
 * other respects, the two functions behave alike.
 */
export function afterRollback(callback: () => unknown): void {
  addCallback(callback, "rollback");
}

/** Registers a callback with the enclosing transaction. Returns false if there is none. */
function addCallback(callback: () => unknown, after: Ending): boolean {
  const request = current();
  if (request) {
    // This throws if the run has failed or the request has ended.
    request.turns.check();
    request.effects.addCallback(callback, after);
    return true;
  }

  const transaction = OrdinaryTransaction.current();
  transaction?.callbacks.push({ run: AsyncResource.bind(callback), after });
  return transaction !== undefined;
}

/**
 * Declares that the handler neither reads nor modifies rows written by other calls in the same run. For example, a
 * caller might make one call per order item, with each call touching only that item's rows. Each independent call gets
 * its own branch. Without this declaration, opening a second branch in the same database fails with `second-call`.
 *
 * Independent calls can block on each other's locks, can lose updates, and cannot see each other's writes. The
 * transaction's `hold` option has none of these risks.
 *
 * Call this function before the request's first statement, or it throws. Outside a transaction, it does nothing.
 * Calling it in a serializable transaction makes that transaction fail with `rollback-only`.
 */
export function independent(): void {
  const request = current();
  if (request?.serializable) throw request.failures.fail("rollback-only", REFUSALS.independent);
  if (!request || request.independent) return;
  if (request.usedPool)
    throw new Error(
      namedText(
        "wrong-context",
        "the request has already used a database; call independent() before the first statement",
      ),
    );
  request.independent = true;
}

/**
 * Adds a payload that the cluster sends to a participant as part of the transaction.
 *
 * Call this only from the function passed to `Client.transaction`, and at most once per participant. It cannot be used
 * in a serializable transaction, or for a database in which the run already has a branch.
 */
export function addBranch({ participant, payload }: Payload): void {
  const request = current();
  if (!request || request.isHandler) {
    const error = new ConcordatError(
      "no-transaction",
      named(
        "wrong-context",
        "a payload needs a transaction function; call addBranch() in the function passed to transaction(), or use " +
          "submit()",
      ),
    );
    request?.failures.survey?.note("refusal", problemOf(error));
    throw error;
  }
  request.turns.check();
  if (request.serializable) throw request.failures.fail("rollback-only", REFUSALS.payload);

  request.effects.payloads.push({ participant, payload: JSON.parse(JSON.stringify(payload)) });

  // Rolling back a local transaction does not remove the payload, so the run must fail if an enclosing local
  // transaction rolls back later.
  request.effects.noteRemoteWrite(request.turns.openScopes);
}

/** Throws unless the running code may send a statement on `session`, a connection that `request` checked out. */
export function checkSender(request: Request, session: Session): void {
  const sender = current();
  if (sender && sender !== request) {
    const message = named(
      "connection-shared",
      "a statement used a connection that belongs to another request; take the connection inside this " + "request",
    );
    throw sender.failures.fail("rollback-only", message);
  }

  // Inside `outside()`, the application expects a statement to commit immediately, which is impossible on the branch's
  // connection. A statement in a local transaction (`session.scope`) is allowed, because it is not expected to commit
  // immediately.
  if (isOutside() && !session.scope && !request.ended) {
    const message = named(
      "connection-shared",
      "outside work used a connection that belongs to the transaction, so it cannot commit independently; use the " +
        "pool in outside()",
    );
    throw request.failures.fail("rollback-only", message);
  }
}
