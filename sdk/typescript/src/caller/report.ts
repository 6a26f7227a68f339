// The diagnostics that `concordat tx list` and the console show for a transaction (L14). A report never contains SQL
// values or the application's error messages.

import type { Request } from "../request/request.js";
import { type LoggedCall, serviceOf, timeInCalls } from "../wire/call-log.js";
import { ConcordatError, NamedError } from "../wire/errors.js";
import type { ConflictKind } from "../wire/failures.js";

export interface Report {
  name: string;
  /** The total duration, such as "1.250s". */
  duration: string;
  retries: number;
  /** The cause of the most recent failure, in any of the transaction's runs. */
  failure?: string;
  /** The name of the library's error behind `failure`, if there is one. */
  error_name?: string;
  participant?: string;
  /**
   * The final run's most recent calls; `omitted_calls` counts the earlier ones. Like `timing`, both are sent only after
   * a rollback, and for a slow transaction.
   */
  calls?: { service: string; status: number; duration: string; receipt?: string }[];
  omitted_calls?: number;
  timing?: { waited: string; last_run: string; in_calls: string };
}

const MAX_NAME = 100;
const MAX_CALLS = 16;
/** From this many ms on, a commit request says where the time went. */
export const SLOW = 1000;

/** Returns the end of a long name, which is its most specific part. */
export const shortName = (name: string) => (name.length > MAX_NAME ? [...name].slice(-MAX_NAME).join("") : name);

/** Converts milliseconds to the cluster's duration format, such as "1.250s". */
export const formatDuration = (ms: number) => `${(ms / 1000).toFixed(3)}s`;

/** Tells whether the service itself or one downstream of it returned no receipt. */
function receiptProblem({ lacksReceipt, receipts }: LoggedCall): string | undefined {
  if (lacksReceipt) return "MISSING";
  const [verb, kind] = receipts?.words ?? [];
  return verb === "failed" && kind === "missing-receipt" ? "MISSING_DOWNSTREAM" : undefined;
}

/** `waited` is the time until the first run began, and `lastRun` the time since the last one began, both in ms. */
export function withCalls(report: Report, logged: readonly LoggedCall[], waited: number, lastRun: number): Report {
  const calls = logged.slice(-MAX_CALLS).map((call) => ({
    service: serviceOf(call),
    status: call.status,
    duration: formatDuration((call.ended ?? performance.now()) - call.begun),
    receipt: receiptProblem(call),
  }));
  const timing = {
    waited: formatDuration(waited),
    last_run: formatDuration(lastRun),
    in_calls: formatDuration(timeInCalls(logged)),
  };
  return { ...report, calls, omitted_calls: logged.length - calls.length, timing };
}

export type Failure = Pick<Report, "failure" | "error_name" | "participant">;

const CONFLICTS: Record<ConflictKind, string> = {
  deadlock: "DEADLOCK",
  "lock-timeout": "LOCK_TIMEOUT",
  serialization: "SERIALIZATION_FAILURE",
  "lost-hold": "LOST_HOLD",
  exhausted: "EXHAUSTED",
  "connection-lost": "UNAVAILABLE",
  interrupted: "DATABASE_INTERRUPTED",
  other: "OTHER_CONFLICT",
};

/** Returns the failure code to report for a run that failed before it asked the cluster to commit. */
export function failureOf({ failures, signal }: Request, error: unknown): string {
  const { conflict = "other", unavailable, invalidSql } = failures;
  const rootCause = unavailable ? "UNAVAILABLE" : invalidSql && "INVALID_SQL";

  // A failure that the library recorded, such as a deadlock, takes precedence over the function's own error.
  const failure = failures.overriding(error);
  if (failure?.kind === "conflict") return CONFLICTS[conflict];
  if (failure?.kind === "rollback-only" && rootCause) return rootCause;
  if (failure) return failure.kind.toUpperCase().replace("-", "_");
  if (!signal.aborted) return rootCause ?? "APPLICATION_ERROR";
  return signal.reason instanceof ConcordatError && signal.reason.kind === "timeout" ? "RUN_TIMEOUT" : "CANCELED";
}

/** Returns the name of the error behind the result of `failureOf`. The application's own errors have none. */
export function errorNameOf({ failures }: Request, error: unknown, failure: string): string | undefined {
  if (failure === "CANCELED") return "cancelled";
  if (failure === "RUN_TIMEOUT") return "transaction-timeout";
  const cause = failures.overriding(error) ?? error;
  return cause instanceof ConcordatError || cause instanceof NamedError ? cause.errorName : undefined;
}

/** Returns the participant to report with the result of `failureOf`. Call it after the rollback. */
export function participantAtFault({ failures }: Request, failure: string): string | undefined {
  if (failure === "INVALID_SQL") return failures.invalidSql?.participant;
  return failures.failure?.participant ?? failures.participant;
}

/** Returns the file and line from which a function was called, such as "checkout.js:12". */
export function callSite(callee: (...args: never[]) => unknown): string {
  const trace = { stack: "" };
  Error.captureStackTrace(trace, callee);
  return /([^\s/\\(]+:\d+):\d+\)?$/m.exec(String(trace.stack))?.[1] ?? "anonymous";
}
