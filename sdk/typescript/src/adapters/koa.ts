import type { IncomingMessage, ServerResponse } from "node:http";
import { Service, type ServiceOptions } from "../adapter.js";
import { intercept, serve } from "./http.js";

type Middleware = (ctx: { req: IncomingMessage; res: ServerResponse }, next: () => Promise<unknown>) => unknown;

/**
 * Installs Koa middleware that lets the configured routes join their callers' transactions. Call this before adding
 * your routes. See `serve` in `concordat/http` for how requests are handled.
 *
 * If the service keeps a database transaction open between calls (a hold), the caller ends it with an OPTIONS request.
 * That request is handled ahead of all other middleware, including any that was added earlier.
 *
 * @throws {TypeError | RangeError} if an option or key is invalid
 */
export function install(app: { middleware: unknown[] }, options: ServiceOptions = {}): void {
  const service = new Service(options);
  const first: Middleware = ({ req, res }, next) => intercept(service, req, res) ?? next();
  const join: Middleware = ({ req, res }, next) => serve(service, req, res, next);

  app.middleware.unshift(first);
  app.middleware.push(join);
}
