// A call that has lost its transaction gets status 400 from a route that requires one, and callers rarely show that
// response's body. The service therefore logs the rejection (L4). Anyone can send such requests, so the log is bounded.
import { named, namedText, type Problem } from "../wire/errors.js";
import { isId } from "../wire/names.js";

const MAX_PER_MINUTE = 10;

const printable = (text: string, length: number) => text.slice(0, length).replace(/[^ -~]/g, "?");

/** Logs requests that are rejected before their handler runs, once a minute for each route or transaction. */
export class RejectionLog {
  /** When the current minute began. */
  #since = Number.NEGATIVE_INFINITY;
  readonly #logged = new Set<string>();

  #admits(subject: string): boolean {
    const now = performance.now();
    if (now - this.#since >= 60_000) {
      this.#since = now;
      this.#logged.clear();
    }
    if (this.#logged.has(subject) || this.#logged.size >= MAX_PER_MINUTE) return false;

    this.#logged.add(subject);
    return true;
  }

  /** Logs why the service does not join the transaction that a header names. The header may be forged. */
  addRefusal(header: string, why: Problem): void {
    const [claimed = ""] = header.split(":", 1);
    const id = isId(claimed) ? claimed : "?";
    if (!this.#admits(id)) return;

    const line = named(why.name, `transaction ${id} is refused: ${printable(why.message, 1000)}`);
    process.emitWarning(String(line), "ConcordatWarning");
  }

  /** Logs a request that lacks a required transaction. */
  add(method: string, path: string): void {
    const route = printable(`${method} ${path}`, 200);
    if (!this.#admits(route)) return;

    process.emitWarning(
      namedText(
        "transaction-required",
        `${route} was rejected, because it requires a transaction and has no Concordat-Transaction header. Usually the ` +
          "caller is outside a transaction function, uses a client that is not wrapped for this host, or has lost its " +
          "context on another thread; or a proxy drops the header. This is logged at most once a " +
          "minute",
      ),
      "ConcordatWarning",
    );
  }
}
