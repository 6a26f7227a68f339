// Names and limits. A name that has passed these checks is safe in a SQL literal.

import { randomBytes } from "node:crypto";

export const DEFAULT_TIMEOUT = 10_000;
export const MAX_TIMEOUT = 60_000;
export const MAX_RECEIPTS = 64;

export const isId = (id: string) => /^(?!\.+$)[\w.-]{1,48}$/.test(id);
export const isParticipant = (name: string) => /^[a-z0-9-]{1,64}$/.test(name);
export const participantOf = (receipt: string) => receipt.slice(0, receipt.indexOf("="));

/** Returns the last part of a receipt, if it is a valid one of the run `ID:RUN`. */
export function qualifierOf(receipt: string, run: string): string | undefined {
  const match = /^[a-z0-9-]{1,64}=([^:]+:[^:]+):([\w.:-]{1,64})$/.exec(receipt);
  return match?.[1] === run ? match[2] : undefined;
}

/** Formats a timeout. It rounds up, so that the caller is the first to reach it. */
export const millis = (ms: number) => Math.min(Math.max(Math.ceil(ms), 1), MAX_TIMEOUT);

export function checkId(id: string): void {
  if (!isId(id)) throw new TypeError(`id must be 1 to 48 of [A-Za-z0-9._-], not only dots; got "${id.slice(0, 64)}"`);
}

/** Returns lower-case letters and digits, with 5 random bits in each. */
export function randomName(length: number): string {
  return Array.from(randomBytes(length), (byte) => (byte % 32).toString(32)).join("");
}
