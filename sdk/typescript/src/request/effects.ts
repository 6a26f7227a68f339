// Besides running SQL, a request can call other services, add payloads for the cluster to deliver, and register
// callbacks. Suppose a handler begins its own ("local") transaction, calls a service that writes, and then rolls back.
// The rollback undoes only the handler's SQL, and the service's write would still commit. This file detects such cases
// when the request ends.

import { AsyncResource } from "node:async_hooks";
import type { Branch } from "../branch/branch.js";
import { awaitOutcome } from "../branch/settle.js";
import type { Payload } from "../cluster/submit.js";
import type { CallResponse } from "../hold/call.js";
import type { Scope } from "../localtx/transaction.js";
import type { Turns } from "../localtx/turns.js";
import { outside, withoutContext } from "../support/storage.js";
import { named, namedText } from "../wire/errors.js";
import { application } from "./application.js";
import { type Ending, runCallbacks, type ScopedCallback, trackCallbacks, withoutUndone } from "./callback.js";

/** A write outside the request's own databases: a call that wrote, or a payload. */
interface RemoteWrite {
  /** The local transactions and savepoints that were open when the call was made or the payload was added. */
  scopes: Scope[];
  response?: CallResponse<unknown>;
}

/** Reports whether the process runs on AWS Lambda, which freezes all but its managed instances. */
function freezesAfterResponse(): boolean {
  const { AWS_LAMBDA_FUNCTION_NAME, AWS_LAMBDA_INITIALIZATION_TYPE } = process.env;
  return Boolean(AWS_LAMBDA_FUNCTION_NAME) && AWS_LAMBDA_INITIALIZATION_TYPE !== "lambda-managed-instances";
}

/** Tracks a request's effects outside its own databases, which rolling back a local transaction cannot undo. */
export class Effects {
  readonly payloads: Payload[] = [];
  callbacks: ScopedCallback[] = [];
  readonly #remoteWrites: RemoteWrite[] = [];

  /** `id` is the transaction id. `turns` provides the request's open local transactions and its failure status. */
  constructor(
    private readonly id: string,
    private readonly turns: Turns,
    private readonly inService: boolean,
  ) {}

  get hasRemoteWrites(): boolean {
    return this.#remoteWrites.length > 0;
  }

  /** Records a call that wrote, or a payload. If any of `scopes` later rolls back, the request cannot succeed. */
  noteRemoteWrite(scopes: Scope[], response?: CallResponse<unknown>): void {
    this.#remoteWrites.push({ scopes, response });
  }

  /**
   * Called when the request is about to succeed. Drops the callbacks that a local rollback has cancelled.
   *
   * It also fails the request if a remote write would commit when the application expects it to be discarded. This can
   * happen in two ways:
   *
   * - The application got an error while reading the response, so the call appeared to fail.
   * - The application rolled back the local transaction in which it made the call or added the payload.
   */
  endWork(): void {
    const { failures } = this.turns;
    this.callbacks = withoutUndone(this.callbacks, failures);

    if (this.#remoteWrites.some(({ response }) => response?.bodyFailed?.())) {
      failures.forbidSuccess(
        named(
          "failed-call-wrote",
          "a response body was cut off, so the call appeared to fail, but its writes would commit; let the request " +
            "fail, and run the whole transaction again instead of retrying that call",
        ),
      );
    }
    if (this.#remoteWrites.some(({ scopes }) => scopes.some((scope) => scope.undone))) {
      failures.forbidSuccess(
        named(
          "rollback-around-call",
          "a local transaction or savepoint was rolled back, but a call or payload made while it was open would still " +
            "commit; let the request fail, or make the call when no such transaction is open",
        ),
      );
    }
  }

  /** Registers a callback. It runs outside the transaction, but keeps other async context, such as the tenant. */
  addCallback(callback: () => unknown, after: Ending, scopes = this.turns.openScopes): void {
    if (this.inService && freezesAfterResponse()) {
      throw this.turns.failures.fail(
        "rollback-only",
        named(
          "lambda-callback",
          "a service's callback runs after the response, when AWS Lambda has frozen the process, so it could be lost; " +
            "enqueue a job in the database (see docs/guides/job-queues.md), or register the callback in the " +
            "caller",
        ),
      );
    }

    const work = this.inService ? () => application.aroundServiceCallback(callback) : callback;
    const run = AsyncResource.bind(() => outside(work));
    this.callbacks.push({ run, after, scopes, inside: this.turns.ownership.known });
  }

  /** Runs the callbacks that match the outcome. All callbacks are removed, so that each runs at most once. */
  runCallbacks(ending: Ending): Promise<void> {
    return runCallbacks(this.callbacks.splice(0), ending, `transaction ${this.id}`);
  }

  /** Polls in the background until the prepared branch commits or rolls back, and then runs the matching callbacks. */
  runCallbacksAfter(watched: Branch): void {
    const [callbacks, owner] = [this.callbacks.splice(0), `transaction ${this.id}`];
    const watch = async () => {
      const ending = await awaitOutcome(watched);
      if (ending) await runCallbacks(callbacks, ending, owner);
      else
        process.emitWarning(
          namedText("callback-failed", `${owner}: the outcome is still unknown, so its callbacks are dropped`),
          "ConcordatWarning",
        );
    };
    trackCallbacks(withoutContext(watch));
  }
}
