// The syntax of names, and shared limits. A name that passes these checks is safe to embed in a SQL literal.

import { randomInt } from "node:crypto";

export const DEFAULT_TIMEOUT = 10_000;
export const MAX_TIMEOUT = 60_000;
/**
 * Added to every run's timeout and to each limit on it, so that a developer can stop at a breakpoint. It is zero except
 * in the environment of `concordat dev --debug`.
 */
export const DEBUG_ALLOWANCE = process.env.CONCORDAT_DEBUG_TIMEOUTS?.trim() === "1" ? 840_000 : 0;
export const MAX_RECEIPTS = 64;

export const isId = (id: string) => /^(?!\.+$)[\w.-]{1,48}$/.test(id);
export const isParticipant = (name: string) => /^[a-z0-9-]{1,64}$/.test(name);
export const participantOf = (receipt: string) => receipt.slice(0, receipt.indexOf("="));

/**
 * Returns the last part of a receipt, which has the form PARTICIPANT=ID:RUN:QUALIFIER and identifies a prepared branch.
 * Returns undefined if the receipt is malformed or does not belong to `run`, given as ID:RUN.
 */
export function qualifierOf(receipt: string, run: string): string | undefined {
  const match = /^[a-z0-9-]{1,64}=([^:]+:[^:]+):([\w.:-]{1,64})$/.exec(receipt);
  return match?.[1] === run ? match[2] : undefined;
}

/** Clamps a timeout to whole milliseconds in the allowed range. It rounds up, so that the caller times out first. */
export const millis = (ms: number) => Math.min(Math.max(Math.ceil(ms), 1), MAX_TIMEOUT + DEBUG_ALLOWANCE);

export function checkId(id: string): void {
  if (!isId(id))
    throw new TypeError(`id must be 1 to 48 characters from [A-Za-z0-9._-], not only dots; got "${id.slice(0, 64)}"`);
}

/** Returns a random string of digits and lowercase letters. `radix` is the size of the alphabet. */
export function randomName(length: number, radix = 32): string {
  // Unlike randomBytes, randomInt fetches its entropy in large batches.
  return Array.from({ length }, () => randomInt(radix).toString(radix)).join("");
}

/** The run timeout in test mode, in milliseconds. It is long because a test may be paused in a debugger. */
export const TEST_TIMEOUT = 3_600_000;
