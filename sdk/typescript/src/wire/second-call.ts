/** The specification requires these words wherever a library offers independent calls. */
export const RISK_OF_INDEPENDENCE = "can lose updates";
const INDEPENDENT = `call independent() in both. Independent calls do not see each other's writes, wait for each other's locks, and ${RISK_OF_INDEPENDENCE}`;

/** The remedy for a second call, which depends on whether the request holds, or why it does not. */
export const SECOND_CALL_ADVICE = {
  "not asked":
    "give the caller's transaction the option hold, as in { hold: true }; every service on the way must allow holds",
  "turned off": "this service has holding turned off; raise its max holds (the option maxHolds) above 0",
  "call-back": `this is a call-back to a service that is waiting for its own call; pass the data with that call, or call after its response, or ${INDEPENDENT}`,
  holding: `if two services, or a service and the caller, use the same database, let one of them do the work through one pool, or ${INDEPENDENT}`,
};
export type HoldMode = keyof typeof SECOND_CALL_ADVICE;
