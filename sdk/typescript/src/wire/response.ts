// The value of the header Concordat-Receipts.

import { isParticipant } from "./names.js";
import { formatTickets, isServiceName, parseTickets, type Tickets } from "./ticket.js";

/** The most characters that a service can put into its caller's error. */
const MAX_REASON = 1000;

/** The content of a receipts header. */
export interface Receipts {
  /** Such as "none", or a count and the receipts. */
  words: string[];
  tickets: Tickets;
  /** The tickets stand for no write. */
  readOnly: boolean;
  /** The participants with protected reads that have ended. */
  reads: string[];
  /** Where a failure has happened. */
  participant?: string;
  /** A database or service could not take part in the request or its calls. */
  unavailable?: boolean;
  /** The receipts and tickets cover all that the request has read, and their branches are validated (L17). */
  serializable?: boolean;
  /** The name of the service that answers. */
  service?: string;
  /** That service has made no call, and has used at most one pool. */
  leaf?: boolean;
  /** Why the request has failed or was refused. It is only for people to read. */
  reason?: string;
}

/** Makes a text safe for a header, a log and a terminal: one line of printable ASCII, of limited length. */
export function printable(text: string): string {
  const line = text.replace(/[^!-~]+/g, " ").trim();
  return line.slice(0, MAX_REASON).trim();
}

/** Returns a header that has only a value, such as "refused", and its reason. */
export function formatReason(value: string, reason: string): string {
  return formatReceipts({ words: [value], tickets: new Map(), readOnly: false, reads: [], reason });
}

export function formatReceipts({
  words,
  tickets,
  readOnly,
  reads,
  participant,
  unavailable,
  serializable,
  service,
  leaf,
  reason,
}: Receipts): string {
  const parts = [words.join(" ")];
  if (tickets.size > 0) parts.push(`hold=${formatTickets(tickets)}`);
  if (tickets.size > 0 && readOnly) parts.push("read-only");
  if (reads.length > 0) parts.push(`read=${reads.join("+")}`);
  if (participant) parts.push(`participant=${participant}`);
  if (unavailable) parts.push("unavailable");
  if (serializable) parts.push("serializable");
  if (service) parts.push(`service=${service}`);
  if (service && leaf) parts.push("leaf");
  // A semicolon would end the parameter, and a comma would look like a repeated header.
  if (reason) parts.push(`reason=${printable(reason).replace(/[%,;]/g, encodeURIComponent)}`);
  return parts.join(";");
}

/** Returns undefined if a list is malformed. A failure counts even then. */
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
    service,
    leaf: service !== undefined && parts.includes("leaf"),
    reason: printable(parameter("reason").replace(/%(25|2C|3B)/g, decodeURIComponent)) || undefined,
  };
}
