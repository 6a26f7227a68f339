// Keeps track of the holds in this process. A hold is a set of database transactions that a service keeps open between
// the calls of one run. Each response carries a token called a ticket, which the next call presents in order to
// continue the same hold. Holds exist only in memory, so a graceful shutdown must give them time to finish.

import { processWide } from "../support/globals.js";
import { race } from "../support/time.js";
import { randomName } from "../wire/names.js";
import { isServiceName } from "../wire/ticket.js";
import type { Hold, Registry } from "./hold.js";

/** The holders in this process: one for each service that has a `serviceName`. */
const allHolders = processWide("holders", new Set<Holder<unknown>>());

/**
 * The registry of one service's holds in one process. Tickets contain its random `id`, so another service cannot reach
 * these holds even if it has the same name.
 */
export class Holder<Callback> implements Registry<Callback> {
  readonly id = randomName(16);
  readonly holds = new Set<Hold<Callback>>();
  /** Set during a graceful shutdown, in which the service begins no new holds. */
  stopping = false;

  constructor(
    readonly name: string,
    readonly maxHolds: number | undefined,
    readonly onRolledBack: (callbacks: Callback[], run: string) => void,
  ) {
    if (!isServiceName(name))
      throw new TypeError(`serviceName must be 1 to 64 characters from [A-Za-z0-9._-], got "${name}"`);
    allHolders.add(this as Holder<unknown>);
  }

  /** Returns the open hold that issued `ticket` for the run `ID:RUN`, if there is one. */
  find(run: string, ticket = ""): Hold<Callback> | undefined {
    return [...this.holds].find((hold) => hold.run === run && hold.issued.has(ticket));
  }
}

/**
 * Starts a graceful shutdown. The services in this process stop accepting new holds, so that callers move to other
 * replicas. Existing holds get up to `timeout` to finish. Any that remain are rolled back, and their callers get a
 * retryable conflict.
 *
 * Call this before closing the server, because a hold needs further requests in order to finish.
 *
 * @param timeout how long to wait, in milliseconds
 */
export async function finishHolds(timeout = 5000): Promise<void> {
  const holders = [...allHolders];
  for (const holder of holders) holder.stopping = true;

  const holds = holders.flatMap((holder) => [...holder.holds]);
  const finished = Promise.all(holds.map((hold) => hold.finished));
  await race(finished, undefined, timeout).catch(() => {});

  await Promise.all(holds.map((hold) => hold.drop()));
}
