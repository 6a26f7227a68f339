// The Fastify adapter, which calls http.ts from Fastify's request hooks.
//
// A service with a `serviceName` supports holds: it can keep its database transaction open between calls. The
// caller ends a hold with an OPTIONS request, and the plugin handles that request before Fastify sees it.

import type { FastifyInstance, FastifyPluginAsync } from "fastify";
import { Service, type ServiceOptions, waitForCallbacks } from "../adapter.js";
import { incomingOf, intercept, serve } from "./http.js";
import { watchNestExceptions } from "./nest.js";
import { checkVersion } from "./versions.js";

/**
 * A Fastify plugin that lets the configured routes join their callers' transactions. See `serve` in `concordat/http`
 * for how requests are handled. Closing the server waits for pending `afterCommit` callbacks.
 */
export const plugin: FastifyPluginAsync<ServiceOptions> = async (fastify, options) => {
  checkVersion("fastify", fastify.version);
  const service = new Service(options);
  watchNestExceptions();
  if (options.serviceName) interceptFirst(fastify, service);

  fastify.addHook("onRequest", (request, reply, done) => {
    const handler = () => {
      const incoming = incomingOf(request.raw);
      if (incoming?.joined) {
        // Identify the route, so that each warning is logged once per route.
        incoming.matched = request.routeOptions.config;
        watchNestExceptions();
      }
      done();
    };
    serve(service, request.raw, reply.raw, handler).catch(done);
  });

  // A handler that threw must not commit its partial writes, even if an error handler responds with status 200.
  fastify.addHook("onError", (request, _reply, _error, done) => {
    incomingOf(request.raw)?.fail();
    done();
  });
  fastify.addHook("onClose", () => waitForCallbacks());
};

/** Intercepts the OPTIONS request that ends a hold, which Fastify's CORS or auth hooks would otherwise answer. */
function interceptFirst({ server, prefix }: FastifyInstance, service: Service): void {
  const listeners = server.rawListeners("request");
  const base = prefix.replace(/\/?$/, "/");

  server.removeAllListeners("request").on("request", (req, res) => {
    const isBelowPrefix = `${req.url?.split("?")[0]}/`.startsWith(base);
    const answered = isBelowPrefix && intercept(service, req, res);

    if (answered) answered.catch((error) => res.destroy(error));
    else for (const listener of listeners) listener.call(server, req, res);
  });
}

// Disable encapsulation, as fastify-plugin does, so that the hooks also apply to routes outside this plugin.
Object.assign(plugin, { [Symbol.for("skip-override")]: true, [Symbol.for("fastify.display-name")]: "concordat" });
