import { setImmediate as nextLoopTurn } from "node:timers/promises";
import type { LocalTransaction } from "./local-transaction.js";

/**
 * Tells which local transactions the running code is certainly inside.
 *
 * JavaScript's tasks have no identity, and those of one request share its context. But Node runs everything that an
 * immediate has resumed before the next immediate. So if a statement's result is delivered in an immediate of its own,
 * the code that runs until the next one has awaited that statement. After any other wait, such as for a timer, the
 * answer is unknown until the transaction's next statement.
 */
export class Ownership {
  /** Empty if the running code is outside all transactions, or if that is unknown. */
  known: readonly LocalTransaction[] = [];
  /** The number of results that are about to be delivered. */
  delivering = 0;

  /** Resolves so that whatever awaits it is known to be inside these transactions. */
  async resume(transactions: readonly LocalTransaction[]): Promise<void> {
    if (transactions.length === 0) return;

    this.delivering++;
    const start = nextLoopTurn();
    void nextLoopTurn().then(() => {
      this.known = [];
      this.delivering--;
    });

    await start;
    this.known = transactions;
  }
}
