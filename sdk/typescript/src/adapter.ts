/**
 * The API for integrating another web framework, HTTP client or connection pool. The built-in HTTP adapters use only
 * this API.
 *
 * This API is unstable and may change in any release. See docs/reference/compatibility.md.
 *
 * @packageDocumentation
 */

import "./adapters/packages/index.js";

export { type CustomPool, joinPool } from "./adapters/drivers/custom.js";
export type { JoinedPool } from "./adapters/drivers/pool.js";
export type { CallRequest, CallResponse, OutgoingCall } from "./hold/call.js";
export { makeCall, registerClient } from "./request/call.js";
export { inTransaction, setRollbackOnly, waitForCallbacks } from "./request/context.js";
export type { IncomingRequest } from "./request/incoming.js";
export type { RouteOptions, ServiceOptions } from "./request/options.js";
export { type RequestHead, Service } from "./request/service.js";
export { isOutside, outside } from "./support/storage.js";
export { Destinations, type HttpClientOptions } from "./wire/destinations.js";
export type { Reply } from "./wire/reply.js";
export { TRANSACTION_HEADER } from "./wire/signing.js";
