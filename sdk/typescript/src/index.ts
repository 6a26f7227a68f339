// The main entry point of the package.
//
// Throughout the library, a "run" is one execution of a transaction function (every retry is a new run), and a "branch"
// is a transaction's work in one database. docs/reference/glossary.md defines the other terms. Rule numbers such as L5
// refer to the specification in docs/design/libraries.

import "./adapters/packages/index.js";

export type { PoolOptions } from "./adapters/drivers/pool.js";
export { createFetch, fetch } from "./adapters/fetch.js";
export { tolerateRefusedWork } from "./adapters/rejections.js";
export type { IsolationLevel } from "./branch/isolation.js";
export { Client, type ClientOptions } from "./caller/client.js";
export type { CallOptions, Outcome, Result, Run, SubmitOptions, TransactionOptions } from "./caller/transaction.js";
export type { Payload } from "./cluster/submit.js";
export { finishHolds } from "./hold/holder.js";
export {
  addBranch,
  afterCommit,
  afterRollback,
  currentId,
  independent,
  inTransaction,
  setRollbackOnly,
  waitForCallbacks,
} from "./request/context.js";
export type { RouteOptions, ServiceOptions } from "./request/options.js";
export { outside } from "./support/storage.js";
export type { HttpClientOptions } from "./wire/destinations.js";
export { ConcordatError, type ErrorKind } from "./wire/errors.js";
