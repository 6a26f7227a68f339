import { AsyncResource } from "node:async_hooks";
import type { Payload } from "../cluster/submit.js";
import type { Session } from "../localtx/session.js";
import { isOutside, storage } from "../support/storage.js";
import { ConcordatError } from "../wire/errors.js";
import { type Ending, OrdinaryTransaction, pendingCallbacks } from "./callback.js";
import type { Request } from "./request.js";
import { REFUSALS } from "./serializable.js";

export type Context = Request | "outside" | undefined;

export const context = (): Context => storage.getStore() as Context;

export function current(): Request | undefined {
  const store = context();
  return store === "outside" ? undefined : store;
}

/** Reports whether the running code is in a transaction that has not ended. */
export function inTransaction(): boolean {
  return current()?.ended === false;
}

/**
 * Returns the id of the transaction that the running code is part of, in a caller or a service. Write it to your log, to
 * find the transaction that `concordat tx list` and the console show.
 */
export function currentId(): string | undefined {
  return current()?.id;
}

/**
 * Makes the whole run fail with `rollback-only`, whatever the handler answers or the function returns. Later statements
 * and calls are refused. Use it where a failure is neither an exception nor a status, as in GraphQL.
 *
 * @throws {ConcordatError} `no-transaction` unless `inTransaction()`, because nothing would be rolled back
 */
export function setRollbackOnly(): void {
  const request = current();
  if (!request || request.ended) {
    throw new ConcordatError(
      "no-transaction",
      "there is no transaction to roll back; ask inTransaction() before you call setRollbackOnly()",
    );
  }

  // An error handler may call this because of a conflict, which must still be retried.
  if (!request.failure) request.failures.fail("rollback-only", "the application has called setRollbackOnly()");
}

/**
 * Waits until the callbacks of all answered requests have run or are dropped: usually for milliseconds,
 * and at most until a minute after their runs' timeouts. Closing a wrapped pool does this too.
 */
export async function waitForCallbacks(): Promise<void> {
  while (pendingCallbacks.size > 0) await Promise.all(pendingCallbacks);
}

/**
 * Calls back once the run has committed, unless a local transaction or savepoint around this call rolls back. If the
 * callback may as well belong to a concurrent task, such a rollback fails the run instead.
 *
 * Callbacks are best effort. They run outside the run, in order and at most once, and not at all if the outcome stays
 * unknown or the process dies; their errors become process warnings. Work that must not be lost belongs in a job queue
 * in the database: see docs/guides/job-queues.md. In a caller they run before `transaction` returns. A service must use
 * a wrapped pool, because it learns the outcome from its database.
 *
 * Outside a run, it follows the transaction of a wrapped TypeORM, Knex or Prisma in whose function it is called.
 * Anywhere else it calls back immediately, and returns the callback's promise. That includes the transactions of Drizzle
 * and of the drivers, so call it after those.
 */
export function afterCommit(callback: () => unknown): Promise<unknown> {
  return Promise.resolve(addCallback(callback, "commit") ? undefined : callback());
}

/**
 * Calls back once the run or this request is known to be rolled back, to undo what the database cannot, such as an entry
 * in a cache. If a local transaction around this call rolls back, it also calls back after the run's commit. In all
 * else it is like `afterCommit`. Where that would call back immediately, this does nothing.
 *
 * Call it before the work that it undoes, because it throws if the run has failed already. Each run that is retried has
 * its own callbacks, and those of a service may run while the retry is in progress.
 */
export function afterRollback(callback: () => unknown): void {
  addCallback(callback, "rollback");
}

/** Returns false if there is no transaction to wait for. */
function addCallback(callback: () => unknown, after: Ending): boolean {
  const request = current();
  if (request) {
    request.turns.check();
    request.effects.addCallback(callback, after);
    return true;
  }

  const transaction = OrdinaryTransaction.current();
  transaction?.callbacks.push({ run: AsyncResource.bind(callback), after });
  return transaction !== undefined;
}

/**
 * Declares that the handler neither reads nor changes what other calls of the run have written to its databases, as
 * with one call for each item of an order. Each call is then a branch of its own, instead of a `second-call`.
 * Such calls do not see each other's writes, wait for each other's locks, and can lose updates; the option `hold` of
 * the transaction has none of these risks.
 *
 * It throws after the request's first statement, and does nothing outside a run. In a serializable transaction, it
 * fails the run with `rollback-only`.
 */
export function independent(): void {
  const request = current();
  if (request?.serializable) throw request.failures.fail("rollback-only", REFUSALS.independent);
  if (!request || request.independent) return;
  if (request.usedPool)
    throw new Error("the request has used a database already; call independent() before the first statement");
  request.independent = true;
}

/**
 * Adds a payload to the run. Only the function of `Client.transaction` may call it, once for each participant, not
 * for a database in which the run has a branch, and not in a serializable transaction.
 */
export function addBranch({ participant, payload }: Payload): void {
  const request = current();
  if (!request || request.role === "service") {
    throw new ConcordatError(
      "no-transaction",
      "a payload needs a transaction function; call addBranch() in the function of transaction(), or use submit()",
    );
  }
  request.turns.check();
  if (request.serializable) throw request.failures.fail("rollback-only", REFUSALS.payload);

  request.effects.payloads.push({ participant, payload: JSON.parse(JSON.stringify(payload)) });
  request.effects.noteRemoteWrite(request.turns.openScopes);
}

/** Throws if the running code must not send a statement on a connection that belongs to a request. */
export function checkSender(request: Request, session: Session): void {
  const sender = current();
  if (sender && sender !== request) {
    const message = "a statement used a connection of another request; take the connection inside this request";
    throw sender.failures.fail("rollback-only", message);
  }

  if (isOutside() && !session.scope && !request.ended) {
    const message =
      "outside work used a connection of the transaction, so it cannot commit alone; use the pool in outside()";
    throw request.failures.fail("rollback-only", message);
  }
}
