// Propagates the active transaction through `fetch`. The request gets a signed header that identifies the transaction,
// and the response carries receipts, which prove that the service has prepared its writes. `makeCall` implements that
// protocol; this file only translates between its interfaces and the Fetch API.

import { AsyncLocalStorage } from "node:async_hooks";
import { hasSubscribers } from "node:diagnostics_channel";
import {
  type CallResponse,
  Destinations,
  type HttpClientOptions,
  isOutside,
  makeCall,
  type OutgoingCall,
  registerClient,
  TRANSACTION_HEADER,
} from "../adapter.js";
import { watchBody } from "./nodehttp/body.js";

type Input = string | URL | Request;

const MAX_REDIRECTS = 20;
/** The Request and signals behind each Response. Once garbage-collected, they would stop forwarding aborts. */
const keptAlive = new WeakMap<Response, unknown>();

/**
 * A drop-in replacement for the global `fetch`. In a transaction, it propagates the transaction to the service and
 * collects the service's receipts. The request body is then buffered in memory.
 *
 * A transaction can call only hosts that cannot be public, such as 10.0.0.7, `payments` or `payments.shop.svc`. Use
 * `createFetch` to name others.
 *
 * If a call gets no response, or a status of 400 or higher, its writes are discarded and the transaction may continue.
 * Any other response must carry receipts, or the call fails with `missing-receipt`. Use `outside()` to call servers
 * that do not participate in transactions.
 *
 * If the service wrote data but its response body cannot be read, the transaction becomes `rollback-only`.
 */
export async function fetch(input: Input, init?: RequestInit): Promise<Response> {
  return fetchWith(undefined, input, init);
}

/**
 * Returns a function like this library's `fetch`, with which a transaction can also call the given destinations.
 *
 * @throws {TypeError} if a destination is malformed
 */
export function createFetch(options: HttpClientOptions): typeof fetch {
  const destinations = new Destinations(options.destinations);
  return async (input, init) => fetchWith(destinations, input, init);
}

function fetchWith(destinations: Destinations | undefined, input: Input, init?: RequestInit): Promise<Response> {
  registerClient();

  const call = makeCall(() => ({ ...callOf(input, init), destinations }));
  return call ?? (isOutside() ? sendOutside(input, init) : send(input, init));
}

const originalFetch = globalThis.fetch;
const insideGlobalFetch = new AsyncLocalStorage<boolean>();

/**
 * Calls the current global fetch, so that mocks and tracers still apply. The application may have installed this
 * library's `fetch` as the global one, directly or inside a wrapper. In that case, the original is called instead, to
 * avoid infinite recursion.
 */
function send(input: Input, init?: RequestInit): Promise<Response> {
  if (globalThis.fetch === originalFetch || globalThis.fetch === fetch || insideGlobalFetch.getStore()) {
    return originalFetch(input, init);
  }
  return insideGlobalFetch.run(true, () => globalThis.fetch(input, init));
}

/** Sends a request without the transaction header, which a handler may have copied from its own incoming request. */
async function sendOutside(input: Input, init?: RequestInit): Promise<Response> {
  const given = init?.headers ?? (input instanceof Request ? input.headers : undefined);
  const headers = new Headers(given);
  const isUsedUp = typeof Object(given).next === "function"; // an iterator can be read only once
  if (!headers.has(TRANSACTION_HEADER) && !isUsedUp) return send(input, init);

  const request = new Request(input, isUsedUp ? { ...init, headers } : init);
  request.headers.delete(TRANSACTION_HEADER);

  const response = await send(request, { ...optionsOf(request, init), headers: undefined, body: undefined });
  keptAlive.set(response, request);
  return response;
}

/** Returns the application's options, whether it gave them to `fetch` or to a Request. */
function optionsOf(request: Request, init?: RequestInit): RequestInit {
  const { cache, credentials, integrity, keepalive, mode, referrer, referrerPolicy } = request;
  return { ...init, cache, credentials, integrity, keepalive, mode, referrer, referrerPolicy } as RequestInit;
}

/** Describes a fetch request in the form that `makeCall` needs. hold/call.ts documents the members. */
function callOf(input: Input, init?: RequestInit): OutgoingCall<Response> {
  const request = new Request(input, init);
  let content: Promise<Blob> | undefined;
  let redirected = false;

  return {
    method: request.method,
    url: new URL(request.url),
    headers: Object.fromEntries(request.headers),
    signal: request.signal,
    // Tracers subscribe to this channel in order to append a `traceparent` header. The library must not add its own as
    // well, because two values would make the header invalid.
    propagatesTrace: hasSubscribers("undici:request:create"),

    async send({ method, url, headers, withBody, signal, closeConnection, endsHold }) {
      // The body may be sent several times: by the library, and by fetch itself, which resends once after status 421.
      // Store it in a Blob, because a stream can be read only once. If the Request itself will be sent, leave its body
      // unread for any mock or tracer.
      if (request.body) content ??= (input instanceof Request ? request.clone() : request).blob();

      // A Request hides its dispatcher, so the only way to use that is to send the Request itself. Its URL cannot be
      // changed, and its body can be replaced but not removed.
      const losesBody = request.body && !withBody;
      const sendsRequest = input instanceof Request && url.href === request.url && !(losesBody && method === "GET");
      const noBody = sendsRequest && losesBody ? new Blob([]) : undefined;

      const response = await send(sendsRequest ? request : url, {
        ...optionsOf(request, init),
        // The application's `integrity` hash describes the response to its own call, so do not apply it to the OPTIONS
        // request that ends a hold. The mode "no-cors" would forbid that method.
        ...(endsHold && { integrity: "", mode: "same-origin" }),
        method,
        headers: closeConnection ? { ...headers, connection: "close" } : headers,
        body: withBody ? await content : noBody,
        signal,
        redirect: "manual",
      });

      keptAlive.set(response, [request, signal]);
      Object.defineProperty(response, "redirected", { value: redirected });
      return responseOf(response);
    },

    follow(_next, _response, count) {
      if (request.redirect === "error" || count > MAX_REDIRECTS) {
        const cause = new Error(count > MAX_REDIRECTS ? "redirect count exceeded" : "unexpected redirect");
        throw new TypeError("fetch failed", { cause });
      }
      redirected = request.redirect === "follow";
      return redirected;
    },
  };
}

function responseOf(value: Response): CallResponse<Response> {
  let reader: ReadableStreamDefaultReader<Uint8Array> | undefined;

  return {
    value,
    status: value.status,
    header: (name) => value.headers.get(name),
    async text() {
      reader = value.body?.getReader();
      return new TextDecoder().decode((await reader?.read())?.value);
    },
    bodyFailed: watchBody(value),
    discard: () => void (reader ?? value.body)?.cancel().catch(() => {}),
  };
}
