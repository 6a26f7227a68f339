import { current } from "../request/context.js";
import { named } from "../wire/errors.js";
import { markWrapped } from "./wrapped.js";

/**
 * Prevents a failed transaction from crashing the process with an unhandled rejection. Call this once at startup if
 * your handlers start work that they neither await nor catch. It patches `process.emit`.
 *
 * Code such as `void db.insert(audit)` is safe outside a transaction, but inside one it rejects whenever the run has a
 * conflict or is cancelled. The ORM creates that promise, so the library cannot attach a handler to it. After this
 * call, every unhandled rejection in such a request becomes a `ConcordatWarning`, even if it has an unrelated cause.
 * `unhandledRejection` listeners do not see these rejections.
 */
export function tolerateRefusedWork(): void {
  if (!markWrapped(process)) return;

  // Adding a listener would not work: it would disable Node's default handling of all other rejections, and the
  // application's own listener could still exit. Node emits the event in the rejected promise's context, which
  // identifies the request.
  const emit = process.emit as (...args: unknown[]) => boolean;

  Reflect.set(process, "emit", function (this: unknown, event: unknown, ...args: unknown[]) {
    const request = event === "unhandledRejection" ? current() : undefined;
    if (!request?.hasRefusedWork) return emit.call(this, event, ...args);

    const problem = named("request-ended", `work that was not awaited failed in transaction ${request.id}`);
    process.emitWarning(String(problem.because(args[0])), "ConcordatWarning");
    return true;
  });
}
