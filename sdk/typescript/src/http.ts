// A service on the requests and responses of node:http, which Express, Fastify and Koa all use.

import { AsyncLocalStorage } from "node:async_hooks";
import type { IncomingMessage, ServerResponse } from "node:http";
import { type IncomingRequest, isActive, type RouteOptions, type Service, TRANSACTION_HEADER } from "./adapter.js";
import { holdResponse } from "./held-response.js";

// A registered symbol, so that a second copy of this library does not join the same request again.
const INCOMING = Symbol.for("concordat.incoming");
type Message = IncomingMessage & { [INCOMING]?: IncomingRequest };

/** Returns the request that `serve` has begun, for example to report an exception with `fail`. */
export function incomingOf(req: IncomingMessage): IncomingRequest | undefined {
  return (req as Message)[INCOMING];
}

/**
 * Runs a handler in the transaction of its caller, or as local work if there is none. It answers a header that it cannot
 * verify with status 403, without running the handler. If the handler throws or rejects, so does this function.
 *
 * In a transaction, it holds the response until that is ended. If the status is below 400, it prepares the handler's
 * work and adds the receipts. Otherwise, and after a disconnection or the timeout, it rolls back. If the work cannot
 * commit, it replaces a successful response by status 409 or 500. A handler that flushes or writes more than 1 MiB is
 * prepared at that moment, and its later statements fail.
 *
 * A second call for the same request only applies the options of the route.
 *
 * @example
 * koa.use((ctx, next) => serve(service, ctx.req, ctx.res, next));
 */
export async function serve(
  service: Service,
  req: IncomingMessage,
  res: ServerResponse,
  handler: () => unknown,
  route: RouteOptions = {},
): Promise<void> {
  const begun = incomingOf(req);
  begun?.configure(route);
  const incoming = begun ?? begin(service, req, res, route);

  if (incoming.rejection) {
    const { status, headers, body } = incoming.rejection;
    res.writeHead(status, headers).end(body);
    return;
  }

  // Since the first call, a middleware may have begun a transaction of its own around an ordinary request.
  const keepsContext = begun && !begun.joined;
  try {
    await (keepsContext ? handler() : incoming.run(handler));
  } catch (error) {
    incoming.fail();
    throw error;
  }
}

function begin(service: Service, req: Message, res: ServerResponse, route: RouteOptions): IncomingRequest {
  const incoming = service.receive(req.method ?? "", req.headers[TRANSACTION_HEADER]?.toString(), route);
  req[INCOMING] = incoming;

  bindEvents(incoming, req);
  if (incoming.joined) holdResponse(incoming, res);
  return incoming;
}

/** A body parser continues from the events of req, which would have the context of the socket. */
function bindEvents(incoming: IncomingRequest, req: IncomingMessage): void {
  // A handler may begin its own transaction and listen inside it. Those listeners must not count as local work.
  const transactions = new Map<unknown, IncomingRequest["run"]>();
  req.on("newListener", (event) => {
    if (!incoming.joined && isActive()) transactions.set(event, AsyncLocalStorage.snapshot());
  });

  const emit = req.emit.bind(req) as (...args: unknown[]) => boolean;
  req.emit = (event: unknown, ...args: unknown[]) => {
    if (event === "newListener") return emit(event, ...args);

    const run = transactions.get(event) ?? incoming.run.bind(incoming);
    return run(() => emit(event, ...args));
  };
}
