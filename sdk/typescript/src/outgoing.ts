import { current, outside } from "./context.js";
import { type CallSignature, signRequest, TRANSACTION_HEADER, verifyResponse } from "./headers.js";
import { isParticipant, MAX_RECEIPTS, qualifierOf } from "./names.js";
import type { Request } from "./request.js";
import { race, within } from "./time.js";

/** What the library needs to know of a response. */
export interface CallResponse {
  status: number;
  /** The value of the header Concordat-Receipts. Join repeated headers with a comma. */
  receipts: string | null | undefined;
  /** Returns the start of the body. It is called only for the message of an error that replaces the response. */
  text?(): string | Promise<string>;
}

/** A call to a service. Use `sign` and `receive` once for each HTTP request: a redirect can carry receipts too. */
export interface OutgoingCall {
  /** Aborts if the run ends while the call is in progress. */
  readonly signal: AbortSignal;
  /**
   * Returns the headers to add to a request.
   *
   * @param description names the request in errors, such as "POST http://seats/reservations"
   * @throws {ConcordatError} if the run has failed or ended, or there is no signing key
   */
  sign(description: string): Record<string, string>;
  /**
   * Takes the receipts of the response. Without `text`, it has done so when it returns.
   *
   * @throws {ConcordatError} if the application must get that error instead of the response
   */
  receive(response: CallResponse): Promise<void>;
}

/**
 * Makes a call in the active transaction, and returns the result of send. If send rejects before a response, the call
 * leaves nothing, and the run may continue. If it resolves without `receive`, the run fails.
 *
 * Without a transaction, and in test mode, it returns undefined and does not call send: make an ordinary request then.
 */
export function makeCall<T>(send: (call: OutgoingCall) => Promise<T>): Promise<T> | undefined {
  const request = current();
  if (!request) return undefined;
  if (request.role === "test" && !request.ended && !request.failure) return undefined;
  return new Call(request).make(send);
}

const MAX_QUOTED_BODY = 2048;

class Call implements OutgoingCall {
  readonly #controller = new AbortController();
  readonly signal = this.#controller.signal;
  readonly #scopes;
  #description = "";
  #signature?: CallSignature;
  #answered = false;

  constructor(private readonly request: Request) {
    this.#scopes = request.openScopes;
  }

  async make<T>(send: (call: OutgoingCall) => Promise<T>): Promise<T> {
    const { request } = this;
    request.checkOpen();

    const abort = () => this.#controller.abort(request.signal.reason);
    request.signal.addEventListener("abort", abort);
    request.calls++;
    try {
      const sent = outside(() => send(this));
      const result = await race(sent, this.signal);
      if (!this.#answered) throw request.fail("missing-receipt", "an adapter did not pass its response to receive()");
      return result;
    } finally {
      request.signal.removeEventListener("abort", abort);
      request.calls--;
      request.progress++;
    }
  }

  sign(description: string): Record<string, string> {
    const { request } = this;
    const { id, run, remaining, lockTimeout, expires, signingKey } = request;
    request.check();
    if (!signingKey) {
      throw request.fail(
        "rollback-only",
        `a call in a transaction needs a signing key; set CONCORDAT_SIGNING_KEYS to the value that the service has (${description})`,
      );
    }

    const signed = signRequest(signingKey, { id, run, timeout: remaining, lockTimeout, expires });
    this.#description = description;
    this.#signature = signed;
    this.#answered = false;
    request.exposed = true;
    return { [TRANSACTION_HEADER]: signed.header };
  }

  async receive(response: CallResponse): Promise<void> {
    const { request } = this;
    const { status } = response;
    const what = `${this.#description}: ${status}`;
    const value = this.#signature && verifyResponse(this.#signature, response.receipts ?? "");
    const [first, ...words] = value?.split(" ") ?? [];
    this.#answered = true;

    if (value === "failed conflict" || value === "failed conflict lock-timeout") {
      request.failConflict(words.length === 2); // the application still gets the response
      return;
    }

    // A service that refuses may have no key, so it cannot sign. A forged refusal can only roll the run back.
    const refused = status === 403 && response.receipts === "refused";
    if (first === "failed" || refused) {
      const [kind, participant = ""] = words;
      if (kind === "second-call" && words.length === 2 && isParticipant(participant)) {
        throw request.failSecondCall(participant, what);
      }

      const failure = value === "failed missing-receipt" ? "missing-receipt" : "rollback-only";
      const answer = refused ? "refused the transaction" : `answered ${failure}`;
      const cause = response.text && (await quote(response));
      throw request.fail(failure, `the service has ${answer} (${what})`, { cause });
    }

    const onlyRedirects = value === undefined && [301, 307, 308].includes(status);
    if (status >= 400 || value === "none" || onlyRedirects) return;

    const isComplete = first === String(words.length) && words.length > 0 && words.length <= MAX_RECEIPTS;
    if (!isComplete || !words.every((receipt) => qualifierOf(receipt, request.name))) {
      throw request.fail(
        "missing-receipt",
        `the response has no valid Concordat-Receipts, so its work may have been committed alone; add the middleware to the service, or make the call in local() (${what})`,
      );
    }

    for (const receipt of words) request.receipts.add(receipt);
    for (const scope of this.#scopes) request.scopesWithRemoteWork.add(scope);
  }
}

/** Returns the start of a body, unless that does not arrive. */
async function quote(response: CallResponse): Promise<string | undefined> {
  const text = await within(1000, undefined, (signal) => race(Promise.resolve(response.text?.()), signal)).catch(
    () => "",
  );
  return text?.slice(0, MAX_QUOTED_BODY).trim() || undefined;
}
