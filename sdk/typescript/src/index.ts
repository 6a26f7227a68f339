export type { PoolOptions } from "./adapters/drivers/pool.js";
export { fetch } from "./adapters/fetch.js";
export { tolerateRefusedWork } from "./adapters/rejections.js";
export { Client, type ClientOptions } from "./caller/client.js";
export type { CallOptions, Outcome, Result, Run, SubmitOptions, TransactionOptions } from "./caller/retry.js";
export { finishHolds } from "./hold/holder.js";
export type { IsolationLevel } from "./localtx/sqltext/control.js";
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
} from "./request/context.js";
export type { RouteOptions, ServiceOptions } from "./request/options.js";
export { ConcordatError, type ErrorKind } from "./wire/errors.js";
