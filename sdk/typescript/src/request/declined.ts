// A handler may record a declined card, commit, and respond with 402. Without a transaction, the record stays. In one,
// it is rolled back with the request, so the run must not go on to commit (L19). The service reports what it has
// discarded. The services in between pass that on, and only the caller fails, because only the caller knows whether the
// run is meant to commit.

import type { Answer } from "../hold/exchange.js";
import { named } from "../wire/errors.js";
import type { Request } from "./request.js";

/** Reports whether the request has committed a write, or made a call that wrote. Call this before the rollback. */
export async function hasCommittedWrite(request: Request): Promise<boolean> {
  if (request.effects.hasRemoteWrites) return true;

  // Do not wait for a statement that is about to be interrupted, or query a branch that may have been rolled back.
  const branches = [...request.branches.values()];
  if (request.turns.isBusy || request.failure)
    return branches.some(({ savepoints }) => savepoints.commits.seemsToHaveWrite);

  const answers = await request.turns.inTurn(() =>
    Promise.all(branches.map(({ branch, savepoints }) => branch.limit(0, () => savepoints.commits.hasWrite()))),
  );
  return answers.includes(true);
}

/** Records a write that the called service, or one further downstream, has discarded by declining a call. */
export function noteOmission(request: Request, { response, receipts }: Answer<unknown>, source: () => string): void {
  const call = receipts?.omitted ?? (receipts?.discarded && isDecline(response.status) && source());
  if (call) omit(request, call);
}

/** Handles a call that wrote before a redirect, and whose final status has discarded that write. */
export function noteDroppedWrite(request: Request, status: number, source: () => string): void {
  if (request.failure) return; // a conflict must stay retryable
  if (isDecline(status)) omit(request, `${source()} after a redirect`);
}

function isDecline(status: number): boolean {
  return status >= 400 && status < 500;
}

function omit(request: Request, call: string): void {
  request.sender.omitted ??= call;
  if (request.role === "service") return;
  request.failures.forbidSuccess(
    named(
      "write-before-decline",
      "a service committed a write and then declined the call, so the transaction would commit without that write " +
        `(${call}); throw an error after that response, or make the handler roll back before it declines. If the write ` +
        "may be lost, give its route the option to discard declined writes (in TypeScript: " +
        "discardDeclinedWrites). If the handler wrote and then redirected, do not follow the " +
        "redirect",
    ),
  );
}
