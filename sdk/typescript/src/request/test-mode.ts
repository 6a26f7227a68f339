// In test mode, a test can call its own application through the framework's test client from inside a transaction. The
// handler then shares the test's database transaction instead of getting its own. Its writes cannot be rolled back
// separately, so if it fails after writing, the whole transaction must fail.

import { enter } from "../support/storage.js";
import { named } from "../wire/errors.js";
import type { IncomingRequest } from "./incoming.js";
import type { Request } from "./request.js";

/** A request made by a test client in test mode. Its handler runs directly inside the test's run (L13). */
export class RequestFromTest implements IncomingRequest {
  readonly joined = true;
  readonly #changesBefore: number;

  constructor(private readonly request: Request) {
    this.#changesBefore = this.#countChanges();
  }

  #countChanges(): number {
    const { branches, effects } = this.request;
    const writes = [...branches.values()].reduce((sum, { branch }) => sum + branch.effects.writeStatements, 0);
    return writes + effects.callbacks.length;
  }

  run<T>(work: () => T): T {
    return enter(this.request, work);
  }

  fail(): void {
    if (this.#countChanges() <= this.#changesBefore) return;

    this.request.failures.forbidSuccess(
      named(
        "test-request-failed",
        "a request failed after a write or a callback, and test mode cannot roll back a single request; let the " +
          "transaction function fail too, or run this test against 'concordat dev'",
      ),
    );
  }

  cancel(): void {
    this.fail();
  }

  async finish(status: number) {
    if (status >= 400) this.fail();
    return { headers: {} };
  }
}
