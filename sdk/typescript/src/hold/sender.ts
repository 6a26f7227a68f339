import type { Turns } from "../localtx/turns.js";
import { CallLog } from "../wire/call-log.js";
import type { Failures } from "../wire/failures.js";
import { participantOf } from "../wire/names.js";
import type { RunParameters } from "../wire/signing.js";
import { MAX_TICKETS, type Tickets } from "../wire/ticket.js";

/** What one request sends with its calls, and what it has learned from their responses. */
export class Sender {
  /** ID:RUN */
  readonly runName: string;
  /** The receipts of its calls. */
  readonly receipts = new Set<string>();
  /** The tickets that its calls have returned. */
  readonly changedTickets: Tickets = new Map();
  /** The participants in which the request or its calls have made protected reads that have ended. */
  readonly protectedReads = new Set<string>();
  readonly log = new CallLog();
  madeCall = false;
  /** In a serializable run: a call has answered, but nothing will validate the reads behind that answer. */
  hasUnvalidatedReads = false;

  /** The deadline is by `performance.now()`. */
  constructor(
    readonly parameters: RunParameters & { signingKey?: string },
    private readonly deadline: number,
    readonly turns: Turns,
  ) {
    this.runName = `${parameters.id}:${parameters.run}`;
  }

  get failures(): Failures {
    return this.turns.failures;
  }

  /** The ms until the deadline. */
  get remaining(): number {
    return this.deadline - performance.now();
  }

  /** The tickets for its next call, if it is holding. */
  get tickets(): Tickets | undefined {
    const given = this.parameters.tickets;
    return given && new Map([...given, ...this.changedTickets]);
  }

  /** A read and a write in two database transactions can lose an update, although the isolation level forbids that. */
  checkProtectedReads(ownReceipts: string[]): void {
    if (this.protectedReads.size === 0) return;

    const written = [...this.receipts, ...ownReceipts].map(participantOf);
    const both = written.find((participant) => this.protectedReads.has(participant));
    if (!both) return;

    const advice = this.tickets
      ? "; a failed call may have ended the hold of a service behind it, so run the whole transaction again instead of continuing"
      : "";
    throw this.failures.failSecondCall(
      both,
      `one has read and the other has written, which could lose an update${advice}`,
      this.log.adviceAfterProtectedRead(both),
    );
  }

  checkTickets(): void {
    if ((this.tickets?.size ?? 0) <= MAX_TICKETS) return;
    throw this.failures.fail(
      "rollback-only",
      `more than ${MAX_TICKETS} services would hold work for this transaction; split it`,
    );
  }
}
