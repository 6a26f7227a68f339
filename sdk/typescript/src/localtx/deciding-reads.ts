// A pool's memory of the reads that its branches have followed with a write (L20).

import { processWide } from "../support/globals.js";

export const MAX_SHAPES = 4096;
export const MAX_TARGETS = 8;
const MAX_ABANDONED = 256;
/** Until a shape has run this often, a write may yet turn out to follow it. */
export const WARM_UP = 20;

interface Shape {
  runs: number;
  /** As in `Statement`. */
  readonly targets: Map<string, string>;
}

const memories = processWide("decidingReads", new WeakMap<object, DecidingReads>());

/** GET and HEAD requests have keys of their own, because an ORM sends the same text whether or not a write follows. */
export const keyOf = (shape: string, hasSafeMethod: boolean) => (hasSafeMethod ? `GET ${shape}` : shape);

/** The most recently used shapes, and the branches that ordinary requests no longer wait for. */
export class DecidingReads {
  /** Whether an ordinary request may meet a deciding read. */
  hasAny = false;
  abandoned: readonly string[] = [];
  readonly #shapes = new Map<string, Shape>();

  static of(pool: object): DecidingReads {
    return memories.getOrInsertComputed(pool, () => new DecidingReads());
  }

  /** Records that a branch sends a read, and reports whether its shape is still new. */
  countRun(key: string): boolean {
    return ++this.#use(key).runs <= WARM_UP;
  }

  /** Returns the tables whose writes a read decides. */
  targets(key: string): ReadonlyMap<string, string> {
    return this.#shapes.has(key) ? this.#use(key).targets : new Map();
  }

  learn(key: string, target: string, table: string): void {
    const { targets } = this.#use(key);
    if (targets.size < MAX_TARGETS) targets.set(target, table);
    this.hasAny ||= !key.startsWith("GET ");
  }

  forget(): void {
    this.#shapes.clear();
    this.hasAny = false;
  }

  abandon(branches: string[]): void {
    if (branches.length > 0) this.abandoned = [...new Set([...this.abandoned, ...branches])].slice(-MAX_ABANDONED);
  }

  /** Given all undecided branches, returns those to wait for. Forgets the others, whose names can recur. */
  withoutAbandoned(undecided: string[]): string[] {
    this.abandoned = this.abandoned.filter((branch) => undecided.includes(branch));
    return undecided.filter((branch) => !this.abandoned.includes(branch));
  }

  #use(key: string): Shape {
    const shape = this.#shapes.get(key) ?? { runs: 0, targets: new Map() };
    setLatest(this.#shapes, key, shape, MAX_SHAPES);
    return shape;
  }
}

/** Moves an entry to the end of a map, and drops the oldest one if there are more than `limit`. */
export function setLatest<V>(map: Map<string, V>, key: string, value: V, limit: number): void {
  map.delete(key);
  map.set(key, value);
  if (map.size > limit) map.delete(map.keys().next().value ?? "");
}
