// Collects the results of the calls that one request makes to other services.
//
// A service that has prepared its work returns receipts, which the commit will need. A service that keeps its database
// transaction open for further calls (a hold) returns a "ticket" instead, which later calls must present.
//
// A service may also report a "protected read". Suppose one call reads a balance at an isolation level that prevents
// lost updates, and a second call writes the new balance. The first call's transaction has ended by then, so the
// database would no longer notice a concurrent update. The first response therefore reports a protected read in that
// database, and the run fails if another branch writes to it.

import type { KeyObject } from "node:crypto";
import type { Turns } from "../localtx/turns.js";
import { CallLog } from "../wire/call-log.js";
import { named } from "../wire/errors.js";
import type { Failures } from "../wire/failures.js";
import { participantOf } from "../wire/names.js";
import type { RunParameters } from "../wire/signing.js";
import { MAX_TICKETS, type Tickets } from "../wire/ticket.js";

/** The state of one request's outgoing calls: what to send with them, and what their responses have reported. */
export class Sender {
  /** The run's full name, in the form ID:RUN. */
  readonly runName: string;
  /** The receipts that the calls have returned. */
  readonly receipts = new Set<string>();
  /** The tickets that the calls have returned. */
  readonly changedTickets: Tickets = new Map();
  /** The databases in which this request, or a service that it called, has made a protected read. */
  readonly protectedReads = new Set<string>();
  /** The history of the calls, which is used to give specific advice in error messages. */
  readonly log = new CallLog();
  madeCall = false;
  /** The first call whose service discarded a committed write by declining it (L19). */
  omitted?: string;
  /**
   * Whether a response was based on reads that cannot be validated, for example because the service rolled back. A
   * serializable run must validate its reads, that is, check them for conflicts, before it commits.
   */
  hasUnvalidatedReads = false;

  /** `deadline` is a `performance.now()` value. `turns` provides the request's abort signal and failure status. */
  constructor(
    readonly parameters: RunParameters & { signingKey?: KeyObject },
    private readonly deadline: number,
    readonly turns: Turns,
  ) {
    this.runName = `${parameters.id}:${parameters.run}`;
  }

  get failures(): Failures {
    return this.turns.failures;
  }

  /** The time until the deadline, in milliseconds. */
  get remaining(): number {
    return this.deadline - performance.now();
  }

  /** The tickets to send with the next call, or undefined if the request does not use holds. */
  get tickets(): Tickets | undefined {
    const given = this.parameters.tickets;
    return given && new Map([...given, ...this.changedTickets]);
  }

  /**
   * Fails the run if it made a protected read and a write in separate transactions on the same database. That could
   * lose an update, even though the isolation level promises otherwise.
   */
  checkProtectedReads(ownReceipts: string[]): void {
    if (this.protectedReads.size === 0) return;

    const written = [...this.receipts, ...ownReceipts].map(participantOf);
    const both = written.find((participant) => this.protectedReads.has(participant));
    if (!both) return;

    // With holds, the read and the write would normally share a transaction. But if A calls B and A then fails, B's
    // hold may be rolled back, so that the next call to B begins a new transaction.
    const advice = this.tickets
      ? "; a failed call may have ended the hold of a downstream service, so run the whole transaction again instead " +
        "of continuing"
      : "";
    throw this.failures.failSecondCall(
      both,
      `one call read and the other wrote, which could lose an update${advice}`,
      this.log.adviceAfterProtectedRead(both),
    );
  }

  /** Fails the run if too many services have holds, because every call must carry all their tickets. */
  checkTickets(): void {
    if ((this.tickets?.size ?? 0) <= MAX_TICKETS) return;
    throw this.failures.fail(
      "rollback-only",
      named(
        "transaction-too-large",
        `more than ${MAX_TICKETS} services would hold work for this transaction; split it`,
      ),
    );
  }
}
