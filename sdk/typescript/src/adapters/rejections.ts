import { current } from "../request/context.js";
import { messageOf } from "../wire/errors.js";
import { markWrapped } from "./wrapped.js";

/**
 * Keeps the failure of a run from ending the process. Call it once at the start if your handlers start work that they
 * neither await nor catch. It replaces `process.emit`.
 *
 * Code such as `void db.insert(audit)` is safe without a transaction, but in one it rejects whenever the run has a
 * conflict or is cancelled. The promise is the ORM's, so the library cannot give it a handler. After this call, every
 * unhandled rejection in such a request becomes a `ConcordatWarning`, also one that has another cause. Listeners of
 * `unhandledRejection` do not see those.
 */
export function tolerateRefusedWork(): void {
  if (!markWrapped(process)) return;

  // A listener cannot do this: it would turn off Node's default for all other rejections, and the application's own
  // listener would still exit. Node reports a rejection in the context of its promise.
  const emit = process.emit as (...args: unknown[]) => boolean;

  Reflect.set(process, "emit", function (this: unknown, event: unknown, ...args: unknown[]) {
    const request = event === "unhandledRejection" ? current() : undefined;
    if (!request?.hasRefusedWork) return emit.call(this, event, ...args);

    const message = `work that was not awaited has failed in transaction ${request.id}: ${messageOf(args[0])}`;
    process.emitWarning(message, "ConcordatWarning");
    return true;
  });
}
