import { enter } from "./context.js";
import { ConcordatError, messageOf } from "./errors.js";
import { globals } from "./globals.js";
import { type CallSignature, loadSigningKeys, RECEIPTS_HEADER, signResponse, verifyRequest } from "./headers.js";
import { MAX_TIMEOUT } from "./names.js";
import { Request } from "./request.js";
import { checkIsolation, type IsolationLevel } from "./sql/control.js";
import { duration } from "./time.js";

/** The options that a route can override. */
export interface RouteOptions {
  /**
   * - `accept`, the default: join the caller's transaction, if there is one.
   * - `require`: also answer 400 to a request without one.
   * - `refuse`: answer 403 to a request with one. Use it where a handler begins a transaction that it must decide alone.
   */
  incoming?: "accept" | "require" | "refuse";
  /** The isolation level in a caller's transaction. By default, the request's first statement fixes it. */
  isolation?: IsolationLevel;
  /**
   * Lets a POST, PUT, PATCH or DELETE succeed although it has used no wrapped pool and made no call. By default that
   * fails the run, because the handler's work has probably escaped the transaction.
   */
  allowNoWork?: boolean;
}

export interface ServiceOptions extends RouteOptions {
  /** The keys shared with callers, each of at least 32 characters. The default is CONCORDAT_SIGNING_KEYS. */
  signingKeys?: readonly string[];
  /** The longest that a caller may keep this service's locks: 1 to 60000 ms, which is the default. */
  maxTimeout?: number;
}

/** A response of the library, which the adapter sends instead of the handler's. */
export interface Reply {
  status: number;
  headers: Record<string, string>;
  body: string;
}

/** One request to a service, with or without a transaction. */
export interface IncomingRequest {
  /** If this is set, send it and do not run the handler. */
  readonly rejection?: Reply;
  /** It has joined a transaction, so the response must wait for `finish`. */
  readonly joined: boolean;
  /** If it has joined, this aborts at the timeout and on `cancel`. */
  readonly signal?: AbortSignal;
  /** Calls work in the request's transaction, or else as local work. */
  run<T>(work: () => T): T;
  /** Applies the options of a route that was not known at the start. Look at `rejection` again afterwards. */
  configure(route: ServiceOptions): void;
  /** Reports an exception of the handler. Its work then cannot commit, even if an error handler answers 200. */
  fail(): void;
  /** Rolls back, for example because the caller has disconnected. */
  cancel(reason: unknown): void;
  /**
   * Prepares the work if the status is below 400, and otherwise rolls it back. Call it once, before the first byte of
   * the response; with `streaming` if the handler is still running. It never rejects.
   *
   * @returns the headers to add to the response, and a replacement for it if it claims a success that cannot commit
   */
  finish(
    status: number,
    options?: { streaming?: boolean },
  ): Promise<{ headers: Reply["headers"]; replacement?: Reply }>;
}

/** Admits requests to their callers' transactions. An adapter needs one, and it never talks to the cluster. */
export class Service {
  readonly #options: ServiceOptions;
  readonly #keys: readonly string[];
  readonly #maxTimeout: number;

  /** @throws {TypeError | RangeError} for an invalid option or key */
  constructor(options: ServiceOptions = {}) {
    this.#options = mergeOptions({}, options);
    this.#keys = loadSigningKeys(options.signingKeys);
    this.#maxTimeout = duration("maxTimeout", options.maxTimeout ?? MAX_TIMEOUT, MAX_TIMEOUT);
  }

  /**
   * Begins a request. Call it for every request, also one without a transaction.
   *
   * @param header the value of Concordat-Transaction, if any. Join repeated headers with a comma.
   */
  receive(method: string, header: string | null | undefined, route: RouteOptions = {}): IncomingRequest {
    const options = mergeOptions(this.#options, route);
    if (header === undefined || header === null) return new OrdinaryRequest(options);
    if (options.incoming === "refuse") return new OrdinaryRequest({}, refusal(ROUTE_REFUSES));

    const verified = verifyRequest(this.#keys, header);
    if ("refusal" in verified) return new OrdinaryRequest({}, refusal(verified.refusal));

    const request = new Request({
      ...verified.parameters,
      timeout: Math.min(verified.parameters.timeout, this.#maxTimeout),
      role: "service",
      signingKey: this.#keys[0],
      isolation: options.isolation,
    });
    return new JoinedRequest(request, verified.call, method, options);
  }
}

const ROUTE_REFUSES = "this route refuses transactions; call it outside the transaction, or as local work";

function mergeOptions(base: RouteOptions, route: RouteOptions): RouteOptions {
  const { incoming = base.incoming, isolation = base.isolation, allowNoWork = base.allowNoWork } = route;

  // A misspelled "refuse" must not accept.
  if (incoming !== undefined && !["accept", "require", "refuse"].includes(incoming)) {
    throw new TypeError(`incoming must be "accept", "require" or "refuse"; got "${incoming}"`);
  }
  checkIsolation(isolation);
  return { incoming, isolation, allowNoWork };
}

function reply(status: number, text: string, headers: Reply["headers"] = {}): Reply {
  const body = `${text}\n`;
  const plainText = {
    "content-type": "text/plain; charset=utf-8",
    "content-length": String(Buffer.byteLength(body)),
    "x-content-type-options": "nosniff",
  };
  return { status, body, headers: { ...plainText, ...headers } };
}

function refusal(reason: string): Reply {
  return reply(403, `the header Concordat-Transaction is refused: ${reason}`, { [RECEIPTS_HEADER]: "refused" });
}

/** A request that has joined no transaction, and so has nothing to prepare or roll back. */
class OrdinaryRequest implements IncomingRequest {
  readonly joined = false;

  constructor(
    options: RouteOptions,
    public rejection?: Reply,
  ) {
    this.configure(options);
  }

  /** Strict pools allow local work. This also replaces a context that the request has inherited from another. */
  run<T>(work: () => T): T {
    return enter("local", work);
  }

  configure(route: RouteOptions): void {
    // In test mode no call has the header, so such a route could not be tested.
    if (mergeOptions({}, route).incoming !== "require" || globals.testCluster) return;
    this.rejection ??= reply(400, "this route requires a transaction; call it with the header Concordat-Transaction");
  }

  fail(): void {}

  cancel(): void {}

  async finish() {
    return { headers: {} };
  }
}

class JoinedRequest implements IncomingRequest {
  readonly joined = true;
  rejection?: Reply;

  constructor(
    private readonly request: Request,
    private readonly call: CallSignature,
    private readonly method: string,
    private options: RouteOptions,
  ) {}

  get signal(): AbortSignal {
    return this.request.signal;
  }

  run<T>(work: () => T): T {
    return enter(this.request, work);
  }

  configure(route: ServiceOptions): void {
    this.options = mergeOptions(this.options, route);

    if (route.maxTimeout !== undefined && route.maxTimeout < this.request.remaining) {
      throw new TypeError(
        "maxTimeout cannot shorten a request that has begun; set it on the request's first middleware",
      );
    }

    const hasOtherKeys = route.signingKeys && !route.signingKeys.includes(this.call.key);
    if (route.incoming === "refuse" || hasOtherKeys) {
      const reason = hasOtherKeys
        ? "this route has its own signingKeys; sign the call with one of them"
        : ROUTE_REFUSES;
      this.rejection = refusal(reason);
      this.cancel(new Error(reason));
    } else if (route.isolation) {
      this.request.setIsolation(route.isolation);
    }
  }

  fail(): void {
    // The application has chosen not to show this error to the caller, so the message leaves it out.
    this.request.forbidSuccess(
      "the handler has failed, but its response reports success, so the caller could not tell that its work is rolled back; " +
        "answer errors with a status of 400 or more",
    );
  }

  cancel(reason: unknown): void {
    this.request.cancel(reason);
  }

  async finish(status: number, { streaming = false } = {}) {
    const { request } = this;
    if (this.rejection) return { headers: this.rejection.headers, replacement: this.rejection };
    request.responding = streaming;

    const succeeded = status < 400;
    let error: unknown;
    try {
      await (succeeded ? this.#prepare(status) : request.drainBriefly());
    } catch (cause) {
      error = request.failure ?? cause;
    }
    await request.close();

    const prepared = succeeded && !error;
    if (prepared) request.watchForCommit();

    const headers = { [RECEIPTS_HEADER]: signResponse(this.call, this.#receipts(prepared)) };
    if (!error) return { headers };

    const isConflict = error instanceof ConcordatError && ["conflict", "second-call"].includes(error.kind);
    return { headers, replacement: reply(isConflict ? 409 : 500, messageOf(error), headers) };
  }

  async #prepare(status: number): Promise<void> {
    const { request, options, method } = this;
    await request.drain();

    const expectsWork = ["POST", "PUT", "PATCH", "DELETE"].includes(method) || options.incoming === "require";
    const didWork = request.usedPool || request.exposed;
    const onlyRedirects = [301, 307, 308].includes(status);
    if (expectsWork && !didWork && !onlyRedirects && !options.allowNoWork) {
      request.forbidSuccess(
        `this ${method} succeeded without a wrapped pool or a call, so its work may have committed already, outside the transaction; ` +
          "wrap the pool, and keep the context with AsyncResource.bind. If there is no such work, set allowNoWork for the route or the service",
      );
    }
    await request.prepare();
  }

  #receipts(prepared: boolean): string {
    const { failure, lockTimedOut, ownReceipts, receipts } = this.request;
    if (failure?.kind === "conflict" && lockTimedOut) return "failed conflict lock-timeout";
    if (failure) return `failed ${failure.kind} ${failure.participant ?? ""}`.trim();

    const all = [...ownReceipts, ...receipts];
    return prepared && all.length > 0 ? `${all.length} ${all.join(" ")}` : "none";
  }
}
