// In PostgreSQL, each savepoint that writes is a subtransaction. The server caches only 64 of them per transaction, and
// exceeding that slows down other sessions.

import { named, type Problem } from "../wire/errors.js";

/**
 * Counts a branch's savepoints as PostgreSQL does. A write gives an id to each enclosing savepoint that has none, and
 * the id stays in the server's cache until that savepoint, or one around it, is rolled back.
 *
 * A depth is the position of an open savepoint, from 1: first the calls of a hold, then the current local transaction,
 * and then the savepoints inside it.
 */
export class Subtransactions {
  count = 0;
  /** For each open savepoint that has an id, the count before it got one. */
  readonly #before: number[] = [];

  /** Records a write inside the savepoint at this depth. */
  write(depth: number): void {
    while (this.#before.length < depth) this.#before.push(this.count++);
  }

  /** Records that the savepoint at this depth has ended, along with those inside it. */
  release(depth: number): void {
    this.#before.splice(depth - 1);
  }

  /** Records a rollback to the savepoint at this depth. */
  rollBack(depth: number): void {
    this.count = this.#before[depth - 1] ?? this.count;
    this.release(depth);
  }
}

/** The warning for a route or a transaction function that writes in many savepoints. */
export function subtransactionsWarning(subject: string): Problem {
  return named(
    "many-subtransactions",
    `${subject} created 64 or more subtransactions in PostgreSQL, by writing in that many local transactions, ` +
      "savepoints, single statements or calls. That slows down snapshots in other sessions, especially on standbys. " +
      "Put one local transaction around the loop, with no savepoints in it, or send a batch",
  );
}
