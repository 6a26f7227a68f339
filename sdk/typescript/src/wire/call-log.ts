// Records a request's outgoing calls, for the diagnostic report after a rollback and for error messages.
//
// A `second-call` error means that a run used the same database in two separate database transactions. The remedy
// depends on the cause. Two calls to one service need the `hold` option, which makes them share a transaction. That
// does not help if two services share a database, or if a proxy repeated a call. The log often shows which case
// applies. See rules L3 and L14 in docs/design/libraries.

import type { Receipts } from "./response.js";
import { INDEPENDENT, ONLY_HOLD, REPEATED, REPEATED_OR_SHARED, SAME_DATABASE } from "./second-call.js";
import { noteServiceName, serviceAt } from "./service-names.js";

/** One request to a service. Timestamps come from `performance.now()`. */
export interface LoggedCall {
  readonly host: string;
  readonly begun: number;
  ended?: number;
  /** The HTTP status, or 0 if no response has arrived. */
  status: number;
  receipts?: Receipts;
  /** The response needed a valid receipts header, and had none. */
  lacksReceipt?: boolean;
}

/** Facts about the sending request that the log does not record. */
interface OwnWork {
  inCaller: boolean;
  askedToHold: boolean;
  usedPool: boolean;
}

/** The outgoing calls of one request. The log is purely diagnostic, and never affects a transaction's outcome. */
export class CallLog {
  /** Ordered by start time. */
  readonly calls: LoggedCall[] = [];

  begin(host: string): LoggedCall {
    const call = { host, begun: performance.now(), status: 0 };
    this.calls.push(call);
    return call;
  }

  noteResponse(call: LoggedCall, status: number, receipts: Receipts | undefined): void {
    call.status = status;
    call.receipts = receipts;
    noteServiceName(call.host, receipts?.service);
  }

  /** Returns a clause that names the service if one call used up most of the run's timeout, or else "". */
  adviceAfterTimeout(timeout: number): string {
    const slow = this.calls.find((call) => timeInCalls([call]) > timeout / 2);
    return slow ? `; most of that time was spent in a call to ${serviceOf(slow)}, so check that service first` : "";
  }

  /** Returns advice if the call failed with `second-call` and the log reveals the cause. */
  adviceAfterSecondCall(second: LoggedCall, own: OwnWork): string | undefined {
    const [, kind, participant = ""] = second.receipts?.words ?? [];
    if (kind !== "second-call") return undefined;
    const others = this.calls.filter((call) => call !== second);

    // If a hold was requested, only the service knows why the calls did not share a branch, so keep its advice.
    const first = others.find((call) => hasUsed(call, participant));
    if (first) return own.askedToHold ? undefined : adviceForPair(first.receipts, second.receipts);

    // An earlier call to the same host got no response, so this call is probably the HTTP client's retry.
    if (others.some((call) => call.host === second.host && lostResponse(call))) return REPEATED;

    // No other call in the log reports using the database, so this call may have been delivered twice. Suggest that
    // only if the log covers the whole run, which requires all of the following:
    // - This request is the caller.
    // - All its other calls have finished.
    // - The failing service is a leaf: it made no calls, and used at most one pool.
    //
    // Even then, the existing branch may belong to the caller itself, or to a call that did not report it. If either is
    // possible, the advice also mentions a shared database.
    const seesWholeRun = own.inCaller && second.receipts?.leaf && others.every(({ ended }) => ended);
    if (!seesWholeRun) return undefined;
    return own.usedPool || others.some(mayHideBranch) ? REPEATED_OR_SHARED : REPEATED;
  }

  /** Returns advice for a run that read in one database transaction and wrote in another, risking a lost update. */
  adviceAfterProtectedRead(participant: string): string {
    const headers = this.calls.filter((call) => hasUsed(call, participant)).map(({ receipts }) => receipts);
    if (headers.length < 2) return SAME_DATABASE; // this request did the read or the write itself
    return adviceForPair(headers[0], headers.at(-1));
  }
}

/** Returns the name in the response, or else the host. Without a response, the name from earlier ones is preferred. */
export function serviceOf(call: LoggedCall): string {
  if (call.status === 0 || lostResponse(call)) return serviceAt(call.host);
  return call.receipts?.service ?? call.host;
}

/** Returns for how many ms at least one of the calls was in progress. They must be ordered by start time. */
export function timeInCalls(calls: readonly LoggedCall[]): number {
  let total = 0;
  let covered = 0;
  for (const { begun, ended = performance.now() } of calls) {
    total += Math.max(ended - Math.max(covered, begun), 0);
    covered = Math.max(covered, ended);
  }
  return total;
}

/** Reports whether a call's response says that it prepared a branch in this database, or read from it. */
function hasUsed({ receipts }: LoggedCall, participant: string): boolean {
  if (!receipts) return false;
  return receipts.words.some((word) => word.startsWith(`${participant}=`)) || receipts.reads.includes(participant);
}

/** Reports whether the response was lost, so that the service may have done work without the sender's knowledge. */
function lostResponse({ ended, receipts, status }: LoggedCall): boolean {
  return ended !== undefined && !receipts && [0, 502, 503, 504].includes(status);
}

/** Reports whether a call may have left a branch in a database that its response does not name. */
function mayHideBranch({ receipts }: LoggedCall): boolean {
  return !receipts?.leaf || receipts.tickets.size > 0;
}

/**
 * Returns advice for two calls that used the same database.
 *
 * Suppose that the calls went to two different services, A and B. If neither service made calls of its own, A and B
 * must share the database. Otherwise both may have called a third service that uses the database, in which case a hold
 * solves the problem.
 */
function adviceForPair(first?: Receipts, second?: Receipts): string {
  if (first?.leaf && second?.leaf && first.service !== second.service) {
    return (
      `the services ${first.service} and ${second.service} use the same database, and they cannot share a database ` +
      `transaction, even with a hold: ${INDEPENDENT}`
    );
  }
  return ONLY_HOLD;
}
