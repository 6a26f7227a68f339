import type { FastifyInstance, FastifyPluginAsync } from "fastify";
import { type RouteOptions, Service, type ServiceOptions, waitForCallbacks } from "./adapter.js";
import { incomingOf, intercept, serve } from "./http.js";
import { checkVersion } from "./versions.js";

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
  checkVersion("fastify", fastify.version);
  const service = new Service(options);
  if (options.serviceName) interceptFirst(fastify, service);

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

/** Earlier hooks, such as those for CORS and authentication, would answer the OPTIONS request that ends a hold. */
function interceptFirst({ server, prefix }: FastifyInstance, service: Service): void {
  const listeners = server.listeners("request");
  const base = prefix.replace(/\/?$/, "/");

  server.removeAllListeners("request").on("request", (req, res) => {
    const isBelowPrefix = `${req.url?.split("?")[0]}/`.startsWith(base);
    const answered = isBelowPrefix && intercept(service, req, res);

    if (answered) answered.catch((error) => res.destroy(error));
    else for (const listener of listeners) listener.call(server, req, res);
  });
}

// As fastify-plugin does: the hooks apply outside the plugin too.
Object.assign(plugin, { [Symbol.for("skip-override")]: true, [Symbol.for("fastify.display-name")]: "concordat" });
