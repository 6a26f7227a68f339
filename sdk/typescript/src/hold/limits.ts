// A hold keeps a database transaction open between calls, and occupies a pooled connection for all that time. Without a
// limit, slow callers could exhaust a service's pool. Each hold must therefore take one of a fixed number of slots
// before it acquires a connection.

import { EventEmitter, once } from "node:events";
import type { Pool } from "../branch/pool.js";
import { Mutex } from "../support/mutex.js";

/** The default for `maxHolds` if the pool's size is unlimited. */
const WITHOUT_POOL_LIMIT = 8;

/** A pool whose connections can be held. */
export interface LimitedPool extends Pool {
  readonly slots: HoldSlots;
}

/** A hold that occupies a slot. */
interface Occupant {
  drop(): Promise<unknown>;
}

/** Limits the held branches of one pool, so that ordinary requests still get a connection. */
export class HoldSlots {
  readonly holds = new Set<Occupant>();
  readonly #queue = new Mutex();
  readonly #events = new EventEmitter();

  constructor(private readonly pool: { readonly size?: number }) {}

  get defaultLimit(): number {
    const { size } = this.pool;
    return size && Number.isFinite(size) ? Math.floor(size * 0.75) : WITHOUT_POOL_LIMIT;
  }

  /** Takes a slot once fewer than `limit` are in use. Rejects if the signal aborts first. */
  async take(hold: Occupant, limit: number, signal: AbortSignal): Promise<void> {
    const unlock = await this.#queue.lock(signal);
    try {
      while (this.holds.size >= limit) await once(this.#events, "free", { signal });
      this.holds.add(hold);
    } finally {
      unlock();
    }
  }

  free(hold: Occupant): void {
    if (this.holds.delete(hold)) this.#events.emit("free");
  }
}
