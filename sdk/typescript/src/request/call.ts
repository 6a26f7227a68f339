// Makes an HTTP call to a service from inside a transaction, and decides whether the service's work will commit.
//
// The response header lists that work. Receipts identify branches that the service has prepared. Tickets identify
// holds, which are branches that it keeps open for further calls. If the call succeeds, both are added to the current
// request ("kept"). If it fails, the receipts are discarded, so that the call's writes never commit.

import type { CallResponse, OutgoingCall } from "../hold/call.js";
import { type Answer, Exchange, type Target } from "../hold/exchange.js";
import { RemoteHold } from "../hold/remote-hold.js";
import type { LoggedCall } from "../wire/call-log.js";
import { Destinations } from "../wire/destinations.js";
import { named } from "../wire/errors.js";
import { BUSY, holderOf, type Tickets } from "../wire/ticket.js";
import { application } from "./application.js";
import { current } from "./context.js";
import { noteDroppedWrite, noteOmission } from "./declined.js";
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
 * @experimental The adapter API is unstable, and may change in any release.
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
 * @experimental The adapter API is unstable, and may change in any release.
 */
export function registerClient(): void {
  application.hasWrapped = true;
}

/** A call, including its redirects. Receipts and tickets are kept only at the end, since a later hop may still fail. */
class Call<T> {
  /** The work that the responses have reported so far. `#keep` adds it to the request. */
  readonly #receipts: string[] = [];
  readonly #tickets: Tickets = new Map();
  /** The holds that this call has begun. Any that `#keep` has not taken are rolled back when the call ends. */
  readonly #holds: RemoteHold[] = [];
  #wrote = false;
  /**
   * A description of the first response that carried receipts or tickets, for use in an error message. It is set only
   * in a serializable run, and `#keep` clears it. If it is still set when the call ends, work was discarded.
   */
  #pendingSource?: string;
  /** Describes the most recent response, for an error message. */
  #describeLast = () => "";

  constructor(
    private readonly request: Request,
    private readonly call: OutgoingCall<T>,
  ) {}

  async make(): Promise<T> {
    const { request, call } = this;
    request.checkOpen();
    this.#checkDestination();

    // Remember which local transactions are open. If the service writes and one of them then rolls back, the run must
    // fail, because that rollback cannot undo the service's write.
    const scopes = request.turns.openScopes;

    // If the enclosing handler or transaction function is cancelled, interrupt the call. The listener is removed when
    // the call returns, so that the application can still read the response body afterwards.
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

      // If a call failed without writing anything, keep its hold open, because the caller may act on what it read. For
      // example, a caller may create a resource because a GET returned 404. The database can detect a conflicting
      // change only if the read and the later write run in the same database transaction.
      if (response.status < 400 || !this.#wrote) this.#keep();
      if (response.status < 400 && this.#wrote) request.effects.noteRemoteWrite(scopes, response);

      // Fail the run if it now has too many holds, or if it has read a database in one branch and written to it in
      // another, which could lose an update.
      request.sender.checkTickets();
      request.sender.checkProtectedReads(request.ownReceipts);
      return response.value;
    } catch (error) {
      response?.discard();
      throw error;
    } finally {
      // A serializable run may commit only if all of its reads are checked for conflicts. Suppose that a service reads
      // data and responds with a redirect, and the request to the new URL fails. The first request's branch is then
      // discarded without that check, so the run must not commit.
      if (request.serializable && this.#pendingSource) {
        forbidSuccessAfter(
          request.sender,
          `the call failed after a redirect (${this.#pendingSource}), so the reads of that request will not be ` +
            "validated. Return the call's error, or do not follow the redirect",
        );
      }
      if (response && this.#wrote) noteDroppedWrite(request, response.status, this.#describeLast);

      // Roll back the holds that were not kept. If the run continues, it might write a value based on data that was
      // read in one of those holds. The write would run in a new branch, where the database could not detect a lost
      // update. To guard against this, ask each service which databases it read.
      const runContinues = !request.failure && !request.ended;
      await Promise.all(this.#holds.map((hold) => hold.drop(request.sender, runContinues)));
      unlock?.();
      request.signal.removeEventListener("abort", interrupt);
      request.turns.calls--;
      request.turns.progress++;
    }
  }

  /** Fails the run if the host must not receive the signed header. */
  #checkDestination(): void {
    const { url, baseUrl, destinations = new Destinations() } = this.call;
    if (destinations.allow(url, baseUrl)) return;

    const advice =
      `If it is your own service, pass { destinations: ["${url.host}"] } to createFetch or to the wrap of ` +
      "concordat/axios. A third party must not get the transaction's signed header: if its work may commit " +
      "independently, make the call in outside()";
    throw this.request.failures.fail(
      "rollback-only",
      baseUrl
        ? named(
            "outside-base-url",
            `a call leaves its client's base URL for ${url.origin}, so it was not sent. ${advice}`,
          )
        : named(
            "destination-not-listed",
            `the host '${url.host}' is not in the client's destinations, so the call was not sent. ` + `${advice}`,
          ),
    );
  }

  /** Adds the call's receipts, tickets and holds to the request, so that the service's work commits with the run. */
  #keep(): void {
    const { request } = this;
    for (const receipt of this.#receipts) request.sender.receipts.add(receipt);
    for (const [name, ticket] of this.#tickets) request.sender.changedTickets.set(name, ticket);
    request.remoteHolds.list.push(...this.#holds.splice(0));
    this.#pendingSource = undefined;
  }

  /**
   * Sends the call and follows redirects. If the HTTP client followed them itself, the receipts in the redirect
   * responses would be lost.
   */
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
        noteOmission(request, answer, () => exchange.describe(response));
        this.#describeLast = () => exchange.describe(response);
        await exchange.checkFailure(answer, this.#secondCallAdvice(logged));

        // `checkFailure` throws for every failure except a conflict. After a conflict, the application still gets the
        // response.
        if (answer.receipts?.words[0] === "failed") return response;
        this.#receive(exchange, answer, target, logged, tickets);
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
          named(
            "redirect",
            `a redirect leads to another origin, ${target.url.origin}, which must not receive the transaction's signed ` +
              "header; call that URL directly, or turn off redirects for this call " +
              `(${exchange.describe(response)})`,
          ),
        );
      }
    }
  }

  /** Sends one HTTP request, and notes its result in the call log, from which error messages are later built. */
  async #send(exchange: Exchange<T>, logged: LoggedCall): Promise<Answer<T>> {
    const { request, call } = this;
    try {
      const answer = await exchange.send();
      request.sender.log.noteResponse(logged, answer.response.status, answer.receipts);
      return answer;
    } catch (error) {
      // If a response is cut off, some HTTP clients attach the part that they received to the error. The application
      // could act on that response, but the service's branch will be rolled back, so its reads are never checked for
      // conflicts. A serializable run therefore must not commit.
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

  /** Returns advice, based on the call log, for the error raised when a run opens two branches in one database. */
  #secondCallAdvice(logged: LoggedCall): string | undefined {
    const { sender, role, failures, usedPool } = this.request;
    const askedToHold = failures.holdMode !== "not asked";
    return sender.log.adviceAfterSecondCall(logged, { inCaller: role === "caller", askedToHold, usedPool });
  }

  /**
   * Collects a response's receipts and tickets, and fails the run if they are missing or invalid. `sent` contains the
   * tickets that were sent with the request, and is undefined if the request did not ask for a hold.
   */
  #receive(exchange: Exchange<T>, answer: Answer<T>, target: Target, logged: LoggedCall, sent?: Tickets): void {
    const { response, receipts } = answer;
    const failed = response.status >= 400;

    // These redirects only say that the resource is at another URL, so they need no receipts. In contrast, a handler
    // often sends 302 or 303 after it has written.
    const onlyRedirects = !receipts && [301, 307, 308].includes(response.status);
    if (onlyRedirects || (failed && !receipts?.readOnly)) return;

    // A returned ticket is valid only if the request asked for holds and the ticket identifies a holder process.
    //
    // A response also must not return a ticket for a hold that is in use. Suppose that service A calls service B. A
    // sends the placeholder BUSY instead of its own ticket, because its hold is in use until B responds. B therefore
    // cannot have obtained a new ticket for A's hold, and any such ticket in B's response is invalid.
    const tickets = [...(receipts?.tickets ?? [])];
    const ticketsAreValid = tickets.every(([name, ticket]) => sent && holderOf(ticket) && sent.get(name) !== BUSY);
    const listed = failed ? [] : exchange.listed(answer);
    if (!listed || !ticketsAreValid) {
      logged.lacksReceipt = true;
      throw this.request.failures.fail(
        "missing-receipt",
        named(
          "missing-receipt",
          "the response has no valid Concordat-Receipts header, so the service's work may have committed outside the " +
            "transaction; add the middleware to the service, bypass any cache for requests with the " +
            "Concordat-Transaction header, or make the call in outside() if its work may commit independently " +
            `(${exchange.describe(response)})`,
        ),
      );
    }

    this.#receipts.push(...listed);
    this.#wrote ||= listed.length > 0 || (tickets.length > 0 && !receipts?.readOnly);
    for (const [name, ticket] of tickets) this.#tickets.set(name, ticket);
    if (this.request.serializable && listed.length + tickets.length > 0)
      this.#pendingSource ??= exchange.describe(response);

    // The service lists its own ticket first. If the request carried no ticket for that service, this call has begun a
    // new hold, which this process must later end. The service itself ends any holds further downstream.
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
