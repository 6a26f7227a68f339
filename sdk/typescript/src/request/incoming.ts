import type { Hold } from "../hold/hold.js";
import type { Holder } from "../hold/holder.js";
import { subtransactionsWarning } from "../localtx/subtransactions.js";
import { enter } from "../support/storage.js";
import { ConcordatError, messageOf } from "../wire/errors.js";
import { type Reply, reply, transactionHeaders } from "../wire/reply.js";
import { formatReceipts } from "../wire/response.js";
import { type CallSignature, signResponse } from "../wire/signing.js";
import { DONE, type Tickets } from "../wire/ticket.js";
import type { Span } from "../wire/trace.js";
import { application } from "./application.js";
import { type ScopedCallback, trackCallbacks } from "./callback.js";
import type { Request } from "./request.js";
import type { Route } from "./route.js";

/**
 * One request to a service, with or without a transaction.
 *
 * @experimental This is part of the API for adapters, which is unstable: a minor release may change it.
 */
export interface IncomingRequest {
  /** If this is set, send it and do not run the handler. */
  readonly reply?: Reply;
  /** It has joined a transaction, so the response must wait for `finish`. */
  readonly joined: boolean;
  /** In a holding run: identifies this service in this process. */
  readonly holder?: string;
  /** If it has joined, this aborts at the timeout and on `cancel`. */
  readonly signal?: AbortSignal;
  /** Set it before `finish` to the framework's object for the request's route, so that a warning is logged once for each. */
  matched?: object;
  /** Calls work in the request's transaction, or else as outside work. */
  run<T>(work: () => T): T;
  /** Reports an exception of the handler. Its writes then cannot commit, even if an error handler answers 200. */
  fail(): void;
  /** Rolls back, for example because the caller has disconnected. */
  cancel(reason: unknown): void;
  /**
   * Prepares or holds the work if the status is below 400, and otherwise rolls it back. Call it once, before the first
   * byte of the response; with `streaming` if the handler is still running. It never rejects.
   *
   * @returns the headers to set in the response, and a replacement for it if it claims a success that cannot commit
   */
  finish(
    status: number,
    options?: { streaming?: boolean },
  ): Promise<{ headers: Reply["headers"]; replacement?: Reply }>;
}

/** A request that has joined no transaction, and so has nothing to prepare or roll back. */
export class OrdinaryRequest implements IncomingRequest {
  readonly joined = false;

  constructor(readonly reply?: Reply) {}

  /** Strict pools allow outside work. This also replaces a context that the request has inherited from another. */
  run<T>(work: () => T): T {
    return enter("outside", work);
  }

  fail(): void {}

  cancel(): void {}

  async finish() {
    return { headers: {} };
  }
}

export class JoinedRequest implements IncomingRequest {
  readonly joined = true;
  matched?: object;
  #handlerFailed = false;

  constructor(
    readonly request: Request,
    private readonly call: CallSignature,
    private readonly head: { method: string; path: string },
    private readonly route: Route,
    private readonly span: Span,
    private readonly service?: Holder<ScopedCallback>,
  ) {
    // A cancelled handler may never answer.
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

  async #succeed(status: number): Promise<Reply["headers"]> {
    const { request } = this;
    await request.turns.drain();
    this.#checkDidWork(status);
    if (request.noRedirect && [301, 302, 303, 307, 308].includes(status)) {
      request.failures.forbidSuccess(
        "the handler has answered with a redirect, which the caller's HTTP client could follow without seeing its receipts. " +
          "Call the final URL, or turn off redirects in that client and add the adapter that docs/guides/java.md#redirects shows",
      );
    }
    await request.endWork();

    if (this.#handlerFailed && !(await request.isReadOnly())) {
      // The application has chosen not to show this error to the caller, so the message leaves it out.
      throw request.failures.fail(
        "rollback-only",
        "the handler has failed after a write or a callback, but its response reports success, so the caller could not " +
          "tell that its work is rolled back; answer errors with a status of 400 or more",
      );
    }

    // A request that has failed gets no receipt, although in a serializable run even its reads would need one.
    if (this.#handlerFailed && request.serializable && !request.hold) return this.#endAfterFailure();

    if (!request.hold) return this.#prepare();
    return this.#keep({ readOnly: await request.endCall(), failed: false });
  }

  /** A 404 is the result of a read too, on which the caller may base a write. So that read is held, or reported. */
  async #endAfterFailure(): Promise<Reply["headers"]> {
    const { request } = this;
    await request.drainBriefly();

    if (request.hold && !request.lostBranch) {
      await request.rollBackCall();
      return this.#keep({ readOnly: true, failed: true });
    }

    await this.#close(true);
    return this.#headers();
  }

  async #prepare(ticket?: string): Promise<Reply["headers"]> {
    await this.request.prepare();
    await this.#close(false);

    this.request.watchForOutcome();
    return this.#headers({ ticket });
  }

  async #keep({ readOnly, failed }: { readOnly: boolean; failed: boolean }): Promise<Reply["headers"]> {
    const ticket = this.request.keepInHold({ withCallbacks: !failed });
    await this.#close(failed);

    if (this.request.failure) throw this.request.failure;
    return this.#headers({ ticket, readOnly });
  }

  /** Serves end=prepare. */
  prepareHold(hold: Hold<ScopedCallback> | undefined, ticket?: string): Promise<Reply> {
    const { request } = this;

    return this.span.run(async () => {
      try {
        if (!hold) throw request.failures.failConflict("lost-hold");
        await request.takeOver(hold, ticket);

        await request.endWork();
        return reply(200, "prepared", await this.#prepare(DONE));
      } catch (cause) {
        // The application has seen its calls succeed, so the run cannot go on without them.
        if (request.signal.aborted) request.failures.failConflict("lost-hold", cause);
        if (!request.failure) request.failures.fail("rollback-only", "the hold could not be prepared", { cause });
        return this.reject(cause);
      }
    });
  }

  /** Rolls back, and returns the reply that reports an error. */
  async reject(cause: unknown): Promise<Reply> {
    await this.#close(true);

    const error = this.request.failure ?? cause;
    const isConflict = error instanceof ConcordatError && ["conflict", "second-call"].includes(error.kind);
    return reply(isConflict ? 409 : 500, messageOf(error), this.#headers());
  }

  async #close(failed: boolean): Promise<void> {
    await this.request.close();

    // Only now is the route known that the framework has matched.
    if (this.request.turns.hasManySubtransactions) {
      const { method, path } = this.head;
      this.route.warnOnce("subtransactions", method, subtransactionsWarning(`${method} ${path}`), this.matched);
    }

    if (failed && this.request.effects.callbacks.length > 0)
      trackCallbacks(this.request.effects.runCallbacks("rollback"));
    this.span.end({ "concordat.id": this.request.id }, failed);
  }

  /** A handler that has lost its context, or uses a pool that is not wrapped, looks as if it had done nothing. */
  #checkDidWork(status: number): void {
    const { request, route, head } = this;
    const didWork = request.usedPool || request.exposed;
    const onlyRedirects = [301, 307, 308].includes(status);
    if (didWork || onlyRedirects || !route.shouldWork(head.method)) return;

    if (application.hasWrapped) {
      // The handler may be correct, as when a cache had the answer.
      const message =
        `${head.method} ${head.path} has succeeded in transaction ${request.id} without a wrapped pool or a call. If it has written, ` +
        "that has committed outside the transaction: wrap the pool, and keep the context with AsyncResource.bind";
      route.warnOnce("no work", head.method, message, this.matched);
    } else {
      request.failures.forbidSuccess(
        "this service has wrapped no pool and no HTTP client, so the handler's work may have committed already; wrap its pool. " +
          "If it has none and only makes calls with fetch, call registerClient() of concordat/adapter at the start",
      );
    }
  }

  /** Without `kept`, the request leaves nothing, and so lists neither receipts nor tickets. */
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
      service: service?.name,
      leaf: !request.sender.madeCall && request.branches.size <= 1,
      reason: request.failure?.message,
    });
    return transactionHeaders(signResponse(this.call, value));
  }

  /** Reports whether the response covers all that the request has read: see serializable.ts. */
  #confirmsLevel(keepsWork: boolean): boolean {
    const { request } = this;
    if (!request.serializable || request.failure || request.sender.hasUnvalidatedReads) return false;

    const hadWork = request.usedPool || request.exposed;
    return keepsWork || !hadWork;
  }

  #words(receipts: string[]): string[] {
    const { failure, conflict } = this.request.failures;
    if (!failure) return receipts.length > 0 ? [String(receipts.length), ...receipts] : ["none"];

    const detail = failure.kind === "conflict" ? conflict !== "other" && conflict : failure.participant;
    return detail ? ["failed", failure.kind, detail] : ["failed", failure.kind];
  }
}
