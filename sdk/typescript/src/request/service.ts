// Decides what happens to an incoming request before its handler runs. Depending on the signed transaction header and
// the route's options, the request joins its caller's transaction, runs as an ordinary request, or is refused.
//
// The caller may ask for a hold, in which the service keeps its database transaction open between calls. Later calls
// then carry a "ticket", which identifies that hold and the process that owns it (the "holder"). A final OPTIONS
// request either prepares the hold or "drops" it, which rolls it back.

import type { KeyObject } from "node:crypto";
import { isStricter } from "../branch/isolation.js";
import { Hold } from "../hold/hold.js";
import { Holder } from "../hold/holder.js";
import { OrdinaryWaits } from "../localtx/ordinary-waits.js";
import { isEnclosed } from "../support/storage.js";
import { duration } from "../support/time.js";
import { named, namedText, type Problem } from "../wire/errors.js";
import { DEBUG_ALLOWANCE, MAX_TIMEOUT } from "../wire/names.js";
import { type Reply, refusal, reply, transactionHeaders } from "../wire/reply.js";
import { formatReason, formatReceipts } from "../wire/response.js";
import type { HoldMode } from "../wire/second-call.js";
import {
  type CallSignature,
  loadSigningKeys,
  type RunParameters,
  signResponse,
  TRANSACTION_HEADER,
  verifyRequest,
} from "../wire/signing.js";
import { BUSY, holderOf } from "../wire/ticket.js";
import { startSpan } from "../wire/trace.js";
import { application } from "./application.js";
import { runCallbacks, type ScopedCallback, trackCallbacks } from "./callback.js";
import { current } from "./context.js";
import { type IncomingRequest, JoinedRequest, OrdinaryRequest } from "./incoming.js";
import type { ServiceOptions } from "./options.js";
import { RejectionLog } from "./rejections.js";
import { Request } from "./request.js";
import { hasDotSegment, type Route, Routes } from "./route.js";
import { whyNotSerializable } from "./serializable.js";
import { SurveyedRequest, surveyFile } from "./survey.js";
import { RequestFromTest } from "./test-mode.js";

/** The parts of an incoming request that the library needs. */
export interface RequestHead {
  /** The HTTP method that the caller sent, in upper case. */
  method: string;
  /** The method after any override by middleware. If set, it is used instead of `method` to select the route. */
  effectiveMethod?: string;
  /** The URL's full path, without the query string. */
  path: string;
  /** Returns a header, given its lowercase name. Join repeated headers with commas. */
  header(name: string): string | null | undefined;
}

const INSTALLED_TWICE = named(
  "middleware-twice",
  "the Concordat middleware is installed twice; keep the outer one, and list all routes there",
);

/** A request with a valid transaction header. */
interface Verified {
  head: RequestHead;
  route: Route;
  /** The contents of the header. `end` is set only in the request that prepares or drops a hold. */
  parameters: RunParameters;
  /** The request's signature, which is needed to sign the response. */
  call: CallSignature;
  /** The ticket that this service returned from an earlier call in the run, if any. */
  ticket?: string;
}

/**
 * The framework-independent core of a middleware, which lets incoming requests join their callers' transactions. Each
 * adapter creates one. A Service never contacts the cluster.
 *
 * @experimental The adapter API is unstable, and may change in any release.
 */
export class Service {
  readonly #routes: Routes;
  readonly #keys: readonly KeyObject[];
  readonly #maxTimeout: number;
  readonly #mayHold: boolean;
  readonly #rejections = new RejectionLog();
  readonly #refusals = new RejectionLog();
  /** The registry of this service's holds. Absent without a `serviceName`, because tickets are keyed by that name. */
  readonly #holder?: Holder<ScopedCallback>;

  /** @throws {TypeError | RangeError} if an option or key is invalid, or if a participating route has no signing key */
  constructor(options: ServiceOptions = {}) {
    const { serviceName, maxHolds } = options;
    if (maxHolds !== undefined && !(Number.isInteger(maxHolds) && maxHolds >= 0)) {
      throw new RangeError(`maxHolds must be a whole number, 0 or more; got ${maxHolds}`);
    }
    if (maxHolds && !serviceName) {
      throw new TypeError(
        namedText(
          "holds-not-supported",
          "this service cannot hold transactions open, because it has no name; set serviceName, or remove " +
            "maxHolds",
        ),
      );
    }

    this.#routes = new Routes(options);
    this.#keys = loadSigningKeys(options.signingKeys);
    if (this.#routes.anyTakesPart && this.#keys.length === 0 && !application.isInTestMode) {
      throw new TypeError(
        namedText(
          "no-signing-key",
          "this service has no signing key, but a route takes part in transactions; set CONCORDAT_SIGNING_KEYS or the " +
            "signingKeys option to the value that its callers use. In a test, or a script that serves nothing, first " +
            "call enableTestMode() from concordat/testing",
        ),
      );
    }

    this.#maxTimeout = duration("maxTimeout", options.maxTimeout ?? MAX_TIMEOUT, MAX_TIMEOUT) + DEBUG_ALLOWANCE;
    this.#mayHold = maxHolds !== 0;
    if (serviceName) this.#holder = new Holder(serviceName, maxHolds, runRollbackCallbacks);
  }

  /**
   * Decides how to handle a request. Call this for every request, including OPTIONS requests and those without a
   * transaction, and await the result. The result is a promise only if the run uses holds, because the request may then
   * have to wait for the previous call to finish.
   *
   * Afterwards, remove `TRANSACTION_HEADER` from the request. Otherwise, a handler could forward it to another service
   * along with the other headers, and that service would prepare work that is never committed.
   */
  receive(head: RequestHead): IncomingRequest | Promise<IncomingRequest> {
    const route = this.#routeOf(head);
    const verified = this.#verify(head, route);
    if (!verified) return withoutTransaction(head, route, this.#rejections);
    if ("refusal" in verified) return this.#refuse(head, verified.refusal);

    // Check this before the route's options: OPTIONS must be able to end a hold that began on a POST-only route.
    const withoutHandler = this.#replyWithoutHandler(verified);
    if (withoutHandler) return withoutHandler.then(answered);

    if (!route.incoming) return this.#refuse(head, takesNoPart(head));

    const obstacle = verified.parameters.serializable && whyNotSerializable(route, `${head.method} ${head.path}`);
    if (obstacle) return this.#refuse(head, obstacle);

    return this.#modeOf(verified) === "holding" ? this.#admit(verified) : this.#join(verified);
  }

  /**
   * Returns a reply if the request ends one of this service's holds, or if its hold is open in another replica.
   * Otherwise, returns undefined.
   *
   * Call this method before any CORS or authentication middleware. `receive` also handles both kinds of request, but
   * such middleware could respond before `receive` is called.
   */
  intercept(head: RequestHead): Promise<Reply> | undefined {
    // Tickets have the form NAME@HOLDER.STEP. Skip headers without an "@", to avoid verifying every signature both here
    // and in `receive`.
    const hasTickets = head.header(TRANSACTION_HEADER)?.includes("@");
    const verified = hasTickets && this.#verify(head, this.#routeOf(head));
    return verified && "call" in verified && verified.ticket ? this.#replyWithoutHandler(verified) : undefined;
  }

  #refuse(head: RequestHead, why: Problem): IncomingRequest {
    this.#refusals.addRefusal(head.header(TRANSACTION_HEADER) ?? "", why);
    return answered(refusal(why));
  }

  #routeOf(head: RequestHead): Route {
    return this.#routes.find(head.effectiveMethod ?? head.method, head.path);
  }

  /** Verifies the transaction header. Returns undefined if there is none, or if the route ignores it. */
  #verify(head: RequestHead, route: Route): Verified | { refusal: Problem } | undefined {
    const header = head.header(TRANSACTION_HEADER);
    if (header === undefined || header === null) return undefined;

    if (hasDotSegment(head.path)) {
      const advice = 'send it without the segments "." and ".."';
      return {
        refusal: named(
          "route-not-enabled",
          `routers disagree about the path ${head.path}, so its route is unknown; ${advice}`,
        ),
      };
    }
    if (route.incoming === "ignore") return undefined;

    const verified = verifyRequest(this.#keys, head.method, header);
    if ("refusal" in verified) return verified;

    const { end, tickets } = verified.parameters;
    if (end && head.method !== "OPTIONS")
      return { refusal: named("invalid-header", "only an OPTIONS request can end a hold") };
    return { ...verified, head, route, ticket: this.#holder && tickets?.get(this.#holder.name) };
  }

  /** Returns "holding" if the request runs in a hold, and otherwise the reason why it does not. */
  #modeOf({ parameters, ticket }: Verified): HoldMode {
    if (!parameters.tickets) return "not asked";
    if (!this.#mayHold) return "turned off";

    // In its own outgoing calls, a service sends BUSY as its ticket. Receiving that value therefore indicates a cycle:
    // this service called another, which is now calling back. The first request still occupies the hold, so waiting for
    // the hold would deadlock.
    return ticket === BUSY ? "call-back" : "holding";
  }

  /** Replies without running a handler if the request ends a hold, or if its hold is in another replica. */
  #replyWithoutHandler(verified: Verified): Promise<Reply> | undefined {
    const { call, ticket, parameters } = verified;
    const holder = holderOf(ticket);

    // Only the holder has the open connection. Status 421 makes the sender try again, until the load balancer picks
    // that replica. A replica with holds disabled ignores tickets, unless it is asked to end a hold.
    const isElsewhere = holder && holder !== this.#holder?.id && (this.#mayHold || parameters.end);
    if (isElsewhere) {
      const headers = signed(call, `elsewhere ${this.#holder?.id}`);
      return Promise.resolve({
        ...reply(
          421,
          named("holder-unreachable", "another replica holds the work of this transaction; send the request again"),
          headers,
        ),
        holder,
      });
    }
    return parameters.end && this.#end(verified);
  }

  /** Prepares or drops a hold. The signature authorizes the request, and no application handler runs. */
  async #end(verified: Verified): Promise<Reply> {
    const hold = this.#find(verified);
    if (verified.parameters.end === "prepare") return this.#join(verified, hold).prepareHold(hold, verified.ticket);

    // The run may continue after the drop, and write a value based on data that was read in the hold. Once the hold is
    // rolled back, the database can no longer detect whether that write causes a lost update. The reply therefore lists
    // the affected databases, and the run must not write to them. If the list is unavailable, the run must fail.
    const reads = await hold?.drop({ needsReads: true });
    if (!reads) {
      const reason = named("hold-lost", "the hold has ended, but its reads are unknown");
      return reply(409, reason, signed(verified.call, formatReason("failed conflict lost-hold", reason)));
    }

    const value = formatReceipts({ words: ["none"], tickets: new Map(), readOnly: false, reads });
    return reply(200, "dropped", signed(verified.call, value));
  }

  /** Begins or continues a hold. */
  async #admit(verified: Verified): Promise<IncomingRequest> {
    const holder = this.#holder;
    const { call, ticket } = verified;
    if (holder?.stopping && !ticket) {
      return answered(
        reply(429, named("service-busy", "this replica is stopping; send the request again"), signed(call, "busy")),
      );
    }

    const found = this.#find(verified);
    const incoming = this.#join(verified, found);
    const { request } = incoming;
    try {
      if (!holder) {
        throw request.failures.fail(
          "rollback-only",
          named(
            "holds-not-supported",
            "this service cannot hold transactions open, because it has no name; give the middleware the serviceName " +
              "option, or maxHolds: 0 if no transaction calls it twice",
          ),
        );
      }

      // Fail if the ticket's hold has ended, for example after a timeout. Starting a new hold would silently lose the
      // work of the earlier calls.
      if (ticket && !found) throw request.failures.failConflict("lost-hold");

      await request.enterHold(found ?? new Hold(holder, request.name, request.remaining), ticket);
      return incoming;
    } catch (error) {
      return answered(await incoming.reject(error));
    }
  }

  #find({ parameters: { id, run }, ticket }: Verified): Hold<ScopedCallback> | undefined {
    return this.#holder?.find(`${id}:${run}`, ticket);
  }

  /** Creates the Request in which the handler will run. A call to an existing `hold` cannot outlast that hold. */
  #join(verified: Verified, hold?: Hold<ScopedCallback>): JoinedRequest {
    const { head, route, parameters, call } = verified;
    const holdMode = this.#modeOf(verified);
    const holder = holdMode === "holding" ? this.#holder : undefined;

    const request = new Request({
      ...parameters,
      timeout: Math.max(Math.min(parameters.timeout, hold?.remaining ?? this.#maxTimeout), 1),
      tickets: holder && new Map(parameters.tickets).set(holder.name, BUSY),
      holdMode,
      role: "service",
      signingKey: this.#keys[0],
      isolation: parameters.end ? undefined : route.isolation,
      independent: route.independent,
      readWaits: route.readWaits,
      hasSafeMethod: hasSafeMethod(head),
    });

    const span = startSpan("concordat.request", (name) => head.header(name));
    return new JoinedRequest(request, call, head, route, span, this.#holder);
  }
}

function takesNoPart({ method, effectiveMethod = method, path }: RequestHead): Problem {
  const advice =
    'list it in the routes option with incoming: "require", or call it as outside work if it may commit independently';
  return named("route-not-enabled", `${effectiveMethod} ${path} does not accept transactions; ${advice}`);
}

/** In test mode, lets a test client's request run directly in the test's transaction, if the route allows it. */
function joinTest(run: Request, head: RequestHead, route: Route): IncomingRequest {
  if (!route.incoming) return answered(refusal(takesNoPart(head)));

  const obstacle = run.serializable && whyNotSerializable(route, `${head.method} ${head.path}`);
  if (obstacle) return answered(refusal(obstacle));

  const { isolation } = route;
  if (isolation && (!run.isolation || isStricter(isolation, run.isolation))) run.setIsolation(isolation);
  return new RequestFromTest(run);
}

/** Handles a request that has no transaction header, or whose route ignores the header. */
function withoutTransaction(head: RequestHead, route: Route, rejections: RejectionLog): IncomingRequest {
  // If the middleware is installed twice, the outer instance has already joined the transaction and removed the header.
  // Treating the request as ordinary would let the handler commit outside the transaction.
  const outer = current();
  if (outer?.role === "service" && !outer.ended) {
    return answered(reply(500, outer.failures.fail("rollback-only", INSTALLED_TWICE).message));
  }

  if (outer?.role === "test" && !outer.ended && route.incoming !== "ignore") return joinTest(outer, head, route);

  const survey = surveyFile();
  if (survey && route.incoming !== "ignore") return new SurveyedRequest(survey, head, route);

  // Do not enforce "require" in test mode. Calls carry no transaction header in that mode, so the route would be
  // impossible to test.
  if (route.incoming !== "require" || application.isInTestMode) {
    // A request that a run makes within this process would wait for that run.
    const mayWait = route.readWaits && !hasSafeMethod(head) && !isEnclosed() && (!outer || outer.ended);
    return new OrdinaryRequest(undefined, mayWait ? new OrdinaryWaits() : undefined);
  }

  rejections.add(head.effectiveMethod ?? head.method, head.path);
  return answered(
    reply(
      400,
      named("transaction-required", "this route requires a transaction; call it with the Concordat-Transaction header"),
    ),
  );
}

function runRollbackCallbacks(callbacks: ScopedCallback[], run: string): void {
  trackCallbacks(runCallbacks(callbacks, "rollback", `run ${run}`));
}

const hasSafeMethod = ({ method }: RequestHead) => method === "GET" || method === "HEAD";
const answered = (reply: Reply) => new OrdinaryRequest(reply);
const signed = (call: CallSignature, value: string) => transactionHeaders(signResponse(call, value));
