import { AsyncLocalStorage } from "node:async_hooks";
import { isLocal, makeCall, type OutgoingCall, RECEIPTS_HEADER, TRANSACTION_HEADER } from "./adapter.js";

type Input = string | URL | Request;

const MAX_REDIRECTS = 20;
const REQUEST = Symbol("request");

/**
 * Like the global `fetch`, which it may replace. Inside a run it passes the run on to the service and collects its
 * receipts. It then reads the body of the request into memory.
 *
 * A call without a response, or with a status of 400 or more, leaves nothing, and the run may continue. Any other
 * response must have receipts, or the call fails with `missing-receipt`. So call servers that take no part in `local`.
 */
export async function fetch(input: Input, init?: RequestInit): Promise<Response> {
  const inRun = makeCall((call) => fetchInRun(call, new Request(input, init), init));
  return inRun ?? send(input, isLocal() ? withoutTransaction(input, init) : init);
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

/** Follows redirects as the Fetch standard says. fetch itself would hide them, and with them their receipts. */
async function fetchInRun(call: OutgoingCall, request: Request, init?: RequestInit): Promise<Response> {
  const signal = AbortSignal.any([request.signal, call.signal]);
  const headers = new Headers(request.headers);
  let { method } = request;
  let url = new URL(request.url);
  let body = request.body && (await request.arrayBuffer());

  for (let redirects = 0; redirects <= MAX_REDIRECTS; redirects++) {
    const note = redirects > 0 ? ' after a redirect, which redirect: "manual" avoids' : "";
    const signed = call.sign(`${method} ${url.origin}${url.pathname}${note}`);
    for (const [name, value] of Object.entries(signed)) headers.set(name, value);

    const response = await send(url, { ...init, method, headers, body, signal, redirect: "manual" });
    await receive(call, response);

    const { status } = response;
    const location = [301, 302, 303, 307, 308].includes(status) && response.headers.get("location");
    if (!location || request.redirect === "manual") {
      // A Request follows its signal only for as long as it is referenced.
      return Object.defineProperties(response, { redirected: { value: redirects > 0 }, [REQUEST]: { value: request } });
    }

    await response.body?.cancel();
    const next = new URL(location, url);
    if (request.redirect === "error" || !/^https?:$/.test(next.protocol)) break;

    if (next.origin !== url.origin) {
      for (const name of ["authorization", "proxy-authorization", "cookie", "host"]) headers.delete(name);
    }
    const becomesGet = status === 303 ? method !== "HEAD" : status <= 302 && method === "POST";
    if (becomesGet) {
      [method, body] = ["GET", null];
      for (const name of ["type", "length", "encoding", "language", "location"]) headers.delete(`content-${name}`);
    }
    url = next;
  }

  const cause = new Error(`cannot follow the redirect of ${url.origin}${url.pathname}`);
  throw new TypeError("fetch failed", { cause });
}

async function receive(call: OutgoingCall, { status, headers, body }: Response): Promise<void> {
  let reader: ReadableStreamDefaultReader<Uint8Array> | undefined;
  const text = async () => {
    reader = body?.getReader();
    return new TextDecoder().decode((await reader?.read())?.value);
  };

  try {
    await call.receive({ status, receipts: headers.get(RECEIPTS_HEADER), text });
  } catch (error) {
    (reader ?? body)?.cancel().catch(() => {}); // frees the connection
    throw error;
  }
}
