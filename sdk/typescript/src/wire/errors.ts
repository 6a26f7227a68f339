/**
 * The category of a {@link ConcordatError}. The run is rolled back for every kind except `already-committed` and
 * `unknown-outcome`. After `missing-receipt` or `rollback-only`, work that bypassed the transaction may have committed
 * separately.
 *
 * - `conflict`: a lock timeout, a deadlock, a serialization failure, a lost connection or hold, a database under
 *   maintenance, an exhausted resource such as a connection pool, or a run that the cluster refused, for example after
 *   a database failover. The library cannot retry any more.
 * - `overloaded`: the function was never called, because too many transactions with its name are waiting for an
 *   exhausted resource. A server should respond with status 503, as Express does by default. This does not say whether
 *   an earlier call has committed the `id`.
 * - `second-call`: the run tried to open a second branch in a database that it had already used. The fix depends on the
 *   cause:
 *   - If the run called one service twice, set the transaction's `hold` option.
 *   - If a service shares the database with another service or with the caller, let one of them do all the work.
 *     Alternatively, declare both independent, but only if they share no rows.
 * - `missing-receipt`: a call succeeded without returning receipts, so the service may have committed its work outside
 *   the transaction.
 * - `rollback-only`: the transaction is not allowed to commit for some other reason, which the message gives.
 * - `timeout`: the run exceeded its timeout.
 * - `aborted`: the cluster decided to abort, for example because a participant rejected its payload.
 * - `already-committed`: a transaction with the same id (the idempotency key) has already committed.
 * - `unknown-outcome`: the caller could not determine whether the transaction committed. It still commits or rolls back
 *   atomically, and `Client.get` returns the outcome. There are two exceptions. If `reason` starts with HEURISTIC, the
 *   transaction may have committed only in part, and an operator must check the data. If `reason` is ONE_PHASE, the
 *   response to a one-phase commit was lost; the cluster has no record of it, so check the data.
 * - `no-transaction`: the operation requires a transaction, but none is active or the request has already ended.
 * - `cluster`: the cluster rejected the request, or could not be reached. This does not say whether an earlier call has
 *   committed an id that the application chose.
 */
export type ErrorKind =
  | FailureKind
  | "overloaded"
  | "timeout"
  | "aborted"
  | "already-committed"
  | "unknown-outcome"
  | "no-transaction"
  | "cluster";

/** The reasons why a run cannot commit, from lowest to highest precedence. */
export const FAILURES = ["conflict", "second-call", "missing-receipt", "rollback-only"] as const;
export type FailureKind = (typeof FAILURES)[number];

export interface Details {
  id?: string;
  reason?: string;
  participant?: string;
  cause?: unknown;
}

/**
 * An error thrown by this library. An ORM may wrap it, but `Client.transaction` always throws it unwrapped.
 *
 * For the cause of each error and how to fix it, by its name, see
 * https://github.com/concordat-tx/concordat/blob/main/docs/reference/errors.md.
 */
export class ConcordatError<Kind extends ErrorKind = ErrorKind> extends Error {
  override readonly name = "ConcordatError";
  readonly kind: Kind;
  /**
   * The stable name of the error, such as `second-call`. The message ends with it, and it is the heading of an entry in
   * the error reference.
   */
  readonly errorName?: string;
  /** The id of the transaction, if there is one. */
  readonly id?: string;
  /** The cluster's code for an abort, such as CONDITION, or for an error, such as PERMISSION_DENIED. */
  readonly reason?: string;
  /** The participant involved in an abort, a refusal by the cluster, or a `second-call` error. */
  readonly participant?: string;
  /** 503 if the kind is `overloaded`. The default error handlers of web frameworks respond with this status. */
  declare readonly statusCode?: number;

  /** Makes `instanceof` recognize errors created by another copy of this library. */
  static override [Symbol.hasInstance](value: unknown): boolean {
    return value instanceof Error && value.name === "ConcordatError";
  }

  constructor(kind: Kind, problem: Problem | string, details: Details = {}) {
    super(String(problem), details.cause === undefined ? undefined : { cause: details.cause });
    this.kind = kind;
    this.errorName = typeof problem === "string" ? undefined : problem.name;
    this.id = details.id;
    this.reason = details.reason;
    this.participant = details.participant;
    if (kind === "overloaded") this.statusCode = 503;
  }
}

/** What went wrong, and its stable name, which is a heading in docs/reference/errors.md. */
export class Problem {
  constructor(
    readonly name: string | undefined,
    readonly message: string,
  ) {}

  /** Appends a cause. By default, the result has the name of the cause, or else keeps its own. */
  because(cause: unknown, name = nameOf(cause)): Problem {
    return named(name ?? this.name, cause ? `${this.message}: ${messageOf(cause)}` : this.message);
  }

  /** Appends text to the message. */
  and(text: string): Problem {
    return named(this.name, this.message + text);
  }

  /** Returns the text for users, which ends with the name. */
  toString(): string {
    return this.name ? `${this.message} [${this.name}]` : this.message;
  }
}

export const named = (name: string | undefined, message: string): Problem => new Problem(name, message);

/** Returns the text of a warning, or of an error whose name no program reads. */
export const namedText = (name: string, message: string): string => String(named(name, message));

/** Reads a text that comes from another program: a SQL routine or a service. */
export function readProblem(text: string): Problem {
  const match = / \[([a-z0-9-]{1,48})\]$/.exec(text);
  return named(match?.[1], text.slice(0, match?.index));
}

export const isErrorName = (word: string): boolean => /^[a-z0-9-]{1,48}$/.test(word);

/** An error that has a name but no kind, because it does not fail the run by itself. */
export class NamedError extends Error {
  readonly errorName?: string;

  constructor(problem: Problem, options?: ErrorOptions) {
    super(String(problem), options);
    this.errorName = problem.name;
  }
}

/** Returns an error's message, and its name if it comes from this library or from a SQL routine. */
export function problemOf(error: unknown): Problem {
  if (!(error instanceof Error)) return named(undefined, String(error));

  const { message } = error;
  if (error instanceof ConcordatError || error instanceof NamedError) {
    const suffix = String(named(error.errorName, ""));
    return named(
      error.errorName,
      message.endsWith(suffix) ? message.slice(0, message.length - suffix.length) : message,
    );
  }
  if (message.startsWith("concordat:")) return readProblem(message);
  return named(undefined, message || String((error as NodeJS.ErrnoException).code));
}

export const nameOf = (error: unknown): string | undefined => problemOf(error).name;

/** Returns an error's message without its name, for use in another message. */
export const messageOf = (error: unknown): string => problemOf(error).message;

/** Appended to every error message that a background job can receive. */
export const JOB_ADVICE =
  "For a background job, use afterCommit() or a job queue in the database, because the request's rows are not " +
  "visible before the commit; only the queue survives a crash (see docs/guides/job-queues.md). Use outside() only " +
  "for work that needs none of those rows and may commit independently";
