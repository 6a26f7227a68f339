// What it takes to support another web framework, HTTP client or pool. This library's HTTP adapters use nothing else.

export { isActive, isLocal, local, waitForCallbacks } from "./context.js";
export { type CustomPool, joinPool } from "./drivers/custom.js";
export type { JoinedPool } from "./drivers/pool.js";
export { RECEIPTS_HEADER, TRANSACTION_HEADER } from "./headers.js";
export { type IncomingRequest, type Reply, type RouteOptions, Service, type ServiceOptions } from "./incoming.js";
export { type CallResponse, makeCall, type OutgoingCall } from "./outgoing.js";
