// Finishes a service's request once its handler has responded, and builds the response header for the caller.
//
// Normally a successful request is prepared, and the header lists the receipts that prove it. A failed request is
// rolled back. If the caller asked for a hold, the database transactions stay open for further calls instead. The
// header then carries a "ticket", a token that the next call presents in order to continue from this point.

import { debuglog } from "node:util";
import type { Hold } from "../hold/hold.js";
import type { Holder } from "../hold/holder.js";
import type { OrdinaryWaits } from "../localtx/ordinary-waits.js";
import { subtransactionsWarning } from "../localtx/subtransactions.js";
import { enter } from "../support/storage.js";
import { ConcordatError, messageOf, named, problemOf } from "../wire/errors.js";
import { type Reply, reply, transactionHeaders } from "../wire/reply.js";
import { formatReceipts } from "../wire/response.js";
import { type CallSignature, signResponse } from "../wire/signing.js";
import { DONE, type Tickets } from "../wire/ticket.js";
import type { Span } from "../wire/trace.js";
import { application } from "./application.js";
import { type ScopedCallback, trackCallbacks } from "./callback.js";
import { hasCommittedWrite } from "./declined.js";
import type { Request } from "./request.js";
import type { Route } from "./route.js";

const debug = debuglog("concordat");

/**
 * An incoming request to a service, with or without a transaction.
 *
 * @experimental The adapter API is unstable, and may change in any release.
 */
export interface IncomingRequest {
  /** If this is set, send it and do not run the handler. */
  readonly reply?: Reply;
  /** Whether the request joined a transaction. If so, buffer the response until `finish` resolves. */
  readonly joined: boolean;
  /** The id of this service instance, if the request uses a hold. */
  readonly holder?: string;
  /** If the request joined a transaction, a signal that aborts on timeout or when `cancel` is called. */
  readonly signal?: AbortSignal;
  /** The framework's object for the matched route. Set it before `finish`, so that warnings are logged per route. */
  matched?: object;
  /** Runs `work` in the request's transaction, or as outside work if there is none. */
  run<T>(work: () => T): T;
  /**
   * Reports that the handler threw. Its writes can then no longer commit, even if an error handler responds with 200.
   */
  fail(): void;
  /** Rolls back, for example because the caller has disconnected. */
  cancel(reason: unknown): void;
  /**
   * Prepares or holds the work if the status is below 400, and rolls it back otherwise. Call this exactly once, before
   * sending the first byte of the response. Set `streaming` if the handler is still running. Never rejects.
   *
   * @returns the headers to add to the response, and a replacement response if the original reports success for work
   * that cannot commit
   */
  finish(
    status: number,
    options?: { streaming?: boolean },
  ): Promise<{ headers: Reply["headers"]; replacement?: Reply }>;
}

/** A request outside any transaction, which has nothing to prepare or roll back. */
export class OrdinaryRequest implements IncomingRequest {
  readonly joined = false;

  /** `waits` is set if the request's deciding reads may wait for undecided branches. */
  constructor(
    readonly reply?: Reply,
    readonly waits?: OrdinaryWaits,
  ) {}

  /**
   * Runs `work` as outside work. A pool with the `strict` option would otherwise reject its statements, because they
   * are not in a transaction. This also replaces any context leaked by another request.
   */
  run<T>(work: () => T): T {
    return enter(this.waits ?? "outside", work);
  }

  fail(): void {}

  cancel(): void {}

  async finish() {
    this.waits?.end();
    return { headers: {} };
  }
}

/** A request that has joined its caller's transaction. */
export class JoinedRequest implements IncomingRequest {
  readonly joined = true;
  matched?: object;
  #handlerFailed = false;
  /** Whether the request failed after a write that the caller must be told about; see declined.ts. */
  #discarded = false;

  /**
   * `call` is the request's signature, which is needed to sign the response. `service` is the registry of holds. It is
   * undefined if the `serviceName` option is not set.
   */
  constructor(
    readonly request: Request,
    private readonly call: CallSignature,
    private readonly head: { method: string; path: string },
    private readonly route: Route,
    private readonly span: Span,
    private readonly service?: Holder<ScopedCallback>,
  ) {
    // End the span on abort, because a cancelled handler may never respond.
    request.signal.addEventListener("abort", () => span.end({ "concordat.id": request.id }, true));
  }

  get holder(): string | undefined {
    return this.request.failures.holdMode === "holding" ? this.service?.id : undefined;
  }

  get signal(): AbortSignal {
    return this.request.signal;
  }

  run<T>(work: () => T): T {
    return this.span.run(() => enter(this.request, work));
  }

  fail(): void {
    this.#handlerFailed = true;
  }

  cancel(reason: unknown): void {
    this.request.cancel(reason);
  }

  async finish(status: number, { streaming = false } = {}) {
    const { request } = this;
    request.responding = streaming;

    return this.span.run(async () => {
      try {
        return { headers: await (status < 400 ? this.#succeed(status) : this.#endAfterFailure()) };
      } catch (error) {
        const replacement = await this.reject(error);
        return { headers: this.#headers(), replacement: status < 400 ? replacement : undefined };
      }
    });
  }

  /** Ends a request whose status is below 400. Returns the response headers, or throws if the work cannot commit. */
  async #succeed(status: number): Promise<Reply["headers"]> {
    const { request } = this;

    // Wait for statements that the handler started but did not await.
    await request.turns.drain();
    this.#checkDidWork(status);
    if (request.noRedirect && [301, 302, 303, 307, 308].includes(status)) {
      request.failures.forbidSuccess(
        named(
          "redirect",
          "the handler responded with a redirect, which the caller's HTTP client could follow without seeing its " +
            "receipts. Call the final URL, or turn off redirects in that client and add the adapter described in " +
            "docs/guides/java.md#redirects",
        ),
      );
    }
    await request.endWork();

    if (this.#handlerFailed) await refuseHiddenFailure(request);

    // A failed handler's branches must never be prepared. If the handler threw, the check above has shown that its
    // branches are read-only, and `#prepare` normally skips such branches. In a serializable run, however, it would
    // prepare them too, so roll them back here.
    if (this.#handlerFailed && request.serializable && !request.hold) return this.#endAfterFailure();

    if (!request.hold) return this.#prepare();
    return this.#keep({ readOnly: await request.endCall(), failed: false });
  }

  /**
   * Ends a request with an error status, and undoes its writes.
   *
   * The request's reads still matter: the caller may, for example, create a resource because this request returned 404.
   * There are two cases:
   *
   * - In a hold, the database transaction stays open, so that the later write runs in the same transaction as the read.
   * - Without a hold, the transaction is rolled back. The database then cannot detect a lost update, even at an
   *   isolation level that normally would. The response header lists the databases that were read at such a level. If
   *   the run writes to one of them, the caller's library fails the run.
   */
  async #endAfterFailure(): Promise<Reply["headers"]> {
    const { request } = this;
    await request.drainBriefly();
    this.#discarded = !this.route.discardDeclinedWrites && (await hasCommittedWrite(request));

    if (request.hold && !request.lostBranch) {
      await request.rollBackCall();
      return this.#keep({ readOnly: true, failed: true });
    }

    await this.#close(true);
    if (request.failure) this.#log(request.failure);
    return this.#headers();
  }

  /** Prepares the work, and returns headers with its receipts. `ticket` is DONE if the work came from a hold. */
  async #prepare(ticket?: string): Promise<Reply["headers"]> {
    await this.request.prepare();
    await this.#close(false);

    this.request.watchForOutcome();
    return this.#headers({ ticket });
  }

  /** Leaves the request's work open in its hold, and returns headers with the new ticket. */
  async #keep({ readOnly, failed }: { readOnly: boolean; failed: boolean }): Promise<Reply["headers"]> {
    const ticket = this.request.keepInHold({ withCallbacks: !failed });
    await this.#close(failed);

    if (this.request.failure) throw this.request.failure;
    return this.#headers({ ticket, readOnly });
  }

  /**
   * Handles the OPTIONS request with which the caller asks for a hold to be prepared. No handler runs: this request
   * takes over the work of all calls up to `ticket`, and prepares it. `hold` is undefined if the hold no longer exists.
   */
  prepareHold(hold: Hold<ScopedCallback> | undefined, ticket?: string): Promise<Reply> {
    const { request } = this;

    return this.span.run(async () => {
      try {
        if (!hold) throw request.failures.failConflict("lost-hold");
        await request.takeOver(hold, ticket);

        await request.endWork();
        return reply(200, "prepared", await this.#prepare(DONE));
      } catch (cause) {
        // The application saw its calls succeed, so the run must not commit without their work.
        if (request.signal.aborted) request.failures.failConflict("lost-hold", cause);
        if (!request.failure)
          request.failures.fail("rollback-only", named("hold-not-prepared", "the hold could not be prepared"), {
            cause,
          });
        return this.reject(cause);
      }
    });
  }

  /** Rolls back, and returns the reply that reports an error. */
  async reject(cause: unknown): Promise<Reply> {
    await this.#close(true);

    const error = this.request.failure ?? cause;
    this.#log(error);

    const isConflict = error instanceof ConcordatError && ["conflict", "second-call"].includes(error.kind);
    return reply(isConflict ? 409 : 500, problemOf(error), this.#headers());
  }

  /**
   * Logs why the run cannot commit, because the remedy usually lies in this service. A conflict is routine, and the
   * caller may retry it, so it is logged only with NODE_DEBUG=concordat.
   */
  #log(error: unknown): void {
    const line = String(named("internal-error", `transaction ${this.request.id} cannot commit`).because(error));
    if (error instanceof ConcordatError && error.kind === "conflict") debug("%s", line);
    else process.emitWarning(line, "ConcordatWarning");
  }

  /** Rolls back whatever is neither prepared nor held. After a failure, also starts the afterRollback callbacks. */
  async #close(failed: boolean): Promise<void> {
    await this.request.close();

    // Warn if the request used so many subtransactions that it could slow down PostgreSQL. The warning cannot be logged
    // earlier, because it is deduplicated by route, and the matched route is not known until now.
    if (this.request.turns.hasManySubtransactions) {
      const { method, path } = this.head;
      this.route.warnOnce("subtransactions", method, subtransactionsWarning(`${method} ${path}`), this.matched);
    }

    if (failed && this.request.effects.callbacks.length > 0)
      trackCallbacks(this.request.effects.runCallbacks("rollback"));
    this.span.end({ "concordat.id": this.request.id }, failed);
  }

  /**
   * Logs a warning or fails the request if the handler used neither a wrapped pool nor a wrapped HTTP client. The
   * handler may have lost its async context or used an unwrapped pool, and so written outside the transaction.
   */
  #checkDidWork(status: number): void {
    const { request, route, head } = this;
    // After a failure or a timeout, the handler's statements may have been refused.
    if (request.failure || request.signal.aborted) return;

    // Before the prepare, `exposed` means that the request has called another service.
    const didWork = request.usedPool || request.exposed;
    const onlyRedirects = [301, 307, 308].includes(status);
    if (didWork || onlyRedirects || !route.shouldWork(head.method)) return;

    if (application.hasWrapped) {
      // Only warn, because this may be legitimate, for example after a cache hit.
      const message = named(
        "not-wrapped",
        `${head.method} ${head.path} succeeded in transaction ${request.id} without using a wrapped pool or calling ` +
          "a service. Anything that it wrote was committed outside the transaction: wrap the pool, and keep the " +
          "context with AsyncResource.bind",
      );
      route.warnOnce("no work", head.method, message, this.matched);
    } else {
      request.failures.forbidSuccess(
        named(
          "not-wrapped",
          "this service has not wrapped any pool or HTTP client, so the handler's work may have committed outside the " +
            "transaction; wrap its pool. If it has none and only makes calls with fetch, call registerClient() from " +
            "concordat/adapter at startup",
        ),
      );
    }
  }

  /** Builds the response headers. `kept` is undefined after a rollback, so no receipts or tickets are listed. */
  #headers(kept?: { ticket?: string; readOnly?: boolean }): Reply["headers"] {
    const { request, service } = this;
    const own: Tickets = new Map(service && kept?.ticket ? [[service.name, kept.ticket]] : []);

    const value = formatReceipts({
      words: this.#words(kept ? [...request.ownReceipts, ...request.sender.receipts] : []),
      tickets: kept ? new Map([...own, ...request.sender.changedTickets]) : own,
      readOnly: kept?.readOnly ?? false,
      reads: [...request.sender.protectedReads],
      participant: request.failure && request.failures.participant,
      unavailable: request.failures.unavailable,
      serializable: this.#confirmsLevel(kept !== undefined),
      discarded: this.#discarded,
      omitted: request.sender.omitted,
      service: service?.name,
      // Tells the caller that this request made no calls and used at most one database. The caller uses this to improve
      // its error messages.
      leaf: !request.sender.madeCall && request.branches.size <= 1,
      reason: request.failure && messageOf(request.failure),
      errorName: request.failure?.errorName,
    });
    return transactionHeaders(signResponse(this.call, value));
  }

  /**
   * Reports whether the response may be marked serializable. The mark guarantees that everything the request read is
   * checked for conflicts before the commit. See serializable.ts.
   */
  #confirmsLevel(keepsWork: boolean): boolean {
    const { request } = this;
    if (!request.serializable || request.failure || request.sender.hasUnvalidatedReads) return false;

    // Reads cannot be checked after a rollback, so a request that was rolled back qualifies only if it neither used a
    // pool nor called a service.
    const hadWork = request.usedPool || request.exposed;
    return keepsWork || !hadWork;
  }

  /** Returns the words that begin the header, such as `2 RECEIPT RECEIPT`, `none` or `failed conflict deadlock`. */
  #words(receipts: string[]): string[] {
    const { failure, conflict } = this.request.failures;
    if (!failure) return receipts.length > 0 ? [String(receipts.length), ...receipts] : ["none"];

    const detail = failure.kind === "conflict" ? conflict !== "other" && conflict : failure.participant;
    return detail ? ["failed", failure.kind, detail] : ["failed", failure.kind];
  }
}

/** Fails a request whose handler threw but whose response reports success, unless it has nothing to commit. */
export async function refuseHiddenFailure(request: Request): Promise<void> {
  if (await request.isReadOnly()) return;

  // The message omits the handler's exception, because the application chose to hide it from the caller.
  throw request.failures.fail(
    "rollback-only",
    named(
      "handler-failed",
      "the handler failed after a write or a callback, but its response reports success, so the caller would not " +
        "know that its work was rolled back; respond to errors with a status of 400 or more",
    ),
  );
}
