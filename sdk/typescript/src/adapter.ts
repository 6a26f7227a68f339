// What it takes to support another web framework, HTTP client or pool. This library's HTTP adapters use nothing else.

export { type CallRequest, type CallResponse, makeCall, type OutgoingCall, registerClient } from "./calls/outgoing.js";
export { isActive, isLocal, local, setRollbackOnly, waitForCallbacks } from "./context.js";
export { type CustomPool, joinPool } from "./drivers/custom.js";
export type { JoinedPool } from "./drivers/pool.js";
export { TRANSACTION_HEADER } from "./headers.js";
export type { IncomingRequest, Reply } from "./incoming.js";
export type { RouteOptions, ServiceOptions } from "./options.js";
export { type RequestHead, Service } from "./service.js";
