// An example adapter for Hono, a framework built on the Fetch standard's Request and Response.

import { type Reply, Service, type ServiceOptions, TRANSACTION_HEADER } from "concordat/adapter";
import type { MiddlewareHandler } from "hono";

const toResponse = ({ body, status, headers }: Reply) => new Response(body, { status, headers });

/** Register this first: before CORS, authentication, and any middleware that changes a response's status. */
export function middleware(options?: ServiceOptions): MiddlewareHandler {
  const service = new Service(options);

  return async (c, next) => {
    const incoming = await service.receive(c.req);
    if (incoming.reply) return toResponse(incoming.reply);
    c.req.raw.headers.delete(TRANSACTION_HEADER);

    const { signal } = c.req.raw;
    signal.addEventListener("abort", () => incoming.cancel(signal.reason));

    try {
      await incoming.run(next);
    } catch (error) {
      incoming.cancel(error);
      throw error;
    }
    if (c.error) incoming.fail(); // Hono's error handler has already produced a response

    const { headers, replacement } = await incoming.finish(c.res.status);
    if (replacement) {
      c.res = undefined; // otherwise Hono would keep the handler's headers
      c.res = toResponse(replacement);
    }
    for (const [name, value] of Object.entries(headers)) c.header(name, value);
  };
}
