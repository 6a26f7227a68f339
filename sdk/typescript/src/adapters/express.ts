// The Express adapter. http.ts does most of the work, and this file adds two things that need Express internals.
//
// First, it detects exceptions in handlers, so that a failed handler's writes never commit. Second, it supports holds,
// in which the service keeps its database transaction open between calls. The caller ends a hold with an OPTIONS
// request, which must reach the library before any CORS or authentication middleware can respond.

import type { IncomingMessage, ServerResponse } from "node:http";
import { Service, type ServiceOptions } from "../adapter.js";
import { incomingOf, intercept, serve } from "./http.js";
import { watchNestExceptions } from "./nest.js";
import { unsupportedVersion } from "./versions.js";

export type Middleware = (req: IncomingMessage, res: ServerResponse, next: (error?: unknown) => void) => void;

/** The Express internals that this file uses. Express 4 has `_router`, and Express 5 has `router`. */
interface App {
  use(path: unknown, middleware: Middleware): App;
  _router?: { stack?: object[] };
  router?: { stack?: object[] };
}

/**
 * Returns Express middleware that lets the configured routes join their callers' transactions. Add it once, before your
 * routes. See `serve` in `concordat/http` for how requests are handled.
 *
 * If you set `serviceName`, add the middleware with `app.use` on the outermost application. A request that ends a hold
 * is then handled before any other middleware runs, even CORS or authentication middleware that was added earlier.
 *
 * @throws {TypeError | RangeError} if an option or key is invalid, or the Express or NestJS version is not supported
 */
export function middleware(options: ServiceOptions = {}): Middleware {
  const service = new Service(options);

  const handle: Middleware = (req: IncomingMessage & { app?: App }, res, next) => {
    const handler = () => {
      // The application may use a different copy of Express from the one that was patched at startup.
      if (req.app && incomingOf(req)?.joined) watchErrors(req.app);
      if (incomingOf(req)?.joined) watchNestExceptions();
      next();
    };
    serve(service, req, res, handler).catch(next);
  };

  // Patch Express now, so that an unsupported version fails at startup. The class to patch is private, and can be
  // reached only through an application, so create a throwaway one.
  const probe = installedExpress()?.().use("/", handle);
  if (probe) watchErrors(probe);
  watchNestExceptions();
  if (!options.serviceName) return handle;

  // Only a named service can have holds. Add a second middleware for the requests that end them, and move it from the
  // end of the application's stack to the front.
  return onMount(handle, (app, path) => {
    app.use(path, (req, res, next) => intercept(service, req, res)?.catch(next) ?? next());
    const layers = layersOf(app);
    layers.unshift(...layers.splice(-1));
  });
}

/** Loads Express if it is installed. Frameworks such as Connect can use this middleware without it. */
function installedExpress(): (() => App) | undefined {
  try {
    return require("express");
  } catch {
    return undefined;
  }
}

/**
 * Calls `mounted` when the middleware is added to an application. This works because `app.use` treats any function with
 * `handle` and `set` as a sub-application, and notifies it when it is mounted.
 */
function onMount(handle: Middleware, mounted: (app: App, path: unknown) => void): Middleware {
  return Object.assign(handle, {
    handle,
    set() {},
    emit(this: { mountpath: unknown }, _event: "mount", app: App) {
      mounted(app, this.mountpath);
    },
  });
}

const watchedLayers = new WeakSet<object>();

/** Returns the application's middleware stack. Express calls each entry a layer. */
function layersOf(app: App): object[] {
  const layers = (app._router ?? app.router)?.stack;
  if (!layers?.length) throw unsupportedVersion("express");
  return layers;
}

/**
 * Detects errors thrown by handlers. An error handler may respond with a redirect or status 200, but the failed
 * handler's partial work must not commit. Most Express versions have no hook for this, so patch the private method that
 * dispatches errors.
 */
function watchErrors(app: App): void {
  const layer = Object.getPrototypeOf(layersOf(app)[0]);
  const method = ["handle_error", "handleError"].find((name) => layer[name]); // in Express 4 and 5
  if (!method) throw unsupportedVersion("express");
  if (watchedLayers.has(layer)) return;

  watchedLayers.add(layer);
  const handleError = layer[method];
  layer[method] = function (this: unknown, error: unknown, failed: IncomingMessage, ...rest: unknown[]) {
    incomingOf(failed)?.fail();
    return handleError.call(this, error, failed, ...rest);
  };
}
