import type { OutgoingCall } from "../request/call.js";
import type { Request } from "../request/request.js";
import { within } from "../support/time.js";
import { messageOf } from "../wire/errors.js";
import { DONE } from "../wire/ticket.js";
import { Exchange, quote, type Target } from "./exchange.js";

/** Headers that belong to one request. With an idempotency key, a gateway would replay the call's response. */
const OF_ONE_REQUEST = /^(content-.*|if-.*|transfer-encoding|trailer|expect|range|(repr-)?digest|.*idempotency-key)$/;

/** A hold that a call has begun in another service. It is ended at the URL of that call, with its credentials. */
export class RemoteHold {
  readonly #target: Omit<Target, "signal">;

  constructor(
    private readonly call: OutgoingCall<unknown>,
    { url, headers }: Target,
    private readonly firstTicket: [name: string, ticket: string],
  ) {
    // OPTIONS runs no business logic, even if a proxy removes the transaction's header.
    const kept = Object.entries(headers).filter(([name]) => !OF_ONE_REQUEST.test(name));
    this.#target = { method: "OPTIONS", url, headers: Object.fromEntries(kept), withBody: false };
  }

  /** Exchanges the tickets for receipts, or fails the run. */
  async prepare(request: Request): Promise<void> {
    const { tickets, signal } = request;
    const exchange = new Exchange(request, this.call, { ...this.#target, signal }, { tickets, end: "prepare" });

    const answer = await exchange.send().catch((error) => {
      signal.throwIfAborted();
      throw request.failure ?? request.failConflict("lost-hold", `${exchange.describe()}: ${messageOf(error)}`);
    });
    const { response, receipts } = answer;
    await exchange.checkFailure(answer);
    const body = await quote(response);
    if (request.failure) throw request.failure;

    const listed = exchange.listed(answer);
    const what = exchange.describe(response);
    if (!listed && response.status >= 500) throw request.failConflict("lost-hold", what);
    if (!receipts || !listed || response.status >= 400) {
      throw request.fail(
        "rollback-only",
        `the service ${this.firstTicket[0]} has not prepared its hold; gateways and routers must pass OPTIONS requests ` +
          `with the header Concordat-Transaction to Concordat's middleware (${what})`,
        { cause: body },
      );
    }

    for (const receipt of listed) request.receipts.add(receipt);
    for (const [name, ticket] of receipts.tickets) if (ticket === DONE) request.changedTickets.set(name, DONE);
  }

  /**
   * Rolls the hold back. If that fails, the agents end it when the run has ended.
   *
   * @param needsReads a later write of the run may rely on what the hold has read. Only the answer reports its
   * protected reads, so the run fails without one.
   */
  async drop(request: Request, needsReads: boolean): Promise<void> {
    const tickets = new Map([this.firstTicket]);

    await within(needsReads ? Math.max(request.remaining, 1) : 1000, undefined, async (signal) => {
      const exchange = new Exchange(request, this.call, { ...this.#target, signal }, { tickets, end: "drop" });
      const { response, receipts } = await exchange.send();
      await quote(response);

      if (receipts?.words[0] !== "none") throw new Error(exchange.describe(response));
      for (const participant of receipts.reads) request.protectedReads.add(participant);
    }).catch((cause) => needsReads && request.failConflict("lost-hold", cause));
  }
}
