// Serves transactional requests on top of node:http, which Express, Fastify and Koa all use. Like concordat/adapter,
// this API is unstable and may change in any release.
//
// A service must prepare its database work before it responds, because the proof (the receipts) travels in a response
// header. `serve` therefore runs the handler in the caller's transaction and buffers its response. If the caller asked
// for a hold, the work stays open for further calls to the same replica, until an OPTIONS request ends it.

import { AsyncLocalStorage } from "node:async_hooks";
import type { IncomingMessage, ServerResponse } from "node:http";
import { finished } from "node:stream/promises";
import {
  type IncomingRequest,
  inTransaction,
  type Reply,
  type RequestHead,
  type Service,
  setRollbackOnly,
  TRANSACTION_HEADER,
} from "../adapter.js";
import { named } from "../wire/errors.js";
import { bufferResponse } from "./nodehttp/response.js";
import { listenForWorkers, passToWorker } from "./nodehttp/workers.js";

// A registered symbol, so that a second copy of this library does not join the same request again.
const INCOMING = Symbol.for("concordat.incoming");
type Message = IncomingMessage & { [INCOMING]?: IncomingRequest };

/** The Service that joined each request. A request may reach `serve` again after a router rewrites its URL. */
const services = new WeakMap<IncomingRequest, Service>();

/** Returns the IncomingRequest that `serve` created for `req`, for example to report an exception with `fail`. */
export function incomingOf(req: IncomingMessage): IncomingRequest | undefined {
  return (req as Message)[INCOMING];
}

/**
 * Runs a handler in its caller's transaction, or as outside work if there is none. If the transaction header is invalid
 * or the route does not accept transactions, responds with status 403 instead. If the handler throws or rejects, this
 * function rejects too.
 *
 * In a transaction, the response is buffered until the handler ends it. If the status is below 400, the work is
 * prepared and the receipts are added to the response. Otherwise, or after a disconnect or timeout, the work is rolled
 * back. If the work cannot commit, a successful response is replaced with status 409 or 500. If the handler flushes its
 * headers or writes more than 1 MiB, its work is prepared at that point, and any later statement fails.
 *
 * The transaction header is hidden from the handler, and responses in a transaction get `Cache-Control: no-store`.
 *
 * @example
 * http.createServer((req, res) => serve(service, req, res, () => handler(req, res)).catch(() => res.destroy()));
 */
export async function serve(
  service: Service,
  req: IncomingMessage,
  res: ServerResponse,
  handler: () => unknown,
): Promise<void> {
  // A request can get here twice, for example after a router has rewritten its URL.
  const begun = incomingOf(req);

  // Fail if another Service has already admitted the request, because it is too late to enforce this Service's route
  // options and signing keys.
  if (begun?.joined && services.get(begun) !== service) {
    begun.run(setRollbackOnly);
    const body = `${named("middleware-twice", "the Concordat middleware is installed twice; keep one, and list all routes in its routes option")}\n`;
    return send({ status: 500, headers: { "content-type": "text/plain; charset=utf-8" }, body }, req, res);
  }

  // Skip the await for an ordinary request, so that it continues in the same tick, as it would without this library.
  const received = begun?.joined ? begun : service.receive(headOf(req));
  const incoming = received instanceof Promise ? await received : received;
  if (incoming.reply) return send(incoming.reply, req, res);
  if (incoming.joined) services.set(incoming, service);
  if (!begun) attach(incoming, req, res);
  if (!begun && !incoming.joined && req.method !== "GET") {
    res.once("finish", () => incoming.finish(res.statusCode)); // the reads of work that outlives it do not wait
  }

  try {
    // If an ordinary request gets here a second time, keep its current async context, because middleware may have
    // started a transaction in the meantime.
    const result = begun && !begun.joined ? handler() : incoming.run(handler);
    if (result) await result; // awaiting nothing would cost every request two promises
  } catch (error) {
    incoming.fail();
    throw error;
  }
}

/**
 * Responds to two kinds of request that need no handler:
 *
 * - The OPTIONS request that ends a hold.
 * - A call that has reached the wrong replica, because its hold is open in a different one.
 *
 * Returns undefined for any other request.
 *
 * Call this before all other middleware. `serve` handles these requests too, but CORS or authentication middleware in
 * front of it would respond first.
 */
export function intercept(service: Service, req: IncomingMessage, res: ServerResponse): Promise<void> | undefined {
  return service.intercept(headOf(req))?.then((reply) => send(reply, req, res));
}

/** Express's method-override and routers rewrite `method` and `url`, so use the saved originals where needed. */
function headOf(req: IncomingMessage & { originalMethod?: string; originalUrl?: string }): RequestHead {
  return {
    method: req.originalMethod ?? req.method ?? "",
    effectiveMethod: req.method,
    path: (req.originalUrl ?? req.url ?? "").replace(/[?#].*/s, ""),
    header: (name) => req.headers[name]?.toString(),
  };
}

/** Sends a reply that the library has generated in place of the handler's response. */
async function send(
  { status, headers, body, holder }: Reply,
  req: IncomingMessage,
  res: ServerResponse,
): Promise<void> {
  // `holder` names the process that has this call's hold. If it is a worker of the same server, forward the call.
  if (holder && (await passToWorker(req, res, holder))) return;

  // Statuses 421 (wrong replica) and 429 (busy) ask the sender to try again. Drain the request body first, because a
  // sender that is still writing might otherwise get a broken connection instead of this response.
  const willBeSentAgain = status === 421 || status === 429;
  if (willBeSentAgain) await finished(req.resume()).catch(() => {});

  res.writeHead(status, headers).end(body);
}

/** Sets up a request and its response before the handler first sees them. */
function attach(incoming: IncomingRequest, req: Message, res: ServerResponse): void {
  req[INCOMING] = incoming;
  hideHeader(req);
  bindEvents(incoming, req);
  if (incoming.joined) bufferResponse(incoming, res);
  if (incoming.holder) listenForWorkers(req, incoming.holder);
}

/**
 * Removes the transaction header. If a handler forwarded it, the next service would prepare work that is never
 * committed.
 */
function hideHeader(req: IncomingMessage): void {
  if (req.headers[TRANSACTION_HEADER] === undefined) return;

  // Node builds these two objects lazily from rawHeaders, so access them before rawHeaders is modified.
  delete req.headers[TRANSACTION_HEADER];
  delete req.headersDistinct?.[TRANSACTION_HEADER];

  const raw = req.rawHeaders ?? [];
  for (let i = raw.length - 2; i >= 0; i -= 2) {
    if (raw[i]?.toLowerCase() === TRANSACTION_HEADER) raw.splice(i, 2);
  }
}

/** Emits the events of `req` in the request's context. Body parsers would otherwise resume in the socket's context. */
function bindEvents(incoming: IncomingRequest, req: IncomingMessage): void {
  // A handler may start its own transaction and add listeners inside it. Those listeners must run in that transaction.
  const transactions = new Map<unknown, IncomingRequest["run"]>();
  req.on("newListener", (event) => {
    if (!incoming.joined && inTransaction()) transactions.set(event, AsyncLocalStorage.snapshot());
  });

  const emit = req.emit.bind(req) as (...args: unknown[]) => boolean;
  const emitInContext = (event: unknown, ...args: unknown[]) => {
    if (event === "newListener") return emit(event, ...args);

    const run = transactions.get(event) ?? incoming.run.bind(incoming);
    return run(() => emit(event, ...args));
  };

  // V8 allocates a function literal that is assigned directly to a property in the old generation. Such a function
  // would keep each request in memory until the next full garbage collection.
  req.emit = emitInContext;
}
