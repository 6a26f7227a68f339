// Delays a handler's response until its database work has been prepared.
//
// The response starts in the state `buffering`, where writes are only recorded. When the handler ends or flushes the
// response, or fills the buffer, the state becomes `preparing`. Normally the recorded writes are then replayed
// (`sent`). If the response reports success but the work cannot commit, an error response is sent instead (`replaced`).

import type { OutgoingHttpHeaders, ServerResponse } from "node:http";
import { type IncomingRequest, outside } from "../../adapter.js";
import { NamedError, named } from "../../wire/errors.js";

/** The maximum number of body bytes to buffer. */
const MAX_BUFFERED = 1 << 20;

/**
 * Buffers a response until the request has been prepared, because its headers must carry the receipts. node:http has no
 * asynchronous hook before the headers are sent, so this overrides methods on the response object, as compression
 * middleware does.
 */
export function bufferResponse(request: IncomingRequest, res: ServerResponse): void {
  const { writeHead, write, end, flushHeaders } = res;

  // The headers that earlier middleware has set. A replacement response keeps these, and drops the handler's.
  const before = res.getHeaders();
  let state: "buffering" | "preparing" | "sent" | "replaced" = "buffering";

  // The recorded calls, the number of body bytes in them, and the response's status code when they were recorded.
  let buffered: (() => void)[] = [];
  let size = 0;
  let status = 0;

  // Sets the status, and makes `headers` the response's only headers.
  const setHead = (code: number, headers: OutgoingHttpHeaders) => {
    res.statusCode = code;
    for (const name of res.getHeaderNames()) if (!(name in headers)) res.removeHeader(name);
    for (const [name, value] of Object.entries(headers)) {
      if (value !== undefined && value !== res.getHeader(name)) res.setHeader(name, value);
    }
  };
  // Frameworks read `headersSent` and `writableEnded` to see whether the handler has responded, so fake them.
  const pretend = (name: string) => Object.defineProperty(res, name, { value: true, configurable: true });

  // Ends the request's database work, and then sends either the recorded response or its replacement.
  const send = async () => {
    if (state !== "buffering") return;
    state = "preparing";
    pretend("headersSent");
    const [code, headers] = [res.statusCode, res.getHeaders()];
    request.matched ??= (res.req as { route?: object }).route; // set by Express
    const grpcFailed = String(headers["grpc-status"] ?? 0) !== "0";
    const finished = await request.finish(grpcFailed ? 500 : code, { streaming: !res.writableEnded });

    for (const name of ["headersSent", "writableEnded"]) Reflect.deleteProperty(res, name);
    state = "sent";
    const { replacement } = finished;
    if (replacement) {
      res.statusMessage = "";
      setHead(replacement.status, { ...before, ...replacement.headers });
      // Call the saved methods, bypassing later middleware that patched writeHead and might compress the body.
      Reflect.apply(writeHead, res, [res.statusCode]);
      Reflect.apply(end, res, [replacement.body]);
      state = "replaced";
    } else {
      setHead(code, { ...headers, ...finished.headers });
    }

    // Replay the writes even if the response was replaced, so that their callbacks are called. Then resume any writer
    // that is waiting for "drain".
    for (const replay of buffered.splice(0)) replay();
    if (!res.writableNeedDrain) res.emit("drain");
  };
  // Earlier middleware, such as a session store, may use a pool when the response ends. Treat that as outside work.
  const flush = () => void outside(send).catch((error) => res.destroy(error));

  /**
   * Returns a wrapper for one of the response's methods. Until the request has been prepared, the wrapper records each
   * call for replay, and calls the `buffering` callback to simulate the method's immediate effects. Afterwards it calls
   * `original`, or discards the output if the response was replaced.
   */
  const patch = (original: (...args: never[]) => unknown, buffering: (args: unknown[]) => unknown) => {
    const pass = (args: unknown[]) => {
      if (state !== "replaced") return Reflect.apply(original, res, args);
      const callback = args.at(-1);
      if (typeof callback === "function") process.nextTick(callback, new Error("the response was replaced"));
      return original === write ? true : res;
    };
    return (...args: unknown[]) => {
      if (state === "sent" || state === "replaced") return pass(args);

      // writeHead needs no replay, because its status and headers are stored on `res`.
      if (original === writeHead) return buffering(args);
      // A changed status means that an error handler has restarted the response, so discard the buffered output.
      if (state === "buffering" && status !== res.statusCode) [buffered, size, status] = [[], 0, res.statusCode];
      buffered.push(() => pass(args));
      return buffering(args);
    };
  };

  Object.assign(res, {
    writeHead: patch(writeHead, ([code, ...rest]) => {
      // The signature is writeHead(code, [message], [headers]). The headers are an object, pairs or a flat list.
      res.statusCode = code as number;
      if (typeof rest[0] === "string") res.statusMessage = rest.shift() as string;
      const headers = rest[0] ?? rest[1] ?? {};
      if (Array.isArray(headers)) {
        const list = Array.isArray(headers[0]) ? headers.flat() : headers;
        for (let i = 0; i < list.length; i += 2) res.removeHeader(list[i]);
        for (let i = 0; i < list.length; i += 2) res.appendHeader(list[i], list[i + 1]);
      } else {
        for (const [name, value] of Object.entries(headers)) res.setHeader(name, value);
      }
      return res;
    }),
    write: patch(write, (args) => {
      size += Buffer.byteLength(args[0] as string);
      if (typeof args.at(-1) === "function") {
        // Call the callback right away, because the handler may wait for it before it ends the response. Copy the chunk
        // first, since the handler is then free to reuse its buffer.
        if (typeof args[0] !== "string") args[0] = Buffer.from(args[0] as Uint8Array);
        process.nextTick(args.pop() as () => void);
      }
      if (size > MAX_BUFFERED) flush();
      return state === "buffering";
    }),
    end: patch(end, () => {
      pretend("writableEnded");
      flush();
      return res;
    }),
    flushHeaders: patch(flushHeaders, flush),
  });

  // If the caller disconnects, it will never get the receipts, so roll back and release the locks.
  const gone = () =>
    (state === "buffering" || state === "preparing") &&
    request.cancel(new NamedError(named("cancelled", "the caller closed the connection")));
  res.once("close", gone);
  if (res.destroyed) gone();
  // On timeout, flush a response that has started but not ended, so that it does not hang.
  request.signal?.addEventListener("abort", () => buffered.length > 0 && flush());
}
