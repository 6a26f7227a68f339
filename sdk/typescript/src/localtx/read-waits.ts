// Decides which reads of a branch wait for the undecided branches of other runs (L20).
//
// A handler takes a mutex, uses the last coupon, commits and releases the mutex. Its branch is still undecided when the
// next request takes the mutex, so that request's check would find the coupon unused. The check therefore waits. A read
// does so if the pool has seen a write follow it, or has not seen it often enough to tell.

import { awaitWriters } from "../branch/await-writers.js";
import type { Branch } from "../branch/branch.js";
import { isStricter } from "../branch/isolation.js";
import { timeLeft } from "../branch/scope.js";
import { millis } from "../wire/names.js";
import { DecidingReads, keyOf, setLatest } from "./deciding-reads.js";
import type { Statement } from "./sqltext/sqltext.js";
import { lockingForm, type Read } from "./sqltext/tables.js";

const MAX_RECENT = 256;

/** What is needed to send a statement's text in another form. */
export interface Repeatable {
  readonly parameters: unknown;
  /** In MariaDB and MySQL, sends another text with the same parameters and options. */
  sendAs?(text: string): Promise<unknown>;
}

/** A read that is about to wait. */
export interface ReadWait extends Repeatable {
  readonly text: string;
  readonly read: Read;
  /** As in `Statement`. Empty for all of the read's tables. */
  readonly targets: ReadonlyMap<string, string>;
}

/** Follows the reads and writes of one branch, across all calls. */
export class ReadWaits {
  /** The names in the latest shapes. */
  readonly #recent = new Map<string, Set<string>>();
  /** The targets that have been compared with all of those. */
  readonly #learned = new Set<string>();
  /** The tables for which a wait has ended undecided. */
  readonly #stale = new Set<string>();

  constructor(private readonly branch: Branch) {}

  /** Records a statement, and returns the wait that it needs. */
  plan({ text, read, targets: written }: Statement, repeatable: Repeatable): ReadWait | undefined {
    const { scope, protocol, pool } = this.branch;
    if (!protocol.readWait || !scope.readWaits || scope.serializable) return undefined;

    const memory = DecidingReads.of(pool);
    for (const [target, table] of written) this.#learn(memory, target, table);
    if (!read) return undefined;

    const key = keyOf(read.shape(), scope.hasSafeMethod);
    if (!this.#recent.has(key)) this.#learned.clear();
    setLatest(this.#recent, key, this.#recent.get(key) ?? read.names(), MAX_RECENT);

    const isNew = memory.countRun(key);
    const targets = memory.targets(key);
    return targets.size > 0 || (isNew && read.hasFrom) ? { ...repeatable, text, read, targets } : undefined;
  }

  #learn(memory: DecidingReads, target: string, table: string): void {
    if (this.#learned.has(target)) return;
    this.#learned.add(target);
    for (const [key, names] of this.#recent) if (names.has(table)) memory.learn(key, target, table);
  }

  /** Fails the run if the statement writes to a table whose rows an earlier read may have missed. */
  checkWrite({ targets }: Statement): void {
    const table = targets.values().find((each) => this.#stale.has(each));
    if (table === undefined) return;

    this.branch.causedFailure = true;
    throw this.branch.scope.failures.failStaleRead(table);
  }

  /** Waits in PostgreSQL, inside the read's savepoint. The time does not make the read count as slow. */
  async awaitWriters({ text, read, parameters, targets }: ReadWait): Promise<void> {
    const { branch } = this;
    const { level } = branch.knownIsolation;
    if (level && isStricter(level, "read committed")) return; // the snapshot exists already

    const limit = millis(branch.scope.lockWait);
    const waitFor = { read: text.slice(0, read.end), parameters, tables: [...targets.keys()], limit };
    try {
      for (const { table } of await awaitWriters(branch.query, waitFor)) this.#stale.add(table.toLowerCase());
    } finally {
      branch.call.statementSent = performance.now();
    }
  }

  /** Reports whether `probe` would do anything. A lock could be that of an independent branch's own run. */
  canProbe({ text }: ReadWait): boolean {
    const { protocol, scope } = this.branch;
    return protocol.readWait === "probe" && !scope.independent && !protocol.storedCode?.locking?.test(text);
  }

  /** Waits in MariaDB or MySQL, while the branch has no transaction. */
  async probe(wait: ReadWait): Promise<void> {
    const { branch } = this;
    if (!this.canProbe(wait)) return;

    const send = (clause: string) => branch.send(async () => wait.sendAs?.(lockingForm(wait.text, clause)));
    if (!(await branch.protocol.probe?.(send, Math.min(branch.scope.lockWait, timeLeft(branch.scope))))) return;
    for (const table of wait.targets.size > 0 ? wait.targets.values() : wait.read.names()) this.#stale.add(table);
  }
}
