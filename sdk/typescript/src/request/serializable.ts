// Checks that every service in a serializable transaction upholds that isolation level.
//
// A serializable transaction may commit only if no other transaction has overwritten the data that it read. Making sure
// of that is called "validating" the reads. It works only for prepared branches: in PostgreSQL the library runs a check
// after the prepare, and in MariaDB and MySQL the prepared branch keeps its read locks.
//
// Failed calls leave a gap. For example:
//
// 1. The caller sends GET /users/ann. The service finds no such user, responds with 404, and rolls back its branch.
// 2. Another transaction creates that user.
// 3. The caller writes something on the assumption that the user does not exist. The branch that made the read is gone,
//    so no database notices the conflict.
//
// To close the gap, a service adds the flag `serializable` to its response header only if all its reads will be
// validated. The flag is called the "confirmation". If A calls B and B's response lacks it, A's work can no longer
// commit. This also catches responses from gateways, and from libraries that do not support serializable transactions.
//
// See rule L17 in docs/design/serializable.md.

import type { Answer } from "../hold/exchange.js";
import type { Sender } from "../hold/sender.js";
import { named, type Problem } from "../wire/errors.js";
import type { Route } from "./route.js";

/**
 * Prevents a request from committing if a response to one of its calls lacks the confirmation.
 *
 * `sender` is the state of that request's calls. `receipts` is the parsed Concordat-Receipts header, which is undefined
 * if it was missing or invalid. `source` describes the call for the error message.
 */
export function checkConfirmation(sender: Sender, { response, receipts }: Answer<unknown>, source: string): void {
  // Ignore the confirmation if the response reports writes but has an error status. A service never sends that
  // combination itself, but a gateway may have changed the status. The library then treats the call as failed and
  // discards its work, so the confirmation no longer applies.
  //
  // The header reports writes in two cases:
  // - It contains receipts.
  // - It contains tickets (tokens that identify holds), and is not marked read-only.
  const hasWrites = receipts && (receipts.words[0] !== "none" || (receipts.tickets.size > 0 && !receipts.readOnly));
  const workIsDiscarded = response.status >= 400 && hasWrites;
  if (receipts?.serializable && !workIsDiscarded) return;

  const advice = adviceAfter(sender, receipts !== undefined);
  forbidSuccessAfter(
    sender,
    `the response does not confirm that the service's reads will be validated (${source}). ${advice}`,
  );
}

/** Returns the advice for the error message, according to the likely reason for the missing confirmation. */
function adviceAfter({ failures }: Sender, hasValidHeader: boolean): string {
  if (!hasValidHeader) {
    return (
      "A gateway, a router or a service without the library sent the response. Return the call's error; after a " +
      "redirect, call the final URL; or make the call in outside() if its work may commit independently"
    );
  }

  // Without a hold, the service had to roll back its branch when the call failed.
  if (failures.holdMode === "not asked") {
    return (
      "Return the call's error, or set the hold option on the caller's transaction, as in { hold: true }, which lets " +
      "a service keep the reads of a failed call"
    );
  }

  // A hold normally keeps a failed call's branch open. The advice lists the cases in which it cannot:
  // - Holds are disabled in the service.
  // - The call is part of a cycle: A calls B, which calls back into A.
  // - The service had to roll back work in downstream services.
  return (
    "Return the call's error. A service cannot keep the reads of a failed call if it has max holds set to 0, if the " +
    "call loops back to a waiting service, or if its own calls have written data"
  );
}

/**
 * Makes the run roll back if this request later reports success. The run is not failed immediately, because the
 * application will usually throw its own, more useful error after the failed call.
 *
 * If the request is in a service, its own response will not carry the confirmation either.
 */
export function forbidSuccessAfter(sender: Sender, answer: string): void {
  sender.hasUnvalidatedReads = true;
  sender.failures.forbidSuccess(
    named("not-serializable", `a serializable transaction cannot continue after this call: ${answer}`),
  );
}

/**
 * Returns the reason why a route cannot join a serializable run, or undefined if it can.
 *
 * The route must declare SERIALIZABLE itself, because raising its level automatically could break a correct handler.
 * For example, a handler at READ COMMITTED may lock a row and then read, expecting to see everything that was committed
 * before it got the lock. At SERIALIZABLE, PostgreSQL would give it an older snapshot, and would not detect the
 * conflict with writers that still use the weaker level.
 */
export function whyNotSerializable(route: Route, target: string): Problem | undefined {
  if (route.independent) return REFUSALS.independent;
  if (route.isolation === "serializable") return undefined;

  return named(
    "not-serializable",
    `the transaction is serializable, but ${target} does not declare that level. ` +
      "In PostgreSQL, first move every writer of the route's tables to SERIALIZABLE, with retries, including ordinary requests and jobs; " +
      'otherwise the route can miss their writes. Only then give the route isolation: "serializable". See ' +
      "docs/guides/isolation.md",
  );
}

/** Error messages for features that cannot be combined with serializable transactions. */
export const REFUSALS = {
  payload: named(
    "not-serializable",
    "a serializable transaction cannot have a payload, because nothing would validate its reads. " +
      "Run SQL on a wrapped pool instead, or ask for a weaker level",
  ),
  independent: named(
    "not-serializable",
    "a serializable transaction cannot have independent work, because two branches in one database cannot be " +
      "ordered. Remove the declaration (the route's independent option, or independent()), and let one service do all " +
      "the work in that database, using the hold option if that requires several calls",
  ),
  nested: named(
    "wrong-context",
    "a nested transaction asks for SERIALIZABLE, but joins one that is not serializable; give the outermost " +
      "transaction that level. To use that level in only one database, ask for it in a local transaction, or in the " +
      "options of the route",
  ),
};
