import type { FastifyPluginAsync } from "fastify";
import { type RouteOptions, Service, type ServiceOptions, waitForCallbacks } from "./adapter.js";
import { incomingOf, serve } from "./http.js";

declare module "fastify" {
  interface FastifyContextConfig {
    /** Overrides the options of Concordat's plugin for this route. */
    concordat?: RouteOptions;
  }
}

/**
 * Lets all routes take part in their callers' transactions, as `serve` of `concordat/http` describes. A route overrides
 * the options with `{ config: { concordat: { … } } }`. Closing the server waits for the callbacks of `afterCommit`.
 */
export const plugin: FastifyPluginAsync<ServiceOptions> = async (fastify, options) => {
  const service = new Service(options);

  fastify.addHook("onRequest", (request, reply, done) => {
    const route = { ...options, ...request.routeOptions.config.concordat };
    serve(service, request.raw, reply.raw, done, route).catch(done);
  });
  fastify.addHook("onError", (request, _reply, _error, done) => {
    incomingOf(request.raw)?.fail();
    done();
  });
  fastify.addHook("onClose", () => waitForCallbacks());
};

// As fastify-plugin does: the hooks apply outside the plugin too.
Object.assign(plugin, { [Symbol.for("skip-override")]: true, [Symbol.for("fastify.display-name")]: "concordat" });
