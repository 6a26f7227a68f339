// The advice in `second-call` errors, which occur when a run tries to open a second branch in the same database. See
// rule L3 in docs/design/libraries/request.md.
//
// The second branch could not see the first one's writes, and might wait for its locks. If both calls go to one
// service, the remedy is a hold, which keeps one branch open across the calls. Otherwise the application can declare
// the branches "independent", promising that they share no rows.

/** The suite in test/sdk requires this warning in every message that suggests independent calls. */
const RISK_OF_INDEPENDENCE = "can lose updates";
export const INDEPENDENT =
  "let one of them do the work. Independent branches block on each other's locks, cannot see each other's writes, " +
  `and ${RISK_OF_INDEPENDENCE}; declare both independent only if they share no rows and the transaction is not ` +
  "serializable, using the route's independent option (independent: true; in a caller, call independent() first)";

export const SAME_DATABASE =
  "two services, a service and the caller, or two pools use the same database, and they cannot share a database " +
  `transaction, even with a hold: ${INDEPENDENT}`;
/** For two calls that reach the same service. */
export const ONLY_HOLD =
  "set the hold option on the caller's transaction, as in { hold: true }, so that a service runs all its calls in " +
  "one database transaction; every service in the call chain must allow holds";
/** For a single call that was delivered twice. */
export const REPEATED =
  "a client or proxy repeated a call that was already being served; give that call a longer timeout, or turn off its " +
  "retries";
export const REPEATED_OR_SHARED =
  "if only this service uses that database, a client or proxy repeated a call: give it a longer timeout. If another " +
  `service, the caller or a second pool uses the same database: ${INDEPENDENT}`;

/**
 * The default advice, keyed by whether the request uses a hold and, if not, why. If the caller did not ask for holds, a
 * service cannot tell whether the first call went to itself or to another service, so the "not asked" advice covers
 * both cases.
 *
 * "call-back" refers to a call cycle: service A calls B, and B calls A while A's first request is still running.
 */
export const SECOND_CALL_ADVICE = {
  "not asked":
    "if both calls go to one service, set the hold option on the caller's transaction, as in { hold: true }; every " +
    "service in the call chain must allow holds. If two services, or a service and the caller, use the same " +
    `database, a hold does not help: ${INDEPENDENT}`,
  "turned off":
    "this service has max holds set to 0; raise its maxHolds option. If another service or the caller uses the same " +
    `database, that does not help: ${INDEPENDENT}`,
  "call-back":
    "this call loops back to a service that is still waiting for its own outgoing call; pass the data with that " +
    `call, or call this service after it has responded. Otherwise: ${INDEPENDENT}`,
  holding: REPEATED_OR_SHARED,
};
export type HoldMode = keyof typeof SECOND_CALL_ADVICE;
