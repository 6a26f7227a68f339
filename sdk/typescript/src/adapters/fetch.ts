import { AsyncLocalStorage } from "node:async_hooks";
import { hasSubscribers } from "node:diagnostics_channel";
import {
  type CallResponse,
  isOutside,
  makeCall,
  type OutgoingCall,
  registerClient,
  TRANSACTION_HEADER,
} from "../adapter.js";
import { watchBody } from "./nodehttp/body.js";

type Input = string | URL | Request;

const MAX_REDIRECTS = 20;
const REQUEST = Symbol("request");

/**
 * Like the global `fetch`, which it may replace. Inside a run it passes the run on to the service and collects its
 * receipts. It then reads the body of the request into memory.
 *
 * A call without a response, or with a status of 400 or more, leaves nothing, and the run may continue. Any other
 * response must have receipts, or the call fails with `missing-receipt`. Call servers that take no part in `outside`.
 * If the service has written, and the body of its response breaks off while you read it, the run is `rollback-only`.
 */
export async function fetch(input: Input, init?: RequestInit): Promise<Response> {
  registerClient();

  const inRun = makeCall(() => callOf(new Request(input, init), init));
  return inRun ?? send(input, isOutside() ? withoutTransaction(input, init) : init);
}

const originalFetch = globalThis.fetch;
const insideGlobalFetch = new AsyncLocalStorage<boolean>();

/** Uses the present global fetch, which a mock or a tracer may have replaced, unless that has led back here. */
function send(input: Input, init?: RequestInit): Promise<Response> {
  if (globalThis.fetch === originalFetch || globalThis.fetch === fetch || insideGlobalFetch.getStore()) {
    return originalFetch(input, init);
  }
  return insideGlobalFetch.run(true, () => globalThis.fetch(input, init));
}

/** A handler may have copied the header from its own request. */
function withoutTransaction(input: Input, init?: RequestInit): RequestInit | undefined {
  const headers = new Headers(init?.headers ?? (input instanceof Request ? input.headers : undefined));
  if (!headers.has(TRANSACTION_HEADER)) return init;

  headers.delete(TRANSACTION_HEADER);
  return { ...init, headers };
}

function callOf(request: Request, init?: RequestInit): OutgoingCall<Response> {
  let content: Promise<Blob> | undefined;
  let redirected = false;

  return {
    method: request.method,
    url: new URL(request.url),
    headers: Object.fromEntries(request.headers),
    signal: request.signal,
    // Tracers subscribe to this channel and append their header, and two values would make it invalid.
    propagatesTrace: hasSubscribers("undici:request:create"),

    async send({ method, url, headers, withBody, signal, closeConnection, endsHold }) {
      // After status 421, fetch itself sends the request once more. It can read a Blob twice, unlike a stream.
      if (request.body) content ??= request.blob();

      const response = await send(url, {
        ...init,
        ...(endsHold && { integrity: "" }),
        method,
        headers: closeConnection ? { ...headers, connection: "close" } : headers,
        body: withBody ? await content : undefined,
        signal,
        redirect: "manual",
      });

      // A Request and a combined signal follow their sources only for as long as they are referenced.
      Object.defineProperties(response, { redirected: { value: redirected }, [REQUEST]: { value: [request, signal] } });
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
