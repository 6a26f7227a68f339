// Delivers one HTTP request within a run: signs it, resends it until a replica accepts it, and checks the response.
//
// A service may be keeping the run's database transaction open from an earlier call (a hold). Only one replica has the
// transaction's connection. The request identifies that replica with a "ticket" from the earlier response. If the load
// balancer picks a different replica, the response has status 421. A replica that is overloaded or stopping responds
// with 429. No handler has run in either case, so it is safe to resend the request.

import { setTimeout as delay } from "node:timers/promises";
import { withoutContext } from "../support/storage.js";
import { race, within } from "../support/time.js";
import { NamedError, named, type Problem } from "../wire/errors.js";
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

/** A "miss" is a response from a replica that does not own the hold. After this many, the hold is considered lost. */
const MAX_MISSES = 256;
/**
 * After this many misses, add random delays. Otherwise, concurrent calls could stay in step with a round-robin load
 * balancer and keep reaching the wrong replicas.
 */
const MISSES_WITHOUT_PAUSE = 32;
/** This many consecutive responses from one replica suggest that the load balancer picks a replica per connection. */
const STUCK = 4;
/** After this many consecutive connection failures, the whole service is considered down. */
const MAX_CONNECT_FAILURES = 16;

export type Target = Pick<CallRequest, "method" | "url" | "headers" | "withBody" | "signal">;

export interface Answer<T> {
  response: CallResponse<T>;
  /** The parsed Concordat-Receipts header, or undefined if it is missing or invalid. */
  receipts?: Receipts;
}

/**
 * One HTTP request and its resends. `sender` is the state shared by all calls of the current handler or transaction
 * function. `hold.tickets` contains the tickets to send. `hold.end` is set only if this request prepares or rolls back
 * a hold.
 */
export class Exchange<T> {
  constructor(
    private readonly sender: Sender,
    private readonly call: OutgoingCall<T>,
    private readonly target: Target,
    private readonly hold: { tickets?: Tickets; end?: End },
  ) {}

  /** Describes the request for an error message, omitting credentials and the query string. */
  describe(response?: CallResponse<T>): string {
    const { method, url } = this.target;
    return `${method} ${url.origin}${url.pathname}${response ? `: ${response.status}` : ""}`;
  }

  /** Sends the request, and resends it for as long as a signed response confirms that no handler ran. */
  async send(): Promise<Answer<T>> {
    const { sender } = this;

    // Stop waiting for a busy service once half of the remaining time is used up.
    const giveUpAt = sender.remaining / 2;
    let newConnection = false;
    let busy = 0;
    let misses = 0;

    // The replica that caused the latest miss, and how many misses in a row it has caused.
    let streak = { holder: "", length: 0 };

    for (;;) {
      const answer = await this.#sendUntilConnected(newConnection);
      const { response, receipts } = answer;

      // The status alone could come from the application or a gateway, so also require the signed header, which reads
      // "elsewhere REPLICA" or "busy".
      const [first, holder = ""] = receipts?.words ?? [];
      const isMiss = response.status === 421 && first === "elsewhere";
      const isBusy = response.status === 429 && first === "busy";
      if (!isMiss && !isBusy) return answer;

      // Read and discard the body, so that the connection can be reused.
      await readAndDiscard(response);

      if (isBusy) {
        if (sender.remaining < giveUpAt) {
          throw this.#giveUp(
            "exhausted",
            named("service-busy", "the service is busy: it is stopping, or has no free thread for this transaction"),
          );
        }
        await delay(Math.min(2 * 2 ** busy++, 50) * (0.5 + Math.random()));
      } else {
        streak = { holder, length: streak.holder === holder ? streak.length + 1 : 1 };
        if (++misses === MAX_MISSES) {
          throw this.#giveUp(
            "lost-hold",
            named(
              "holder-unreachable",
              `${misses} attempts failed to reach the replica that holds this transaction's work. Either that replica ` +
                "has stopped, the load balancer does not hash the Concordat-Run header, or two services have the same " +
                "name",
            ),
          );
        }
        if (misses >= MISSES_WITHOUT_PAUSE) await delay(2 * Math.random());
      }

      // If the connection seems tied to a wrong or busy replica, switch to a new connection. `Connection: close` closes
      // the connection only after the response, so the next request still uses the old one. The threshold is STUCK - 1
      // to allow for that request.
      newConnection ||= Math.max(busy, streak.length) >= STUCK - 1;
    }
  }

  /**
   * Fails the run with a conflict, and returns the error to throw. A request that only rolls back a hold ("drop") does
   * not fail the run here, because some rollbacks are best effort. RemoteHold.drop decides whether the run must fail.
   */
  #giveUp(kind: "exhausted" | "lost-hold", reason: Problem): Error {
    const cause = new NamedError(reason.and(` (${this.describe()})`));
    return this.hold.end === "drop" ? cause : this.sender.failures.failConflict(kind, cause, cause.errorName);
  }

  /** Sends the request. In a hold, resends it if connecting fails: the load balancer may have picked a dead replica. */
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

  /** Signs the request, passes it to the HTTP client, and verifies the signature of the response header. */
  async #sendOnce(closeConnection: boolean): Promise<Answer<T>> {
    const { sender, call, target, hold } = this;
    const { id, run, lockWait, waits, began, expires, serializable, signingKey } = sender.parameters;
    target.signal.throwIfAborted();

    // Reject an application call if the run has failed or ended. A request that ends a hold is still allowed.
    if (!hold.end) sender.turns.check();
    if (!signingKey) {
      throw sender.failures.fail(
        "rollback-only",
        named(
          "no-signing-key",
          "a call in a transaction needs a signing key; set CONCORDAT_SIGNING_KEYS to the same value as in the " +
            `services (${this.describe()})`,
        ),
      );
    }

    const signed = signRequest(signingKey, target.method, {
      id,
      run,
      timeout: sender.remaining,
      lockWait,
      waits,
      began,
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
      // Set `unavailable`, so that if the run later fails, the library reports an outage rather than an application
      // error. A deliberate cancellation is not an outage, and `#sendUntilConnected` handles connection errors.
      const wasCancelled = target.signal.aborted && target.signal.reason?.name !== "TimeoutError";
      sender.failures.unavailable ||= !wasCancelled && !isConnectError(error);
      throw error;
    });

    const value = verifyResponse(signed, response.header(RECEIPTS_HEADER) ?? "");
    const receipts = value === undefined ? undefined : parseReceipts(value);
    sender.failures.unavailable ||= isOutage(response) || Boolean(receipts?.unavailable);
    return { response, receipts };
  }

  /**
   * Records any failure that a response reports. For a conflict, this method returns normally, so that the application
   * still receives the response. For any other failure, it throws.
   */
  async checkFailure({ response, receipts }: Answer<T>, secondCallAdvice?: string): Promise<void> {
    const { sender } = this;

    // A failure has the form "failed KIND DETAIL", as in "failed conflict deadlock".
    const [first, kind, detail = ""] = receipts?.words ?? [];

    const refused = refusalIn(response);
    if (first !== "failed" && !refused) return;

    sender.failures.participant ??= receipts?.participant;
    const what = this.describe(response);
    const { reason, errorName } = refused ?? receipts ?? {};
    if (kind === "conflict") {
      sender.failures.failConflict(
        isConflictKind(detail) ? detail : "other",
        reason ? `${what}: ${reason}` : what,
        errorName,
      );
      return;
    }

    const body = await readAndDiscard(response);
    const cause = reason ?? body;
    if (kind === "second-call" && isParticipant(detail)) {
      // "second-call" means that the service tried to open a branch in a database (`detail`) where the run already has
      // one. The error message includes advice, chosen as follows:
      //
      // 1. Prefer `secondCallAdvice`, which is based on the calls that this process made earlier.
      // 2. Otherwise, use the service's explanation if the run uses holds or the service is not a `leaf`. A leaf is a
      //    service that made no calls and used at most one pool. In other cases, the explanation would add nothing.
      const serviceKnowsMore = sender.tickets || !receipts?.leaf;
      throw sender.failures.failSecondCall(detail, what, secondCallAdvice ?? (serviceKnowsMore ? reason : undefined));
    }

    const failure = kind === "missing-receipt" ? kind : "rollback-only";
    const verb = refused ? "refused the transaction" : `reported ${failure}`;
    const problem = named(failure === "missing-receipt" ? failure : "service-failed", `the service ${verb} (${what})`);
    throw sender.failures.fail(failure, problem, { cause }, errorName);
  }

  /** Returns a response's receipts, or undefined if the list is incomplete or does not belong to this run. */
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

/**
 * Detects a response that refuses the transaction. Refusals are unsigned, because the service may not have our signing
 * key. Since the header cannot be verified, only its reason and name are used.
 */
function refusalIn(response: CallResponse<unknown>): Pick<Receipts, "reason" | "errorName"> | undefined {
  const header = response.status === 403 ? parseReceipts(response.header(RECEIPTS_HEADER) ?? "") : undefined;
  return header?.words.join(" ") === "refused" ? { reason: header.reason, errorName: header.errorName } : undefined;
}

/**
 * Reports whether the service was unavailable. Status 500 does not count, as many services use it for business errors.
 */
function isOutage(response: CallResponse<unknown>): boolean {
  return Boolean(refusalIn(response)) || [502, 503, 504].includes(response.status);
}

/** Discards a response. Returns the beginning of its body, if that arrives within a second. */
export async function readAndDiscard(response: CallResponse<unknown>): Promise<string | undefined> {
  const read = async (signal: AbortSignal) => race(Promise.resolve(response.text()), signal);
  const text = await within(1000, undefined, read).catch(() => "");

  response.discard();
  return printable(text) || undefined;
}
