// The interface that an HTTP client adapter implements, so that the library can call a service through that client.
//
// One call by the application may take several HTTP requests, especially if the service keeps its database transaction
// open between calls (a hold). The library then resends the call until it reaches the replica with the open
// transaction. At the end, it uses the same client to send an OPTIONS request that prepares or rolls back the hold.

import type { Destinations } from "../wire/destinations.js";

/** A call made by the application. `T` is the HTTP client's response type. */
export interface OutgoingCall<T> {
  /** The HTTP method, in upper case. */
  method: string;
  url: URL;
  /** The client's base URL. With one, the call may go to that origin. Without, it may go to any private host. */
  baseUrl?: URL;
  /** The further hosts that the call may go to. Any other call fails the run before it is sent. */
  destinations?: Destinations;
  /** The request headers, with lowercase names. */
  headers: Record<string, string>;
  signal?: AbortSignal;
  /** Set this if the client's own instrumentation adds `traceparent`, so that the library does not add it too. */
  propagatesTrace?: boolean;
  /**
   * Sends one HTTP request without following redirects, and resolves even if the response has an error status. The
   * library calls this again to follow a redirect, to find the replica that owns a hold, and to end that hold, so the
   * adapter must keep the request body in memory.
   */
  send(request: CallRequest): Promise<CallResponse<T>>;
  /**
   * Decides whether to follow a redirect. If omitted, redirects are not followed. It may modify `next`, and must throw
   * if `count`, which is 1 for the first redirect, exceeds the client's limit.
   */
  follow?(next: Pick<CallRequest, "method" | "url" | "headers">, response: T, count: number): boolean;
  /**
   * Returns the HTTP status of the response attached to an error from `send`, if there is one. Omit this method if the
   * client's errors never contain a response.
   *
   * Some clients attach the response to the error, for example when the body is truncated. The application could then
   * act on data that was never checked for conflicts. If this method returns a status, a serializable run can therefore
   * no longer commit.
   */
  statusIn?(error: unknown): number | undefined;
}

/** A request that the adapter must send. */
export interface CallRequest {
  method: string;
  url: URL;
  /** The headers to send instead of the original call's headers. */
  headers: Record<string, string>;
  /** Whether to send the body of the call, if it has one. */
  withBody: boolean;
  /** The signal to use instead of the original call's signal. */
  signal: AbortSignal;
  /**
   * If true, do not reuse the connection, because it leads to the wrong replica. In HTTP/1.1, send `Connection: close`.
   */
  closeConnection: boolean;
  /**
   * Whether this is the OPTIONS request that ends a hold. The application's original call has already completed by
   * then, so do not apply that call's timeout or cancellation.
   */
  endsHold: boolean;
}

export interface CallResponse<T> {
  value: T;
  status: number;
  /** Returns a header, given its lowercase name. Join repeated headers with commas. */
  header(name: string): string | null | undefined;
  /** Returns the beginning of the body. Called only for responses that the application never receives. */
  text(): string | Promise<string>;
  /** Releases the connection of a response that the application never receives. May be called twice. */
  discard(): void;
  /**
   * Reports whether the application got an error while reading the body. If so, the application may have repeated the
   * call, so the first call's writes must not commit. The library checks this when the request ends. Omit it if `send`
   * reads the whole body.
   */
  bodyFailed?(): boolean;
}
