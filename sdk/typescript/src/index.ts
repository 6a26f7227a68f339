export { Client, type ClientOptions } from "./client.js";
export {
  addBranch,
  afterCommit,
  afterRollback,
  currentId,
  independent,
  isActive,
  local,
  type Payload,
  setRollbackOnly,
  waitForCallbacks,
} from "./context.js";
export type { PoolOptions } from "./drivers/pool.js";
export { ConcordatError, type ErrorKind } from "./errors.js";
export { fetch } from "./fetch.js";
export { finishHolds } from "./holds/holder.js";
export type { RouteOptions, ServiceOptions } from "./options.js";
export { tolerateRefusedWork } from "./rejections.js";
export type { IsolationLevel } from "./sql/control.js";
export type { CallOptions, Outcome, Result, Run, SubmitOptions, TransactionOptions } from "./transaction.js";
