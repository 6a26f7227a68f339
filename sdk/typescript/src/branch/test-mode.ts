// The database side of test mode, which lets applications test their code without a cluster. The test database needs
// neither prepared transactions nor Concordat's stored routines: a "prepared" branch simply stays open until it commits
// or rolls back.

import { namedText } from "../wire/errors.js";
import type { BranchState, Dialect, FirstStatement, Protocol, SavepointRoutines } from "./dialect.js";
import type { IsolationLevel } from "./isolation.js";

/**
 * Adapts a dialect for test mode. The check for outdated snapshots (localtx/snapshot.ts) is disabled, because the
 * branch may be running inside the test's own transaction, which may have taken its snapshot at any time. A
 * survey keeps that check, in order to report what a real branch would refuse.
 */
export function testDialect(real: Dialect, isSurveyed: boolean): Dialect {
  return {
    ...real,
    sharesSnapshot: isSurveyed && real.sharesSnapshot,
    selectReadOnlyDefault: undefined,
    protocol: (branch) => new TestProtocol(branch, real.syntax === "postgres", isSurveyed && real.sharesSnapshot),
  };
}

/** Runs a branch as an ordinary transaction, or as a savepoint in the test's transaction. */
class TestProtocol implements Protocol {
  readonly savepoints?: PlainSavepoints;
  readonly maySettle = true;
  /** Whether the branch is a savepoint inside a transaction that the test has opened. */
  #nested = false;

  constructor(
    private readonly branch: BranchState,
    private readonly isPostgres: boolean,
    private readonly checksSnapshot: boolean,
  ) {
    if (isPostgres) this.savepoints = new PlainSavepoints(branch, () => this.#nested);
  }

  /** Only chooses the level that a real branch would have, for the rules that depend on it. */
  async startAgain(isolation?: IsolationLevel, first?: FirstStatement): Promise<void> {
    if (!isolation) await this.branch.chooseLevel(first, (await first?.beforeStart()) ?? [], true);
  }

  async begin(isolation?: IsolationLevel, first?: FirstStatement): Promise<void> {
    const { branch } = this;
    if (this.checksSnapshot) await this.startAgain(isolation, first);

    // Detect a transaction opened by the test. In every database, these statements fail outside a transaction.
    this.#nested = await branch.sql("SAVEPOINT concordat_test", "ROLLBACK TO SAVEPOINT concordat_test").then(
      () => true,
      () => false,
    );
    if (this.#nested) return;

    const setLevel = isolation ? [`SET TRANSACTION ISOLATION LEVEL ${isolation}`] : [];
    await branch.step(...(this.isPostgres ? ["BEGIN", ...setLevel] : [...setLevel, "BEGIN"]));
  }

  async endIfOnlyRead(): Promise<boolean> {
    return false;
  }

  async prepare(): Promise<void> {
    // Check deferred constraints now, as a real prepare would, before any other database commits.
    if (this.isPostgres && !this.#nested) await this.branch.sql("SET CONSTRAINTS ALL IMMEDIATE");
  }

  async commitOnePhase(): Promise<void> {
    throw new Error(namedText("internal-error", "test mode ignores one-phase commit"));
  }

  rollBack(): Promise<void> {
    return this.settle("ROLLBACK");
  }

  async settle(verb: "COMMIT" | "ROLLBACK"): Promise<void> {
    if (this.#nested && verb === "ROLLBACK") await this.branch.sql("ROLLBACK TO SAVEPOINT concordat_test");
    await this.branch.sql(this.#nested ? "RELEASE SAVEPOINT concordat_test" : verb);
  }
}

/**
 * Keeps one local transaction's SET LOCAL from leaking into the next. In production, Concordat's stored routines do
 * this. This class uses plain SQL instead, so it cannot detect settings changed inside the application's stored
 * functions. The methods are documented in dialect.ts.
 */
class PlainSavepoints implements SavepointRoutines {
  /** For each setting, a statement that restores the value it had before the first SET LOCAL. */
  readonly #originals = new Map<string, string>();

  constructor(
    private readonly branch: BranchState,
    private readonly isNested: () => boolean,
  ) {}

  /**
   * Reports whether the current local transaction has written, by counting locks. In PostgreSQL, a transaction and each
   * of its open savepoints acquire a transaction id lock at their first write. One lock belongs to the top-level
   * transaction. If the branch is a savepoint in the test's transaction, a second belongs to that savepoint. Any
   * further lock belongs to the local transaction.
   */
  async hasWritten(): Promise<boolean> {
    const locks = await this.branch.step(
      `SELECT pg_catalog.count(*)::pg_catalog.text FROM pg_catalog.pg_locks
       WHERE pid OPERATOR(pg_catalog.=) pg_catalog.pg_backend_pid() AND locktype OPERATOR(pg_catalog.=) 'transactionid'`,
    );
    return Number(locks) > (this.isNested() ? 2 : 1);
  }

  /** Returns a statement that restores a setting to its current value. */
  #snapshot(name: string): Promise<string> {
    return this.branch.step(
      `SELECT pg_catalog.format('SELECT pg_catalog.set_config(%L, %L, true);',
         '${name}', pg_catalog.current_setting('${name}', true))`,
    );
  }

  async saveSettings(local: string[]): Promise<void> {
    for (const name of local) {
      if (name !== "?" && !this.#originals.has(name)) this.#originals.set(name, await this.#snapshot(name));
    }
  }

  keepSettings(session: string[]): void {
    for (const name of session) this.#originals.delete(name);
  }

  restoreSettings(): void {
    this.branch.defer(...this.#originals.values());
  }

  /** Restores the original settings, and returns the SQL with which `resumeSettings` reapplies the current ones. */
  async suspendSettings(): Promise<string> {
    let state = "";
    for (const [name, original] of this.#originals) {
      const present = await this.#snapshot(name);
      if (present !== original) state += present;
    }
    this.restoreSettings();
    return state;
  }

  hideSettings(): void {
    this.restoreSettings();
  }

  resumeSettings(state: string): void {
    this.branch.defer(state);
  }
}
