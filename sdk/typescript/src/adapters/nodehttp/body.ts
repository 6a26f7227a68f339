// Detects when reading a response body fails, without consuming or replacing the application's stream.
//
// A service prepares its writes before it responds. If the response body is then cut off, the application sees a failed
// call and may repeat it, although the first call's writes are still due to commit. The library must notice this, so
// that it can roll the transaction back.

import { errorMonitor } from "node:events";
import { isErrored, Readable } from "node:stream";

/** The methods of a Response that read its body. */
const READERS = ["arrayBuffer", "blob", "bytes", "formData", "json", "text", "textStream"];

/** Returns a function that reports whether reading the body has failed. Closing the body early does not count. */
export function watchBody(body: unknown): () => boolean {
  if (body instanceof Response) return watchResponse(body);
  if (body instanceof Readable) return watchReadable(body);

  // A web stream counts as failed only if the application has started to read it, which makes it "disturbed".
  return () => body instanceof ReadableStream && isErrored(body as never) && Readable.isDisturbed(body as never);
}

function watchResponse(response: Response): () => boolean {
  const { body } = response;
  const streamFailed = watchBody(body);
  let wasRead = false;

  // After a timeout, these methods may reject without marking the stream as disturbed, so record their use here.
  for (const name of READERS) {
    const read = Reflect.get(response, name);
    const value = () => {
      wasRead = true;
      return read.call(response);
    };
    Object.defineProperty(response, name, { value, configurable: true, writable: true });
  }
  return () => streamFailed() || (wasRead && isErrored(body as never));
}

function watchReadable(body: Readable & { req?: { aborted: boolean } }): () => boolean {
  // axios reports a cancellation only as an event.
  let emitted: Error | undefined;
  body.once(errorMonitor, (error) => {
    emitted = error;
  });

  return () => {
    const error = emitted ?? body.errored;
    // Breaking out of a `for await` loop also destroys the stream with an error, but the application never sees it.
    // That case shows up as an AbortError without a cause, or as an aborted HTTP request.
    const closedEarly = error?.name === "AbortError" ? !error.cause : body.req?.aborted;
    return Boolean(error) && !closedEarly;
  };
}
