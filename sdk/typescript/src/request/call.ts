// Makes an HTTP call to a service from inside a transaction, and decides whether the service's work will commit.
//
// The response header lists that work. Receipts identify branches that the service has prepared. Tickets identify
// holds, which are branches that it keeps open for further calls. If the call succeeds, both are added to the current
// request ("kept"). If it fails, the receipts are discarded, so that the call's writes never commit.

import type { CallResponse, OutgoingCall } from "../hold/call.js";
import { type Answer, Exchange, type Target } from "../hold/exchange.js";
import { RemoteHold } from "../hold/remote-hold.js";
import type { LoggedCall } from "../wire/call-log.js";
import { BUSY, holderOf, type Tickets } from "../wire/ticket.js";
import { application } from "./application.js";
import { current } from "./context.js";
import type { Request } from "./request.js";
import { checkConfirmation, forbidSuccessAfter } from "./serializable.js";

/**
 * Makes a call in the active transaction, and returns the final response after any redirects. If its status is 400 or
 * higher, or if `send` rejects, the call's writes are discarded and the run may continue. If the run must fail, the
 * promise rejects with a ConcordatError.
 *
 * Outside a transaction and in test mode, this returns undefined without calling `describe`. The adapter should then
 * send an ordinary request.
 *
 * @experimental The adapter API is unstable, and may change in a minor release.
 */
export function makeCall<T>(describe: () => OutgoingCall<T>): Promise<T> | undefined {
  const request = current();
  if (!request) return undefined;
  if (request.role === "test" && !request.ended && !request.failure) return undefined;
  return new Call(request, describe()).make();
}

/**
 * Tells the library that the application has wrapped an HTTP client. Call this from your adapter. If a service has
 * wrapped neither a pool nor a client, the library assumes that it is misconfigured, and fails transactional requests
 * that are expected to write.
 *
 * @experimental The adapter API is unstable, and may change in a minor release.
 */
export function registerClient(): void {
  application.hasWrapped = true;
}

/** A call, including its redirects. Receipts and tickets are kept only at the end, since a later hop may still fail. */
class Call<T> {
  readonly #receipts: string[] = [];
  readonly #tickets: Tickets = new Map();
  readonly #holds: RemoteHold[] = [];
  #wrote = false;
  /** For error messages: the target and status of a response whose receipts or tickets have not been kept yet. */
  #pendingSource?: string;

  constructor(
    private readonly request: Request,
    private readonly call: OutgoingCall<T>,
  ) {}

  async make(): Promise<T> {
    const { request, call } = this;
    request.checkOpen();
    const scopes = request.turns.openScopes;

    // Aborting the request interrupts the call, but must not interrupt reading the body after the call has returned.
    const interrupted = new AbortController();
    const interrupt = () => interrupted.abort(request.signal.reason);
    const signal = call.signal ? AbortSignal.any([call.signal, interrupted.signal]) : interrupted.signal;
    request.signal.addEventListener("abort", interrupt);

    let unlock: (() => void) | undefined;
    let response: CallResponse<T> | undefined;
    request.turns.calls++;
    try {
      // With holds, calls are sent one at a time, because each needs the tickets from the previous one.
      if (request.sender.tickets) unlock = await request.callQueue.lock(signal);

      response = await this.#sendAll({
        method: call.method,
        url: call.url,
        headers: call.headers,
        withBody: true,
        signal,
      });

      // Keep read-only holds even after an error status. A caller may create a resource because a GET returned 404.
      if (response.status < 400 || !this.#wrote) this.#keep();
      if (response.status < 400 && this.#wrote) request.effects.noteRemoteWrite(scopes, response);

      request.sender.checkTickets();
      request.sender.checkProtectedReads(request.ownReceipts);
      return response.value;
    } catch (error) {
      response?.discard();
      throw error;
    } finally {
      if (request.serializable && this.#pendingSource) {
        forbidSuccessAfter(
          request.sender,
          `it failed after a redirect (${this.#pendingSource}), so the reads of that request will not be validated. ` +
            "Return the call's error, or do not follow the redirect",
        );
      }

      const runGoesOn = !request.failure && !request.ended;
      await Promise.all(this.#holds.map((hold) => hold.drop(request.sender, runGoesOn)));
      unlock?.();
      request.signal.removeEventListener("abort", interrupt);
      request.turns.calls--;
      request.turns.progress++;
    }
  }

  #keep(): void {
    const { request } = this;
    for (const receipt of this.#receipts) request.sender.receipts.add(receipt);
    for (const [name, ticket] of this.#tickets) request.sender.changedTickets.set(name, ticket);
    request.remoteHolds.list.push(...this.#holds.splice(0));
    this.#pendingSource = undefined;
  }

  /** The library follows redirects itself, because an HTTP client would hide their receipts. */
  async #sendAll(first: Target): Promise<CallResponse<T>> {
    const { request, call } = this;

    for (let target = first, count = 1; ; count++) {
      const tickets = request.sender.tickets && new Map([...request.sender.tickets, ...this.#tickets]);
      const exchange = new Exchange(request.sender, call, target, { tickets });
      const logged = request.sender.log.begin(target.url.host);
      const answer = await this.#send(exchange, logged);
      const { response } = answer;

      try {
        for (const participant of answer.receipts?.reads ?? []) request.sender.protectedReads.add(participant);
        await exchange.checkFailure(answer, this.#secondCallAdvice(logged));
        if (answer.receipts?.words[0] === "failed") return response;
        this.#receive(exchange, answer, target, tickets);
        if (request.serializable) checkConfirmation(request.sender, answer, exchange.describe(response));

        const next = redirectOf(target, response);
        if (!next || !call.follow?.(next, response.value, count)) return response;
        target = next;
      } catch (error) {
        response.discard();
        throw error;
      }
      response.discard();

      // The signed header is a credential: it lets its receiver do work in this run.
      if (target.url.origin !== first.url.origin) {
        throw request.failures.fail(
          "rollback-only",
          `a redirect leads to another origin, ${target.url.origin}, which must not receive the transaction's signed ` +
            `header; call that URL directly, or turn off redirects for this call (${exchange.describe(response)})`,
        );
      }
    }
  }

  async #send(exchange: Exchange<T>, logged: LoggedCall): Promise<Answer<T>> {
    const { request, call } = this;
    try {
      const answer = await exchange.send();
      logged.status = answer.response.status;
      logged.receipts = answer.receipts;
      return answer;
    } catch (error) {
      const status = request.serializable && call.statusIn?.(error);
      if (status) {
        forbidSuccessAfter(
          request.sender,
          `its response was cut off (${exchange.describe()}: ${status}), so the service's reads will not be ` +
            "validated. Return the call's error, and run the whole transaction again",
        );
      }
      throw error;
    } finally {
      logged.ended = performance.now();
    }
  }

  #secondCallAdvice(logged: LoggedCall): string | undefined {
    const { sender, role, failures, usedPool } = this.request;
    const askedToHold = failures.holdMode !== "not asked";
    return sender.log.adviceAfterSecondCall(logged, { inCaller: role === "caller", askedToHold, usedPool });
  }

  #receive(exchange: Exchange<T>, answer: Answer<T>, target: Target, sent?: Tickets): void {
    const { response, receipts } = answer;
    const failed = response.status >= 400;
    const onlyRedirects = !receipts && [301, 307, 308].includes(response.status);
    if (onlyRedirects || (failed && !receipts?.readOnly)) return;

    // Every returned ticket must identify an open hold; the value `done` is valid only in response to a prepare. A
    // ticket that was sent as `busy` belongs to a service that is waiting for this call, and the response must not
    // replace it.
    const tickets = [...(receipts?.tickets ?? [])];
    const ticketsFit = tickets.every(([name, ticket]) => sent && holderOf(ticket) && sent.get(name) !== BUSY);
    const listed = failed ? [] : exchange.listed(answer);
    if (!listed || !ticketsFit) {
      throw this.request.failures.fail(
        "missing-receipt",
        "the response has no valid Concordat-Receipts header, so the service's work may have committed outside the " +
          "transaction; add the middleware to the service, bypass any cache for requests with the " +
          "Concordat-Transaction header, or make the call in outside() if its work may commit independently " +
          `(${exchange.describe(response)})`,
      );
    }

    this.#receipts.push(...listed);
    this.#wrote ||= listed.length > 0 || (tickets.length > 0 && !receipts?.readOnly);
    for (const [name, ticket] of tickets) this.#tickets.set(name, ticket);
    if (this.request.serializable && listed.length + tickets.length > 0)
      this.#pendingSource ??= exchange.describe(response);

    // The service lists its own ticket first. Any other new holds are downstream of it, and it ends those itself.
    const [own] = tickets;
    if (own && !sent?.has(own[0])) this.#holds.push(new RemoteHold(this.call, target, own));
  }
}

/** Returns the request with which to follow a redirect, according to the Fetch standard. */
function redirectOf(target: Target, response: CallResponse<unknown>): Target | undefined {
  const { status } = response;
  const location = [301, 302, 303, 307, 308].includes(status) && response.header("location");
  if (!location || !URL.canParse(location, target.url.href)) return undefined;

  const url = new URL(location, target.url);
  const becomesGet = status === 303 ? target.method !== "HEAD" : status <= 302 && target.method === "POST";
  if (!becomesGet) return { ...target, url, headers: { ...target.headers } };

  const headers = Object.entries(target.headers).filter(([name]) => !name.startsWith("content-"));
  return { ...target, url, method: "GET", withBody: false, headers: Object.fromEntries(headers) };
}
