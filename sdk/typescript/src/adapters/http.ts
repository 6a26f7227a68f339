// A service on the requests and responses of node:http, which Express, Fastify and Koa all use.
// Like concordat/adapter, this API is unstable: a minor release may change it.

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
import { bufferResponse } from "./nodehttp/response.js";
import { listenForWorkers, passToWorker } from "./nodehttp/workers.js";

// A registered symbol, so that a second copy of this library does not join the same request again.
const INCOMING = Symbol.for("concordat.incoming");
type Message = IncomingMessage & { [INCOMING]?: IncomingRequest };

/** The service that has begun each request. A router that rewrites the URL may pass the request to it again. */
const services = new WeakMap<IncomingRequest, Service>();

/** Returns the request that `serve` has begun, for example to report an exception with `fail`. */
export function incomingOf(req: IncomingMessage): IncomingRequest | undefined {
  return (req as Message)[INCOMING];
}

/**
 * Runs a handler in the transaction of its caller, or as outside work if there is none. It answers status 403, without
 * running the handler, if it cannot verify the header or the route takes no part. If the handler throws or rejects, so
 * does this function.
 *
 * In a transaction, it buffers the response until that is ended. If the status is below 400, it prepares the handler's
 * work and adds the receipts. Otherwise, and after a disconnection or the timeout, it rolls back. If the work cannot
 * commit, it replaces a successful response by status 409 or 500. A handler that flushes or writes more than 1 MiB is
 * prepared at that moment, and its later statements fail.
 *
 * The handler does not see the transaction's header, and a response in a transaction has `Cache-Control: no-store`.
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
  const begun = incomingOf(req);

  // The first service has admitted the request, so the routes and keys of a second could not apply.
  if (begun?.joined && services.get(begun) !== service) {
    begun.run(setRollbackOnly);
    const body = "the Concordat middleware is installed twice; keep one, and name all routes in its option routes\n";
    return send({ status: 500, headers: { "content-type": "text/plain; charset=utf-8" }, body }, req, res);
  }

  // An ordinary request goes on in the same tick, as it would without this library.
  const received = begun?.joined ? begun : service.receive(headOf(req));
  const incoming = received instanceof Promise ? await received : received;
  if (incoming.reply) return send(incoming.reply, req, res);
  if (!begun) {
    services.set(incoming, service);
    attach(incoming, req, res);
  }

  try {
    // Since the first call, a middleware may have begun a transaction of its own around an ordinary request.
    await (begun && !begun.joined ? handler() : incoming.run(handler));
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

/** Express's method-override and its routers change the method and the URL, and keep the originals. */
function headOf(req: IncomingMessage & { originalMethod?: string; originalUrl?: string }): RequestHead {
  return {
    method: req.originalMethod ?? req.method ?? "",
    effectiveMethod: req.method,
    path: (req.originalUrl ?? req.url ?? "").replace(/[?#].*/s, ""),
    header: (name) => req.headers[name]?.toString(),
  };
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
  hideHeader(req);
  bindEvents(incoming, req);
  if (incoming.joined) bufferResponse(incoming, res);
  if (incoming.holder) listenForWorkers(req, incoming.holder);
}

/** If a handler passed the header on, as a proxy does, the next service would prepare work that nobody commits. */
function hideHeader(req: IncomingMessage): void {
  if (req.headers[TRANSACTION_HEADER] === undefined) return;

  // Node computes these two from rawHeaders when they are first read, so that must happen before it changes.
  delete req.headers[TRANSACTION_HEADER];
  delete req.headersDistinct?.[TRANSACTION_HEADER];

  const raw = req.rawHeaders ?? [];
  for (let i = raw.length - 2; i >= 0; i -= 2) {
    if (raw[i]?.toLowerCase() === TRANSACTION_HEADER) raw.splice(i, 2);
  }
}

/** A body parser continues from the events of req, which would have the context of the socket. */
function bindEvents(incoming: IncomingRequest, req: IncomingMessage): void {
  // A handler may begin its own transaction and listen inside it. Those listeners must not count as outside work.
  const transactions = new Map<unknown, IncomingRequest["run"]>();
  req.on("newListener", (event) => {
    if (!incoming.joined && inTransaction()) transactions.set(event, AsyncLocalStorage.snapshot());
  });

  const emit = req.emit.bind(req) as (...args: unknown[]) => boolean;
  req.emit = (event: unknown, ...args: unknown[]) => {
    if (event === "newListener") return emit(event, ...args);

    const run = transactions.get(event) ?? incoming.run.bind(incoming);
    return run(() => emit(event, ...args));
  };
}
