import type { IncomingMessage, ServerResponse } from "node:http";
import { Service, type ServiceOptions } from "../adapter.js";
import { intercept, serve } from "./http.js";

type Middleware = (ctx: { req: IncomingMessage; res: ServerResponse }, next: () => Promise<unknown>) => unknown;

/**
 * Lets the routes that the options name take part in their callers' transactions, as `serve` of `concordat/http`
 * describes. Call it before adding them. The requests that end a hold are answered before all middleware, also earlier one.
 *
 * @throws {TypeError | RangeError} for an invalid option or key
 */
export function install(app: { middleware: unknown[] }, options: ServiceOptions = {}): void {
  const service = new Service(options);
  const first: Middleware = ({ req, res }, next) => intercept(service, req, res) ?? next();
  const join: Middleware = ({ req, res }, next) => serve(service, req, res, next);

  app.middleware.unshift(first);
  app.middleware.push(join);
}
