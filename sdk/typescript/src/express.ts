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
      if (incomingOf(req)?.joined) watchErrors(req);
      next();
    };
    serve(service, req, res, handler, options).catch(next);
  };
}

type Router = { stack?: object[] };
const watchedLayers = new WeakSet<object>();

/**
 * An error handler may answer with a redirect or 200, and the half-done work of the failed handler must not commit.
 * Most versions of Express have no hook for errors, so this observes the private method that passes one to a handler.
 */
function watchErrors(req: IncomingMessage & { app?: { _router?: Router; router?: Router } }): void {
  if (!req.app) return; // another framework uses this middleware

  // The first of each two names is that of Express 4.
  const layer = Object.getPrototypeOf((req.app._router ?? req.app.router)?.stack?.[0] ?? {});
  const method = ["handle_error", "handleError"].find((name) => name in layer);
  if (!method)
    throw new TypeError("concordat cannot see the errors of this version of Express; install version 4 or 5");
  if (watchedLayers.has(layer)) return;

  watchedLayers.add(layer);
  const handleError = layer[method];
  layer[method] = function (this: unknown, error: unknown, failed: IncomingMessage, ...rest: unknown[]) {
    incomingOf(failed)?.fail();
    return handleError.call(this, error, failed, ...rest);
  };
}
