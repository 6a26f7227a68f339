// A call that has lost its transaction gets status 400 from a route that requires one, and callers rarely show that
// response's body. The service therefore logs the rejection (L4). Anyone can send such requests, so the log is bounded.
import { namedText } from "../wire/errors.js";

const MAX_PER_MINUTE = 10;

/** Logs requests that lack a required transaction, once a minute for each method and path. */
export class RejectionLog {
  /** When the current minute began. */
  #since = Number.NEGATIVE_INFINITY;
  readonly #logged = new Set<string>();

  add(method: string, path: string): void {
    const route = `${method} ${path}`.slice(0, 200).replace(/[^ -~]/g, "?");
    const now = performance.now();
    if (now - this.#since >= 60_000) {
      this.#since = now;
      this.#logged.clear();
    }
    if (this.#logged.has(route) || this.#logged.size >= MAX_PER_MINUTE) return;

    this.#logged.add(route);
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
