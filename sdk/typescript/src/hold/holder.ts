import { globals } from "../support/globals.js";
import { race, within } from "../support/time.js";
import { randomName } from "../wire/names.js";
import { isServiceName } from "../wire/ticket.js";
import type { Hold } from "./hold.js";

/** The holds of one service in one process. Another service with the same name has another id, and cannot find them. */
export class Holder {
  readonly id = randomName(16);
  readonly holds = new Set<Hold>();
  stopping = false;

  constructor(
    readonly name: string,
    readonly maxHolds?: number,
  ) {
    if (!isServiceName(name)) throw new TypeError(`serviceName must be 1 to 64 of [A-Za-z0-9._-], got "${name}"`);
    globals.holders.add(this);
  }

  /** Returns the hold of the run ID:RUN that has issued a ticket, unless it has ended. */
  find(run: string, ticket = ""): Hold | undefined {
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
  const holders = [...globals.holders];
  for (const holder of holders) holder.stopping = true;

  const holds = holders.flatMap((holder) => [...holder.holds]);
  const finished = Promise.all(holds.map((hold) => hold.finished));
  await within(timeout, undefined, (signal) => race(finished, signal)).catch(() => {});

  await Promise.all(holds.map((hold) => hold.drop()));
}
