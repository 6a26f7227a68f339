// One HTTP request of a run: signing it, sending it until a replica takes it, and checking the response.

import { setTimeout as delay } from "node:timers/promises";
import { withoutContext } from "../support/storage.js";
import { race, within } from "../support/time.js";
import { isConflictKind } from "../wire/failures.js";
import { isParticipant, MAX_RECEIPTS, qualifierOf } from "../wire/names.js";
import { parseReceipts, printable, type Receipts } from "../wire/response.js";
import {
  type End,
  RECEIPTS_HEADER,
  RUN_HEADER,
  signRequest,
  TRANSACTION_HEADER,
  verifyResponse,
} from "../wire/signing.js";
import type { Tickets } from "../wire/ticket.js";
import { traceHeaders } from "../wire/trace.js";
import type { CallRequest, CallResponse, OutgoingCall } from "./call.js";
import type { Sender } from "./sender.js";

/** After this many answers from replicas without the hold, it counts as lost. */
const MAX_MISSES = 256;
/** From this many misses on, a call pauses, so that it leaves the rhythm of other calls at a round-robin balancer. */
const MISSES_WITHOUT_PAUSE = 32;
/** This many answers in a row from one replica suggest a balancer that chooses by connection. */
const STUCK = 4;
/** After this many failures to connect in a row, the whole service counts as down. */
const MAX_CONNECT_FAILURES = 16;

export type Target = Pick<CallRequest, "method" | "url" | "headers" | "withBody" | "signal">;

export interface Answer<T> {
  response: CallResponse<T>;
  /** Undefined without a valid header. */
  receipts?: Receipts;
}

export class Exchange<T> {
  constructor(
    private readonly sender: Sender,
    private readonly call: OutgoingCall<T>,
    private readonly target: Target,
    private readonly hold: { tickets?: Tickets; end?: End },
  ) {}

  /** Leaves out the credentials and the query, which do not belong in an error message. */
  describe(response?: CallResponse<T>): string {
    const { method, url } = this.target;
    return `${method} ${url.origin}${url.pathname}${response ? `: ${response.status}` : ""}`;
  }

  /** Sends the request again for as long as a signed answer says that no handler has run. */
  async send(): Promise<Answer<T>> {
    const { sender } = this;
    const giveUpAt = sender.remaining / 2;
    let newConnection = false;
    let busy = 0;
    let misses = 0;
    let streak = { holder: "", length: 0 };

    for (;;) {
      const answer = await this.#sendUntilConnected(newConnection);
      const { response, receipts } = answer;
      const [first, holder = ""] = receipts?.words ?? [];
      const isMiss = response.status === 421 && first === "elsewhere";
      const isBusy = response.status === 429 && first === "busy";
      if (!isMiss && !isBusy) return answer;
      await quote(response); // a connection can be reused only when the body has been read

      if (isBusy) {
        if (sender.remaining < giveUpAt) {
          throw this.#giveUp(
            "other",
            "the service is busy: it is stopping, or has no free thread for this transaction",
          );
        }
        await delay(Math.min(2 * 2 ** busy++, 50) * (0.5 + Math.random()));
      } else {
        streak = { holder, length: streak.holder === holder ? streak.length + 1 : 1 };
        if (++misses === MAX_MISSES) {
          throw this.#giveUp(
            "lost-hold",
            `${misses} tries have not reached the replica that holds this transaction's work. Its process has ` +
              "ended, or the load balancer must hash the header Concordat-Run, or two services have the same name",
          );
        }
        if (misses >= MISSES_WITHOUT_PAUSE) await delay(2 * Math.random());
      }

      // A client closes its connection after the response, so this takes effect one try later.
      newConnection ||= Math.max(busy, streak.length) >= STUCK - 1;
    }
  }

  #giveUp(kind: "other" | "lost-hold", reason: string): Error {
    const cause = new Error(`${reason} (${this.describe()})`);
    return this.hold.end === "drop" ? cause : this.sender.failures.failConflict(kind, cause);
  }

  /** Skips the dead replicas that a load balancer may choose while the run has a hold. */
  async #sendUntilConnected(closeConnection: boolean): Promise<Answer<T>> {
    const { sender } = this;
    const hasHold = Boolean(this.hold.tickets?.size);
    const giveUpAt = sender.remaining / 2;

    for (let tries = 1; ; tries++) {
      try {
        return await this.#sendOnce(closeConnection);
      } catch (error) {
        if (!isConnectError(error)) throw error;
        if (hasHold && tries < MAX_CONNECT_FAILURES && sender.remaining > giveUpAt) continue;

        sender.failures.unavailable = true;
        throw error;
      }
    }
  }

  async #sendOnce(closeConnection: boolean): Promise<Answer<T>> {
    const { sender, call, target, hold } = this;
    const { id, run, lockTimeout, expires, serializable, signingKey } = sender.parameters;
    target.signal.throwIfAborted();
    if (!hold.end) sender.turns.check();
    if (!signingKey) {
      throw sender.failures.fail(
        "rollback-only",
        `a call in a transaction needs a signing key; set CONCORDAT_SIGNING_KEYS to the value that the service has (${this.describe()})`,
      );
    }

    const signed = signRequest(signingKey, target.method, {
      id,
      run,
      timeout: sender.remaining,
      lockTimeout,
      expires,
      serializable,
      ...hold,
    });
    const headers = {
      ...(!call.propagatesTrace && traceHeaders()),
      ...target.headers,
      ...(hold.tickets && { [RUN_HEADER]: sender.runName }),
      [TRANSACTION_HEADER]: signed.header,
    };

    sender.madeCall = true;
    const sent = withoutContext(() => call.send({ ...target, headers, closeConnection, endsHold: Boolean(hold.end) }));
    const response = await race(sent, target.signal).catch((error: unknown) => {
      const wasCancelled = target.signal.aborted && target.signal.reason?.name !== "TimeoutError";
      sender.failures.unavailable ||= !wasCancelled && !isConnectError(error);
      throw error;
    });

    const value = verifyResponse(signed, response.header(RECEIPTS_HEADER) ?? "");
    const receipts = value === undefined ? undefined : parseReceipts(value);
    sender.failures.unavailable ||= isOutage(response) || Boolean(receipts?.unavailable);
    return { response, receipts };
  }

  /** Records the failure that a response reports. It throws that, except a conflict: the application gets that response. */
  async checkFailure({ response, receipts }: Answer<T>, secondCallAdvice?: string): Promise<void> {
    const { sender } = this;
    const [first, kind, detail = ""] = receipts?.words ?? [];

    const refused = refusalIn(response);
    if (first !== "failed" && !refused) return;

    sender.failures.participant ??= receipts?.participant;
    const what = this.describe(response);
    const reason = (refused ?? receipts)?.reason;
    if (kind === "conflict") {
      sender.failures.failConflict(isConflictKind(detail) ? detail : "other", reason ? `${what}: ${reason}` : what);
      return;
    }

    const body = await quote(response);
    const cause = reason ?? body;
    if (kind === "second-call" && isParticipant(detail)) {
      const serviceKnowsMore = sender.tickets || !receipts?.leaf;
      throw sender.failures.failSecondCall(detail, what, secondCallAdvice ?? (serviceKnowsMore ? reason : undefined));
    }

    const failure = kind === "missing-receipt" ? kind : "rollback-only";
    const verb = refused ? "refused the transaction" : `answered ${failure}`;
    throw sender.failures.fail(failure, `the service has ${verb} (${what})`, { cause });
  }

  /** Returns the receipts of a response, or undefined unless it lists them completely and all are of this run. */
  listed({ receipts }: Answer<T>): string[] | undefined {
    const [count, ...list] = receipts?.words ?? [];
    const isComplete = count === (list.length === 0 ? "none" : String(list.length)) && list.length <= MAX_RECEIPTS;
    return isComplete && list.every((receipt) => qualifierOf(receipt, this.sender.runName)) ? list : undefined;
  }
}

/** Reports whether no connection was established, so that no server can have received the request. */
function isConnectError(error: unknown): boolean {
  if (!error) return false;
  const { code, syscall, cause, errors } = error as NodeJS.ErrnoException & Partial<AggregateError>;
  if (syscall === "connect" || syscall === "getaddrinfo" || code === "UND_ERR_CONNECT_TIMEOUT") return true;

  // Node reports one error for each address of a host.
  return Array.isArray(errors) ? errors.length > 0 && errors.every(isConnectError) : isConnectError(cause);
}

/** A service that refuses may have no key, so it cannot sign. So nothing but the reason is read. */
function refusalIn(response: CallResponse<unknown>): { reason?: string } | undefined {
  const header = response.status === 403 ? parseReceipts(response.header(RECEIPTS_HEADER) ?? "") : undefined;
  return header?.words.join(" ") === "refused" ? { reason: header.reason } : undefined;
}

/** Reports whether the service could not take part. Status 500 does not say that: many services decline with it. */
function isOutage(response: CallResponse<unknown>): boolean {
  return Boolean(refusalIn(response)) || [502, 503, 504].includes(response.status);
}

/** Discards a response, and returns the start of its body unless that does not arrive. */
export async function quote(response: CallResponse<unknown>): Promise<string | undefined> {
  const read = async (signal: AbortSignal) => race(Promise.resolve(response.text()), signal);
  const text = await within(1000, undefined, read).catch(() => "");

  response.discard();
  return printable(text) || undefined;
}
