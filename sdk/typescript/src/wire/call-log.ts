// The calls of a request, for the report of a rollback (L14) and the advice after a second call (L3).

import type { Receipts } from "./response.js";
import { INDEPENDENT, ONLY_HOLD, REPEATED, REPEATED_OR_SHARED, SAME_DATABASE } from "./second-call.js";

/** One request to a service. Times are by `performance.now()`. */
export interface LoggedCall {
  readonly host: string;
  readonly begun: number;
  ended?: number;
  /** 0 without a response. */
  status: number;
  receipts?: Receipts;
}

/** What the log cannot know about its request. */
interface OwnWork {
  inCaller: boolean;
  askedToHold: boolean;
  usedPool: boolean;
}

/** No outcome depends on it. */
export class CallLog {
  /** In the order in which they began. */
  readonly calls: LoggedCall[] = [];

  begin(host: string): LoggedCall {
    const call = { host, begun: performance.now(), status: 0 };
    this.calls.push(call);
    return call;
  }

  /** Returns the remedy if the call has failed as a second call, and the log shows why. */
  adviceAfterSecondCall(second: LoggedCall, own: OwnWork): string | undefined {
    const [, kind, participant = ""] = second.receipts?.words ?? [];
    if (kind !== "second-call") return undefined;
    const others = this.calls.filter((call) => call !== second);

    // Only the service knows why it has not used a hold.
    const first = others.find((call) => hasUsed(call, participant));
    if (first) return own.askedToHold ? undefined : adviceForPair(first.receipts, second.receipts);

    if (others.some((call) => call.host === second.host && lostResponse(call))) return REPEATED;

    const seesWholeRun = own.inCaller && second.receipts?.leaf && others.every(({ ended }) => ended);
    if (!seesWholeRun) return undefined;
    return own.usedPool || others.some(mayHideBranch) ? REPEATED_OR_SHARED : REPEATED;
  }

  /** Returns the remedy for a read and a write in two database transactions. */
  adviceAfterProtectedRead(participant: string): string {
    const headers = this.calls.filter((call) => hasUsed(call, participant)).map(({ receipts }) => receipts);
    if (headers.length < 2) return SAME_DATABASE; // the request itself has read or written
    return adviceForPair(headers[0], headers.at(-1));
  }
}

/** Reports whether a call has returned a receipt or a protected read of the participant. */
function hasUsed({ receipts }: LoggedCall, participant: string): boolean {
  if (!receipts) return false;
  return receipts.words.some((word) => word.startsWith(`${participant}=`)) || receipts.reads.includes(participant);
}

/** Reports whether the service may have done work of which the sender has heard nothing. */
function lostResponse({ ended, receipts, status }: LoggedCall): boolean {
  return ended !== undefined && !receipts && [0, 502, 503, 504].includes(status);
}

/** Reports whether a call may have left a branch in a database that its response does not name. */
function mayHideBranch({ receipts }: LoggedCall): boolean {
  return !receipts?.leaf || receipts.tickets.size > 0;
}

/** Two names prove a shared database only for leaves. Others may have called one third service, which can hold. */
function adviceForPair(first?: Receipts, second?: Receipts): string {
  if (first?.leaf && second?.leaf && first.service !== second.service) {
    return `the services ${first.service} and ${second.service} use the same database, and a hold cannot join them: ${INDEPENDENT}`;
  }
  return ONLY_HOLD;
}
