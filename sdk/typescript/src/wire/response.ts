// Formats and parses the Concordat-Receipts response header, in which a service tells its caller what became of a
// call's work. The main value lists the receipts of the prepared branches, or is "none", or reports a failure. Optional
// parameters follow, separated by semicolons, as in `failed conflict deadlock;participant=orders`.

import { isErrorName, type Problem } from "./errors.js";
import { isParticipant } from "./names.js";
import { formatTickets, isServiceName, parseTickets, type Tickets } from "./ticket.js";

/** The maximum number of characters that a service can add to its caller's error message. */
const MAX_REASON = 1000;

/** The content of a receipts header. */
export interface Receipts {
  /** The main value, split at spaces: for example "none", or a count followed by that many receipts. */
  words: string[];
  /** One token for each service that has left its work open for further calls, instead of preparing it. */
  tickets: Tickets;
  /** Whether the call was read-only. Sent only together with tickets. */
  readOnly: boolean;
  /**
   * The databases that the run must no longer write to (L3). Each was read at an isolation level that prevents lost
   * updates, but that protection ended with the database transaction that performed the read.
   */
  reads: string[];
  /** The participant in which the failure occurred. */
  participant?: string;
  /** Whether a database or service was unavailable to the request or its calls. */
  unavailable?: boolean;
  /** Whether everything that the request read is checked for serialization conflicts before the commit (L17). */
  serializable?: boolean;
  /** Whether the request failed, and its rollback undid a write that its handler had committed (L19). */
  discarded?: boolean;
  /** A downstream call that was declined with a 4xx status, and whose response had `discarded`. */
  omitted?: string;
  /** The name of the responding service. */
  service?: string;
  /** Whether the service made no calls of its own, and used at most one pool. */
  leaf?: boolean;
  /** The human-readable reason for a failure or refusal. */
  reason?: string;
  /** The name of the error that `reason` describes. */
  errorName?: string;
}

/** Sanitizes text for headers, logs and terminals, by reducing it to one bounded line of printable ASCII. */
export function printable(text: string): string {
  const line = text.replace(/[^!-~]+/g, " ").trim();
  return line.slice(0, MAX_REASON).trim();
}

// A semicolon would end the parameter, and a comma would look like a repeated header.
const encodeText = (text: string) => printable(text).replace(/[%,;]/g, encodeURIComponent);
const decodeText = (text: string) => printable(text.replace(/%(25|2C|3B)/g, decodeURIComponent)) || undefined;

/** Formats a header that consists only of a value, such as "refused", and a problem. */
export function formatReason(value: string, { message: reason, name: errorName }: Problem): string {
  return formatReceipts({ words: [value], tickets: new Map(), readOnly: false, reads: [], reason, errorName });
}

export function formatReceipts({
  words,
  tickets,
  readOnly,
  reads,
  participant,
  unavailable,
  serializable,
  discarded,
  omitted,
  service,
  leaf,
  reason,
  errorName,
}: Receipts): string {
  const parts = [words.join(" ")];
  if (tickets.size > 0) parts.push(`hold=${formatTickets(tickets)}`);
  if (tickets.size > 0 && readOnly) parts.push("read-only");
  if (reads.length > 0) parts.push(`read=${reads.join("+")}`);
  if (participant) parts.push(`participant=${participant}`);
  if (unavailable) parts.push("unavailable");
  if (serializable) parts.push("serializable");
  if (discarded) parts.push("discarded");
  if (omitted) parts.push(`omitted=${encodeText(omitted)}`);
  if (service) parts.push(`service=${service}`);
  if (service && leaf) parts.push("leaf");
  if (errorName) parts.push(`error=${errorName}`);
  if (reason) parts.push(`reason=${encodeText(reason)}`);
  return parts.join(";");
}

/** Parses a header. Returns undefined if one of its lists is malformed, unless the header reports a failure. */
export function parseReceipts(value: string): Receipts | undefined {
  const [first = "", ...parts] = value.split(";");
  const parameter = (name: string) =>
    parts
      .filter((part) => part.startsWith(`${name}=`))
      .map((part) => part.slice(name.length + 1))
      .join("+");

  const words = first.split(" ");
  const tickets = parseTickets(parameter("hold"));
  const reads = parameter("read").split("+").filter(Boolean);
  if (words[0] !== "failed" && !(tickets && reads.every(isParticipant))) return undefined;

  const service = [parameter("service")].find(isServiceName);
  return {
    words,
    tickets: tickets ?? new Map(),
    readOnly: parts.includes("read-only"),
    reads: reads.filter(isParticipant),
    participant: [parameter("participant")].find(isParticipant),
    unavailable: parts.includes("unavailable"),
    serializable: parts.includes("serializable"),
    discarded: parts.includes("discarded"),
    omitted: decodeText(parameter("omitted")),
    service,
    leaf: service !== undefined && parts.includes("leaf"),
    reason: decodeText(parameter("reason")),
    errorName: [parameter("error")].find(isErrorName),
  };
}
