import { processWide } from "../support/globals.js";
import { race, within } from "../support/time.js";
import { randomName } from "../wire/names.js";
import { isServiceName } from "../wire/ticket.js";
import type { Hold, Registry } from "./hold.js";

/** One for each service that has a name. */
const allHolders = processWide("holders", new Set<Holder<unknown>>());

/** The holds of one service in one process. Another service with the same name has another id, and cannot find them. */
export class Holder<Callback> implements Registry<Callback> {
  readonly id = randomName(16);
  readonly holds = new Set<Hold<Callback>>();
  stopping = false;

  constructor(
    readonly name: string,
    readonly maxHolds: number | undefined,
    readonly onRolledBack: (callbacks: Callback[], run: string) => void,
  ) {
    if (!isServiceName(name)) throw new TypeError(`serviceName must be 1 to 64 of [A-Za-z0-9._-], got "${name}"`);
    allHolders.add(this as Holder<unknown>);
  }

  /** Returns the hold of the run ID:RUN that has issued a ticket, unless it has ended. */
  find(run: string, ticket = ""): Hold<Callback> | undefined {
    return [...this.holds].find((hold) => hold.run === run && hold.issued.has(ticket));
  }
}

/**
 * The first step of a graceful stop. The services of this process take no new holds, so callers go to other replicas.
 * Open holds get some time to finish; the rest is rolled back, and their callers retry.
 *
 * Call it before you close the server, because a hold needs further requests to finish.
 *
 * @param timeout how long to wait, in ms
 */
export async function finishHolds(timeout = 5000): Promise<void> {
  const holders = [...allHolders];
  for (const holder of holders) holder.stopping = true;

  const holds = holders.flatMap((holder) => [...holder.holds]);
  const finished = Promise.all(holds.map((hold) => hold.finished));
  await within(timeout, undefined, (signal) => race(finished, signal)).catch(() => {});

  await Promise.all(holds.map((hold) => hold.drop()));
}
