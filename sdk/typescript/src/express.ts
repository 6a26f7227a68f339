import { subscribe } from "node:diagnostics_channel";
import type { IncomingMessage, ServerResponse } from "node:http";
import { Service, type ServiceOptions } from "./adapter.js";
import { incomingOf, serve } from "./http.js";

export type Middleware = (req: IncomingMessage, res: ServerResponse, next: (error?: unknown) => void) => void;

/**
 * Lets the routes after it take part in their callers' transactions, as `serve` of `concordat/http` describes.
 *
 * Use it again on a route to override `incoming`, `isolation` or `allowNoWork`. Express runs middleware in order, so a
 * request that the first one rejects never gets there: put such an exception, with its route, before the general one.
 *
 * @throws {TypeError | RangeError} for an invalid option or key
 */
export function middleware(options: ServiceOptions = {}): Middleware {
  const service = new Service(options);

  return (req, res, next) => {
    const handler = () => {
      if (incomingOf(req)?.joined) watchErrors();
      next();
    };
    serve(service, req, res, handler, options).catch(next);
  };
}

/**
 * Keeps a failed handler from committing if an error handler answers with a status below 400. Put it before your own
 * error handlers. It is needed only with an Express that does not publish errors on its diagnostics channel, such as 4.
 */
export function reportErrors(
  error: unknown,
  req: IncomingMessage,
  _res: ServerResponse,
  next: (error: unknown) => void,
): void {
  incomingOf(req)?.fail();
  next(error);
}

let watching = false;

/** A subscriber makes Express trace every request, so this waits for the first transaction. */
function watchErrors(): void {
  if (watching) return;
  watching = true;
  subscribe("tracing:express.router.request:error", (message) => {
    incomingOf((message as { req: IncomingMessage }).req)?.fail();
  });
}
