// Tells the library when a NestJS handler throws, so that the handler's writes are rolled back. NestJS catches
// exceptions itself, so the error hooks of the Express and Fastify adapters never see them.

import type { IncomingMessage } from "node:http";
import { incomingOf } from "./http.js";
import { isInstalled, unsupportedVersion } from "./versions.js";
import { markWrapped } from "./wrapped.js";

/** The arguments of the failed handler. With Fastify, the node:http request is in `raw`. */
interface Host {
  getArgByIndex(index: 0): (IncomingMessage & { raw?: IncomingMessage }) | undefined;
}

/** The internal NestJS class that passes exceptions to the application's filters. */
interface ExceptionsHandler {
  next?(exception: unknown, host: Host): unknown;
}

/** Caches NestJS's exception handler, because looking it up is slow. */
let installed: { handler?: ExceptionsHandler } | undefined;

/**
 * Detects exceptions before NestJS's filters handle them. A filter may respond with a redirect or status 200, but the
 * failed handler's partial work must not commit. An interceptor would not be enough: it misses exceptions from guards
 * and middleware, and an application could forget to install it.
 *
 * Call this at startup and for every transactional request, because NestJS may be loaded after this library.
 */
export function watchNestExceptions(): void {
  // NestJS loads reflect-metadata first. If that is missing, NestJS is not in use, and loading its modules would fail.
  if (!("getOwnMetadata" in Reflect)) return;

  installed ??= { handler: installedHandler() };
  const { handler } = installed;
  if (!handler) return;

  const { next } = handler;
  if (!next) throw unsupportedVersion("@nestjs/core");
  if (!markWrapped(handler)) return;

  handler.next = function (this: unknown, exception, host) {
    const request = host.getArgByIndex(0);
    if (request) incomingOf(request.raw ?? request)?.fail();
    return next.call(this, exception, host);
  };
}

function installedHandler(): ExceptionsHandler | undefined {
  try {
    return require("@nestjs/core/exceptions/exceptions-handler.js").ExceptionsHandler.prototype;
  } catch (cause) {
    if (!isInstalled("@nestjs/core")) return undefined;
    throw Object.assign(unsupportedVersion("@nestjs/core"), { cause });
  }
}
