import { type Answer, Exchange, type Target } from "../hold/exchange.js";
import { RemoteHold } from "../hold/remotehold.js";
import { globals } from "../support/globals.js";
import { BUSY, holderOf, type Tickets } from "../wire/ticket.js";
import { current } from "./context.js";
import type { Request } from "./request.js";

/** A call as the application has made it. T is the response of the HTTP client. */
export interface OutgoingCall<T> {
  /** In upper case. */
  method: string;
  url: URL;
  /** With names in lower case. */
  headers: Record<string, string>;
  signal?: AbortSignal;
  /** The client's own instrumentation adds `traceparent`, so the library must not. */
  propagatesTrace?: boolean;
  /**
   * Sends one HTTP request, without following redirects, and resolves for every status. The library calls it again to
   * follow a redirect, to find the replica that has a hold, and later to end that hold. So keep the body in memory.
   */
  send(request: CallRequest): Promise<CallResponse<T>>;
  /**
   * Decides whether to follow a redirect; by default none is followed. It may change `next`, and must throw when `count`,
   * which starts at 1, exceeds the client's limit.
   */
  follow?(next: Pick<CallRequest, "method" | "url" | "headers">, response: T, count: number): boolean;
}

/** What an adapter must send. */
export interface CallRequest {
  method: string;
  url: URL;
  /** They replace those of the call. */
  headers: Record<string, string>;
  /** Whether to send the body of the call, if it has one. */
  withBody: boolean;
  /** It replaces that of the call. */
  signal: AbortSignal;
  /** The connection leads to the wrong replica, so do not reuse it. In HTTP/1.1, send `Connection: close`. */
  closeConnection: boolean;
  /** The call is over, and this request ends the hold that it began. The call's timeout and cancellation do not apply. */
  endsHold: boolean;
}

export interface CallResponse<T> {
  value: T;
  status: number;
  /** Returns a header by its name in lower case. Join repeated headers with a comma. */
  header(name: string): string | null | undefined;
  /** Returns the start of the body. It is called only for a response that the application does not get. */
  text(): string | Promise<string>;
  /** Frees the connection of such a response. It may be called twice. */
  discard(): void;
  /**
   * Reports whether the application has got an error while it read the body. It may then have repeated the call, so the
   * call's writes must not commit. The library asks at the end of the request. Omit it if `send` reads the whole body.
   */
  bodyFailed?(): boolean;
}

/**
 * Makes a call in the active transaction, and returns the last response. If that has a status of 400 or more, or `send`
 * rejects, the call leaves nothing and the run may continue. If the run must fail, it rejects with a ConcordatError.
 *
 * Without a transaction, and in test mode, it returns undefined and does not call describe: make an ordinary request then.
 */
export function makeCall<T>(describe: () => OutgoingCall<T>): Promise<T> | undefined {
  const request = current();
  if (!request) return undefined;
  if (request.role === "test" && !request.ended && !request.failure) return undefined;
  return new Call(request, describe()).make();
}

/**
 * Tells the library that the application has wrapped an HTTP client. An adapter calls it when it wraps one, because a
 * service that has wrapped neither a pool nor a client fails the requests that should write.
 */
export function registerClient(): void {
  globals.hasWrapped = true;
}

/** A call with its redirects. What they return counts only in the end, because a later one may still fail. */
class Call<T> {
  readonly #receipts: string[] = [];
  readonly #tickets: Tickets = new Map();
  readonly #holds: RemoteHold[] = [];
  #wrote = false;

  constructor(
    private readonly request: Request,
    private readonly call: OutgoingCall<T>,
  ) {}

  async make(): Promise<T> {
    const { request, call } = this;
    request.checkOpen();
    const scopes = request.openScopes;

    // The end of the run interrupts the call, but not the reading of its body afterwards.
    const interrupted = new AbortController();
    const interrupt = () => interrupted.abort(request.signal.reason);
    const signal = call.signal ? AbortSignal.any([call.signal, interrupted.signal]) : interrupted.signal;
    request.signal.addEventListener("abort", interrupt);

    let unlock: (() => void) | undefined;
    let response: CallResponse<T> | undefined;
    request.calls++;
    try {
      // In a holding run, each call needs the tickets of the one before.
      if (request.tickets) unlock = await request.callQueue.lock(signal);

      response = await this.#sendAll({
        method: call.method,
        url: call.url,
        headers: call.headers,
        withBody: true,
        signal,
      });

      // Reads stay held even after a failure: in "GET gives 404, so POST", the write depends on them.
      if (response.status < 400 || !this.#wrote) this.#keep();
      if (response.status < 400 && this.#wrote) request.noteRemoteWrite(scopes, response);

      request.checkTickets();
      request.checkProtectedReads();
      return response.value;
    } catch (error) {
      response?.discard();
      throw error;
    } finally {
      const runGoesOn = !request.failure && !request.ended;
      await Promise.all(this.#holds.map((hold) => hold.drop(request, runGoesOn)));
      unlock?.();
      request.signal.removeEventListener("abort", interrupt);
      request.calls--;
      request.progress++;
    }
  }

  #keep(): void {
    const { request } = this;
    for (const receipt of this.#receipts) request.receipts.add(receipt);
    for (const [name, ticket] of this.#tickets) request.changedTickets.set(name, ticket);
    request.remoteHolds.push(...this.#holds.splice(0));
  }

  /** The library follows redirects itself, because an HTTP client would hide their receipts. */
  async #sendAll(first: Target): Promise<CallResponse<T>> {
    const { request, call } = this;

    for (let target = first, count = 1; ; count++) {
      const tickets = request.tickets && new Map([...request.tickets, ...this.#tickets]);
      const exchange = new Exchange(request, call, target, { tickets });
      const answer = await exchange.send();
      const { response } = answer;

      try {
        for (const participant of answer.receipts?.reads ?? []) request.protectedReads.add(participant);
        await exchange.checkFailure(answer);
        if (answer.receipts?.words[0] === "failed") return response;
        this.#receive(exchange, answer, target, tickets);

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
        throw request.fail(
          "rollback-only",
          `a redirect leads to another origin, ${target.url.origin}, which must not get the transaction's signed header; ` +
            `call that URL directly, or turn off redirects for this call (${exchange.describe(response)})`,
        );
      }
    }
  }

  #receive(exchange: Exchange<T>, answer: Answer<T>, target: Target, sent?: Tickets): void {
    const { response, receipts } = answer;
    const failed = response.status >= 400;
    const onlyRedirects = !receipts && [301, 307, 308].includes(response.status);
    if (onlyRedirects || (failed && !receipts?.readOnly)) return;

    // Only a prepare may say `done`, and only a service itself may replace its `busy`.
    const tickets = [...(receipts?.tickets ?? [])];
    const ticketsFit = tickets.every(([name, ticket]) => sent && holderOf(ticket) && sent.get(name) !== BUSY);
    const listed = failed ? [] : exchange.listed(answer);
    if (!listed || !ticketsFit) {
      throw this.request.fail(
        "missing-receipt",
        "the response has no valid Concordat-Receipts, so its work may have been committed alone; " +
          "add the middleware to the service, let a cache in front of it pass requests with the header Concordat-Transaction, " +
          `or make the call in local() (${exchange.describe(response)})`,
      );
    }

    this.#receipts.push(...listed);
    this.#wrote ||= listed.length > 0 || (tickets.length > 0 && !receipts?.readOnly);
    for (const [name, ticket] of tickets) this.#tickets.set(name, ticket);

    // The service's own ticket comes first. It ends any further new holds itself.
    const [own] = tickets;
    if (own && !sent?.has(own[0])) this.#holds.push(new RemoteHold(this.call, target, own));
  }
}

/** Returns the request that follows a redirect, as the Fetch standard says. */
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
