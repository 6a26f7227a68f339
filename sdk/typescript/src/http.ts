// A service on the requests and responses of node:http, which Express, Fastify and Koa all use.

import { AsyncLocalStorage } from "node:async_hooks";
import type { IncomingMessage, ServerResponse } from "node:http";
import { finished } from "node:stream/promises";
import {
  type IncomingRequest,
  isActive,
  type Reply,
  type RequestHead,
  type RouteOptions,
  type Service,
} from "./adapter.js";
import { bufferResponse } from "./buffered-response.js";
import { listenForWorkers, passToWorker } from "./workers.js";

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
 * In a transaction, it buffers the response until that is ended. If the status is below 400, it prepares the handler's
 * work and adds the receipts. Otherwise, and after a disconnection or the timeout, it rolls back. If the work cannot
 * commit, it replaces a successful response by status 409 or 500. A handler that flushes or writes more than 1 MiB is
 * prepared at that moment, and its later statements fail.
 *
 * A second call for the same request only applies the options of the route.
 *
 * @example
 * http.createServer((req, res) => serve(service, req, res, () => handler(req, res)).catch(() => res.destroy()));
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

  // An ordinary request goes on in the same tick, as it would without this library.
  const received = begun ?? service.receive(headOf(req), route);
  const incoming = received instanceof Promise ? await received : received;
  if (incoming.reply) return send(incoming.reply, req, res);
  if (!begun) attach(incoming, req, res);

  // Since the first call, a middleware may have begun a transaction of its own around an ordinary request.
  const keepsContext = begun && !begun.joined;
  try {
    await (keepsContext ? handler() : incoming.run(handler));
  } catch (error) {
    incoming.fail();
    throw error;
  }
}

/**
 * Answers a request that ends a hold or belongs to another replica, and returns undefined for all others. `serve` does
 * that too, but CORS or authentication before it would answer first. So call this before all other middleware.
 */
export function intercept(service: Service, req: IncomingMessage, res: ServerResponse): Promise<void> | undefined {
  return service.intercept(headOf(req))?.then((reply) => send(reply, req, res));
}

function headOf(req: IncomingMessage): RequestHead {
  return { method: req.method ?? "", header: (name) => req.headers[name]?.toString() };
}

async function send(
  { status, headers, body, holder }: Reply,
  req: IncomingMessage,
  res: ServerResponse,
): Promise<void> {
  if (holder && (await passToWorker(req, res, holder))) return;

  // The sender must see this answer to try again, and may get a broken connection instead while it is still writing.
  const willBeSentAgain = status === 421 || status === 429;
  if (willBeSentAgain) await finished(req.resume()).catch(() => {});

  res.writeHead(status, headers).end(body);
}

function attach(incoming: IncomingRequest, req: Message, res: ServerResponse): void {
  req[INCOMING] = incoming;
  bindEvents(incoming, req);
  if (incoming.joined) bufferResponse(incoming, res);
  if (incoming.holder) listenForWorkers(req, incoming.holder);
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
