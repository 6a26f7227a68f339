// Prepares or rolls back the holds that this process has begun by calling other services.
//
// A service with a hold leaves its database transaction open for further calls, and responds with a "ticket" that
// identifies the work so far. That work cannot commit until it is prepared. After the last call, the library therefore
// sends the service an OPTIONS request with the latest tickets, and gets back receipts for the prepared branches. After
// a failure, a similar request "drops" the hold, which rolls it back.

import { within } from "../support/time.js";
import { messageOf, named } from "../wire/errors.js";
import { DONE } from "../wire/ticket.js";
import type { OutgoingCall } from "./call.js";
import { Exchange, readAndDiscard, type Target } from "./exchange.js";
import type { Sender } from "./sender.js";

/**
 * Headers that apply only to the original call, and are left out of the request that ends its hold. For example,
 * reusing an idempotency key would make a gateway replay the call's response.
 */
const PER_CALL_HEADERS =
  /^(content-.*|if-.*|transfer-encoding|trailer|expect|range|(repr-)?digest|.*idempotency.*|x-(http-)?method(-override)?)$/;

/** A hold in another service. The library ends it using the URL and credentials of the call that began it. */
export class RemoteHold {
  readonly #target: Omit<Target, "signal">;

  constructor(
    private readonly call: OutgoingCall<unknown>,
    { url, headers }: Target,
    private readonly firstTicket: [name: string, ticket: string],
  ) {
    // The method is OPTIONS so that no business logic runs even if a proxy removes the transaction header.
    const kept = Object.entries(headers).filter(([name]) => !PER_CALL_HEADERS.test(name));
    this.#target = { method: "OPTIONS", url, headers: Object.fromEntries(kept), withBody: false };
  }

  /** Exchanges the tickets for receipts, or fails the run. */
  async prepare(sender: Sender): Promise<void> {
    const { tickets } = sender;
    const { signal } = sender.turns;
    const exchange = new Exchange(sender, this.call, { ...this.#target, signal }, { tickets, end: "prepare" });

    // Without a response, the hold counts as lost. That is a conflict, so the transaction can be retried.
    const answer = await exchange.send().catch((error) => {
      signal.throwIfAborted();
      throw (
        sender.failures.failure ??
        sender.failures.failConflict("lost-hold", `${exchange.describe()}: ${messageOf(error)}`)
      );
    });
    const { response, receipts } = answer;
    await exchange.checkFailure(answer);
    const body = await readAndDiscard(response);
    if (sender.failures.failure) throw sender.failures.failure;

    // A response without a valid list of receipts did not come from the service's library. A 5xx status suggests an
    // outage, so a retry may succeed. Any other status points to a configuration error.
    const listed = exchange.listed(answer);
    const what = exchange.describe(response);
    if (!listed && response.status >= 500) throw sender.failures.failConflict("lost-hold", what);
    if (!receipts || !listed || response.status >= 400) {
      throw sender.failures.fail(
        "rollback-only",
        named(
          "hold-not-prepared",
          `the prepare request did not reach the library in the service ${this.firstTicket[0]}; a gateway, a router, ` +
            "or a CORS or authentication handler around the middleware responded instead. Configure it to forward " +
            `OPTIONS requests with the Concordat-Transaction header (${what})`,
        ),
        { cause: body },
      );
    }
    if (sender.parameters.serializable && !receipts.serializable) {
      throw sender.failures.fail(
        "rollback-only",
        named(
          "not-serializable",
          `the service ${this.firstTicket[0]} prepared its work without confirming that it is serializable; upgrade ` +
            `its library (${what})`,
        ),
      );
    }

    // The service returns DONE in place of a ticket for every hold that is now prepared, including those downstream.
    for (const receipt of listed) sender.receipts.add(receipt);
    for (const [name, ticket] of receipts.tickets) if (ticket === DONE) sender.changedTickets.set(name, DONE);
  }

  /**
   * Asks the service to roll back its hold. If that fails, the agents terminate the hold when the run ends.
   *
   * The run may continue after the drop, which risks a lost update. Suppose that a call in the hold read a balance, and
   * a later call writes the new balance in a new transaction. That write could overwrite a concurrent update. The
   * service's response therefore lists the databases that the run must no longer write to (see branch/reads.ts).
   *
   * @param needsReads true if the run will continue, and therefore needs that list. In that case, the run fails unless
   * the service confirms the rollback.
   */
  async drop(sender: Sender, needsReads: boolean): Promise<void> {
    const tickets = new Map([this.firstTicket]);

    await within(needsReads ? Math.max(sender.remaining, 1) : 1000, undefined, async (signal) => {
      const exchange = new Exchange(sender, this.call, { ...this.#target, signal }, { tickets, end: "drop" });
      const { response, receipts } = await exchange.send();
      await readAndDiscard(response);

      // The value "none" (no receipts) confirms the rollback.
      if (receipts?.words[0] !== "none") throw new Error(exchange.describe(response));
      for (const participant of receipts.reads) sender.protectedReads.add(participant);
    }).catch((cause) => needsReads && sender.failures.failConflict("lost-hold", cause));
  }
}

/** The holds that one request has begun by calling other services. The request must prepare or drop all of them. */
export class RemoteHolds {
  readonly list: RemoteHold[] = [];

  constructor(readonly sender: Sender) {}

  /** Exchanges all tickets for receipts, or fails the run. */
  async prepare(): Promise<void> {
    const { sender, list } = this;

    // A hold stays in the list until it is prepared, so that `drop` can still roll it back if a prepare fails.
    for (const hold of [...list]) {
      await hold.prepare(sender);
      list.shift();
    }

    // A ticket that is not marked as done represents work without a receipt, which the commit would leave out.
    const [open] = [...sender.changedTickets].find(([, ticket]) => ticket !== DONE) ?? [];
    if (open) {
      throw sender.failures.fail(
        "rollback-only",
        named(
          "hold-not-prepared",
          `the service ${open} did not prepare the work that it holds; check that gateways send OPTIONS requests to ` +
            "the same service as other requests",
        ),
      );
    }
  }

  /** Drops all the holds. See {@link RemoteHold.drop}. */
  async drop({ needsReads = false } = {}): Promise<void> {
    await Promise.all(this.list.splice(0).map((hold) => hold.drop(this.sender, needsReads)));
  }
}
