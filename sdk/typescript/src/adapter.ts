// What it takes to support another web framework, HTTP client or pool. This library's HTTP adapters use nothing else.

export { type CustomPool, joinPool } from "./adapters/drivers/custom.js";
export type { JoinedPool } from "./adapters/drivers/pool.js";
export { type CallRequest, type CallResponse, makeCall, type OutgoingCall, registerClient } from "./request/call.js";
export { isActive, isLocal, local, setRollbackOnly, waitForCallbacks } from "./request/context.js";
export type { IncomingRequest, Reply } from "./request/incoming.js";
export type { RouteOptions, ServiceOptions } from "./request/options.js";
export { type RequestHead, Service } from "./request/service.js";
export { TRANSACTION_HEADER } from "./wire/signing.js";
