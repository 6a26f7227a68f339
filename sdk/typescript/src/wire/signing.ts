// Signs and verifies the request and response headers. Both need a signature, because they control what commits.
// Whoever sends the transaction header in a request gets to decide whether that request's writes commit. The receipts
// header in a response tells the caller which branches to commit.
//
// Signatures are HMAC-SHA256, with a key that callers and services share. A response's signature also covers the
// request's signature, so a response cannot be replayed for another call.

import { createHmac, createSecretKey, type KeyObject, timingSafeEqual } from "node:crypto";
import { named, type Problem } from "./errors.js";
import { DEBUG_ALLOWANCE, isId, MAX_TIMEOUT, millis, randomName } from "./names.js";
import { formatTickets, parseTickets, type Tickets } from "./ticket.js";

export const TRANSACTION_HEADER = "concordat-transaction";
export const RECEIPTS_HEADER = "concordat-receipts";
/** Lets a load balancer send all calls of a run to the replica that keeps the run's database transaction open. */
export const RUN_HEADER = "concordat-run";

/** The maximum allowed difference between a caller's and a service's clocks, in milliseconds. */
const CLOCK_SKEW = 30_000;

/**
 * A run's wait policy, which decides what may end its lock waits before its timeout (L5). A "long" run will not be
 * retried, and a "limited" one may be. So may a "short" one, whose name has just lost a lock conflict.
 */
export type Waits = "long" | "limited" | "short";

/** The content of a transaction header. Times are in ms. */
export interface RunParameters {
  id: string;
  run: string;
  timeout: number;
  lockWait: number;
  waits: Waits;
  /** When the run times out, as Unix time according to the caller's clock. */
  expires: number;
  /** When the transaction's first run began, by the same clock. */
  began: number;
  /** The caller has asked for a transaction that is serializable across databases (see docs/design/serializable.md). */
  serializable?: boolean;
  /**
   * Present if services should keep their database transactions open between calls (holds). It contains one ticket (a
   * token that identifies a hold) for each hold begun so far, and is empty on the first call.
   */
  tickets?: Tickets;
  /** Set only in the request that ends a hold. */
  end?: End;
  /**
   * True if the handler must not redirect, because the sender's HTTP client would follow the redirect and discard the
   * receipts in that response. This library honors the flag, but never sends it.
   */
  noRedirect?: boolean;
}

/** The two ways to end a hold: prepare its work, or roll it back. */
export type End = "prepare" | "drop";

/** Ties a response to one call, so that it cannot be replayed for another. */
export interface CallSignature {
  key: KeyObject;
  signature: string;
}

/**
 * Validates and returns the keys in the `signingKeys` option or, if it is unset, in the environment. The list may be
 * empty. A request refers to the keys, and unlike a string, a KeyObject does not show in `console.log(req)`.
 */
export function loadSigningKeys(option?: readonly string[]): readonly KeyObject[] {
  const variable = process.env.CONCORDAT_SIGNING_KEYS?.trim();
  const keys = (option ?? (variable ? variable.split(",") : [])).map((key) => key.trim());

  if (!keys.every((key) => /^[ -~]{32,}$/.test(key))) {
    throw new TypeError(
      `each key in ${option ? "signingKeys" : "CONCORDAT_SIGNING_KEYS"} must be at least 32 printable ASCII characters; ` +
        "create one with 'openssl rand -hex 32'",
    );
  }
  return keys.map((key) => createSecretKey(key, "ascii"));
}

function hmac(key: KeyObject, ...lines: string[]): string {
  return createHmac("sha256", key).update(lines.join("\n")).digest("hex");
}

function matches(signature: string, expected: string): boolean {
  return signature.length === expected.length && timingSafeEqual(Buffer.from(signature), Buffer.from(expected));
}

function splitSignature(header: string): [value: string, signature: string] {
  const [, value = "", signature = ""] = /^(.*);sig=([0-9a-f]{64})$/.exec(header) ?? [];
  return [value, signature];
}

/**
 * Creates a signed transaction header. The signature covers the HTTP method, so a header from a POST is invalid if a
 * gateway copies it into a GET subrequest.
 */
export function signRequest(
  key: KeyObject,
  method: string,
  parameters: RunParameters,
): CallSignature & { header: string } {
  const { id, run, timeout, lockWait, expires, waits, began, serializable, tickets, end } = parameters;
  let value = `${id}:${run};timeout=${millis(timeout)};lock-timeout=${millis(lockWait)};expires=${expires}`;
  value += `;waits=${waits};began=${began};call=${randomName(16)}`;
  if (serializable) value += ";serializable";
  if (tickets) value += `;hold=${formatTickets(tickets)}`;
  if (end) value += `;end=${end}`;

  const signature = hmac(key, "concordat-request", method, value);
  return { key, signature, header: `${value};sig=${signature}` };
}

/** Verifies and parses a transaction header. Returns its contents, or the reason for rejecting it. */
export function verifyRequest(
  keys: readonly KeyObject[],
  method: string,
  header: string,
  now = Date.now(),
): { parameters: RunParameters; call: CallSignature } | { refusal: Problem } {
  if (keys.length === 0) {
    return {
      refusal: named(
        "no-signing-key",
        "this service has no signing key; set CONCORDAT_SIGNING_KEYS to the value that its callers " + "use",
      ),
    };
  }

  const [value, signature] = splitSignature(header);
  const key = keys.find((key) => matches(signature, hmac(key, "concordat-request", method, value)));
  if (!key) {
    return {
      refusal: named(
        "invalid-header",
        "the Concordat-Transaction header has no valid signature, or is repeated; send it once, make sure that no " +
          "gateway or redirect changes the method, and give caller and service the same CONCORDAT_SIGNING_KEYS. If a " +
          'gateway copied it to a subrequest, give this route incoming: "ignore"; its writes then commit ' +
          "independently",
      ),
    };
  }

  const parameters = parseRequest(value);
  if (!parameters) {
    return {
      refusal: named(
        "invalid-header",
        "the Concordat-Transaction header is malformed; send it with one of Concordat's libraries. " +
          "If the caller has CONCORDAT_DEBUG_TIMEOUTS, the service needs it too",
      ),
    };
  }

  // Reject a header that has expired, or that expires later than the maximum timeout and clock skew allow.
  const validFor = parameters.expires + CLOCK_SKEW - now;
  if (validFor <= 0 || validFor > MAX_TIMEOUT + DEBUG_ALLOWANCE + 2 * CLOCK_SKEW) {
    return {
      refusal: named(
        "invalid-header",
        "the Concordat-Transaction header has expired or is not valid yet; check that the clocks of the caller and " +
          "the service differ by less than 30 s",
      ),
    };
  }
  return { parameters: { ...parameters, timeout: Math.min(parameters.timeout, validFor) }, call: { key, signature } };
}

/** Parses the value that `signRequest` builds. Returns undefined if it is malformed. Unknown parameters are ignored. */
function parseRequest(value: string): RunParameters | undefined {
  const [name = "", ...pairs] = value.split(";");
  const [, id = "", run = ""] = /^(.*):([A-Za-z0-9]{8,15})$/.exec(name) ?? [];

  const parameter = (key: string) => pairs.filter((pair) => pair.split("=")[0] === key);

  // Returns a parameter's value if it appears exactly once and has the given form.
  const single = (key: string, form: RegExp) => {
    const [pair, repeated] = parameter(key);
    return !pair || repeated ? undefined : form.exec(pair.slice(key.length + 1))?.[0];
  };
  const timeout = Number(single("timeout", /^\d+$/));
  const lockWait = Number(single("lock-timeout", /^\d+$/));
  const expires = Number(single("expires", /^\d+$/));

  // `millis` clamps to the allowed range, so a timeout is valid if it comes back unchanged.
  const validNames = isId(id) && single("call", /^[A-Za-z0-9]{16}$/) && parameter("sig").length === 0;
  const validTimes = millis(timeout) === timeout && millis(lockWait) === lockWait && expires >= 0;
  if (!validNames || !validTimes) return undefined;

  // `hold` and `end` are optional, but must be well-formed if they are present. `end` requires `hold`.
  const list = single("hold", /^.*$/);
  const tickets = list === undefined ? undefined : parseTickets(list);
  const end = single("end", /^(prepare|drop)$/) as End | undefined;
  const validHold = (tickets || parameter("hold").length === 0) && ((end && tickets) || parameter("end").length === 0);
  const noRedirect = parameter("no-redirect").length > 0;
  const serializable = parameter("serializable").length > 0;
  if (!validHold) return undefined;

  const waits = (single("waits", /^(long|short)$/) ?? "limited") as Waits;
  const began = Number(single("began", /^\d{1,15}$/) ?? expires - timeout);
  return { id, run, timeout, lockWait, expires, waits, began, serializable, tickets, end, noRedirect };
}

export function signResponse(call: CallSignature, value: string): string {
  return `${value};sig=${hmac(call.key, "concordat-response", call.signature, value)}`;
}

/** Returns the value of a receipts header, or undefined if it was not signed for this call. */
export function verifyResponse(call: CallSignature, header: string): string | undefined {
  const [value, signature] = splitSignature(header);
  return matches(signature, hmac(call.key, "concordat-response", call.signature, value)) ? value : undefined;
}
