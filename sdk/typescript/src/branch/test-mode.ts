import type { BranchState, Dialect, Protocol, SavepointRoutines } from "./dialect.js";
import type { IsolationLevel } from "./isolation.js";

/** Returns the dialect of test mode in a database. A branch may be in the test's own transaction, with any snapshot. */
export function testDialect(real: Dialect): Dialect {
  return {
    ...real,
    sharesSnapshot: false,
    selectReadOnlyDefault: undefined,
    protocol: (branch) => new TestProtocol(branch, real.syntax === "postgres"),
  };
}

/** A branch in test mode: an ordinary transaction, or a savepoint in the test's own. It needs none of the routines. */
class TestProtocol implements Protocol {
  readonly savepoints?: PlainSavepoints;
  #nested = false;

  constructor(
    private readonly branch: BranchState,
    private readonly isPostgres: boolean,
  ) {
    if (isPostgres) this.savepoints = new PlainSavepoints(branch, () => this.#nested);
  }

  async begin(isolation?: IsolationLevel): Promise<void> {
    const { branch } = this;
    // In every database, this fails outside a transaction.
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
    // A real prepare checks the deferred constraints, before any other database commits.
    if (this.isPostgres && !this.#nested) await this.branch.sql("SET CONSTRAINTS ALL IMMEDIATE");
  }

  async commitOnePhase(): Promise<void> {
    throw new Error("the test mode ignores one-phase commit");
  }

  rollBack(): Promise<void> {
    return this.settle("ROLLBACK");
  }

  async settle(verb: "COMMIT" | "ROLLBACK"): Promise<void> {
    if (this.#nested && verb === "ROLLBACK") await this.branch.sql("ROLLBACK TO SAVEPOINT concordat_test");
    await this.branch.sql(this.#nested ? "RELEASE SAVEPOINT concordat_test" : verb);
  }
}

/** Does with plain SQL what the routines do, except that it does not notice what stored functions change. */
class PlainSavepoints implements SavepointRoutines {
  /** For each setting, the statement that restores its value from outside any local transaction. */
  readonly #originals = new Map<string, string>();

  constructor(
    private readonly branch: BranchState,
    private readonly isNested: () => boolean,
  ) {}

  /** A transaction and each of its open savepoints lock a transaction id when they first write. */
  async hasWritten(): Promise<boolean> {
    const locks = await this.branch.step(
      `SELECT pg_catalog.count(*)::pg_catalog.text FROM pg_catalog.pg_locks
       WHERE pid OPERATOR(pg_catalog.=) pg_catalog.pg_backend_pid() AND locktype OPERATOR(pg_catalog.=) 'transactionid'`,
    );
    return Number(locks) > (this.isNested() ? 2 : 1);
  }

  /** Returns a statement that gives a setting its present value. */
  #snapshot(name: string): Promise<string> {
    return this.branch.step(
      `SELECT pg_catalog.format('SELECT pg_catalog.set_config(%L, %L, true);',
         '${name}', pg_catalog.current_setting('${name}', true))`,
    );
  }

  async saveSettings(local: string[]): Promise<void> {
    for (const name of local) {
      if (!this.#originals.has(name)) this.#originals.set(name, await this.#snapshot(name));
    }
  }

  keepSettings(session: string[]): void {
    for (const name of session) this.#originals.delete(name);
  }

  restoreSettings(): void {
    this.branch.defer(...this.#originals.values());
  }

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
