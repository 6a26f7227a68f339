// A serializable run may commit only if all its reads belong to branches that have a receipt (L17). But a service rolls
// back the branches of a failed call, and its caller may still act on the answer, as in "GET gives 404, so POST".
//
// So a service confirms the level only in a response whose reads will all be validated. A request that gets a response
// without that confirmation can no longer succeed, and confirms nothing itself. The same rule catches a gateway's own
// answer, and a library that does not know the level.

import type { Answer } from "../hold/exchange.js";
import type { Sender } from "../hold/sender.js";
import type { Route } from "./route.js";

/** Applies that rule to one response of a call. `source` has its target and status. */
export function checkConfirmation(sender: Sender, { response, receipts }: Answer<unknown>, source: string): void {
  // If a gateway has turned a success into a failure, the work that the service has counted on is ignored.
  const hasWrites = receipts && (receipts.words[0] !== "none" || (receipts.tickets.size > 0 && !receipts.readOnly));
  const ignoresWork = response.status >= 400 && hasWrites;
  if (receipts?.serializable && !ignoresWork) return;

  const advice = adviceAfter(sender, receipts !== undefined);
  forbidSuccessAfter(
    sender,
    `the response does not confirm that the service's reads will be validated (${source}). ${advice}`,
  );
}

function adviceAfter({ failures }: Sender, hasValidHeader: boolean): string {
  if (!hasValidHeader) {
    return (
      "A gateway, a router or a service without the library has answered. " +
      "Return the call's error; after a redirect, call the final URL; or make the call in outside() if its work may commit alone"
    );
  }
  if (failures.holdMode === "not asked") {
    return (
      "Return the call's error, or give the caller's transaction the option hold, as in { hold: true }, " +
      "with which a service keeps the reads of a failed call"
    );
  }
  return (
    "Return the call's error. A service cannot keep the reads of a failed call if it has max holds 0, " +
    "if the call is a call-back, or if its own calls have written"
  );
}

/** Records that the application has got an answer which may rest on reads that nothing validates. */
export function forbidSuccessAfter(sender: Sender, answer: string): void {
  sender.hasUnvalidatedReads = true;
  sender.failures.forbidSuccess(`a serializable transaction cannot go on after this call: ${answer}`);
}

/**
 * Returns why a route cannot join a serializable run, if it cannot. Raising its level instead could break a handler that
 * is correct at READ COMMITTED, because the service's ordinary requests would keep theirs.
 */
export function whyNotSerializable(route: Route, target: string): string | undefined {
  if (route.independent) return REFUSALS.independent;
  if (route.isolation === "serializable") return undefined;

  return (
    `the transaction is serializable, but ${target} does not declare that level. ` +
    "In PostgreSQL, first move every writer of the route's tables to SERIALIZABLE, with retries, including ordinary requests and jobs; " +
    'otherwise the route can miss their writes. Only then give the route isolation: "serializable". See docs/guides/isolation.md'
  );
}

/** The messages for what cannot be validated. */
export const REFUSALS = {
  payload:
    "a serializable transaction cannot have a payload, because nothing would validate its reads. " +
    "Run SQL on a wrapped pool instead, or ask for a weaker level",
  independent:
    "a serializable transaction cannot have independent work, because two branches in one database could not be ordered. " +
    "Remove the declaration (the route's option independent, or independent()), and let one service do all the work in that database, " +
    "with the option hold if it takes several calls",
  nested:
    "a nested transaction asks for SERIALIZABLE, but joins one that is not serializable; give the outermost " +
    "transaction that level. For that level in one database only, ask for it in a local transaction, or in the " +
    "options of the route",
};
