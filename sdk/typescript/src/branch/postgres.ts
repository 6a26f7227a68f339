import { createHash, randomBytes } from "node:crypto";
import { millis } from "../wire/names.js";
import type { BranchState, Dialect, Protocol, SavepointRoutines, SharedSavepoints } from "./dialect.js";
import type { IsolationLevel } from "./isolation.js";
import { timeLeft } from "./scope.js";
import { isListingSettings } from "./sql-error.js";

const BEGIN_BRANCH = "CALL concordat.begin_branch";
const REMEMBER_SETTINGS = "CALL concordat.remember_settings()";
const RESTORE_SETTINGS = "SELECT concordat.restore_settings()";
const SUSPEND_SETTINGS = "SELECT concordat.suspend_settings()";

/**
 * The last receipt on each connection of a pool. Later branches on that connection copy its participant and owner.
 * A restart or failover makes a receipt outdated, but also ends its connection.
 */
const lastReceipts = new WeakMap<object, WeakMap<object, string>>();
const participants = new WeakMap<object, string>();
/** The pools for which begin_branch has said that the table concordat.setting has a row. */
const poolsWithListedSettings = new WeakSet<object>();

export const POSTGRES: Dialect = {
  syntax: "postgres",
  batchesStatements: true,
  nestsSavepoints: true,
  errorAborts: true,
  rollbackReleasesLocks: true,
  rollbackUndoesSettings: true,
  sharesSnapshot: false,
  beginCommits: false,
  setsNextTransaction: false,
  cachedSubtransactions: 64,

  setReadOnly: "SET LOCAL transaction_read_only = on",
  applyReadOnlyDefault:
    "SELECT pg_catalog.set_config('transaction_read_only', 'on', true)" +
    " WHERE pg_catalog.current_setting('default_transaction_read_only')::pg_catalog.bool",
  selectDefaultIsolation: "SHOW default_transaction_isolation",

  irreversibleChangeAdvice: "give set_config a literal or a parameter as its name and scope",
  protocol: (branch) => new PostgresProtocol(branch),
};

/** Returns the key of a run's advisory lock, as the routine lock_key would. */
function lockKey(run: string): string {
  return createHash("sha256").update(run).digest().readBigInt64BE().toString();
}

/** A branch as a prepared transaction of PostgreSQL. */
class PostgresProtocol implements Protocol, SavepointRoutines, SharedSavepoints {
  readonly savepoints = this;
  readonly shared = this;
  /** The last result of the routine keep_locks. */
  #keptLocks = "";
  /** A statement may have taken or released a session lock since then. */
  #locksChanged = false;
  /** Any statement of the branch has taken or released one. */
  #usedSessionLocks = false;
  /**
   * The database lists settings to compare, or a statement has named one to restore. Most branches have neither reason,
   * and do not call the routines that compare and restore settings.
   */
  #tracksSettings = false;

  constructor(private readonly branch: BranchState) {}

  get #name(): string {
    return `'${this.branch.scope.run}:${this.branch.qualifier}'`;
  }

  async begin(isolation?: IsolationLevel): Promise<void> {
    const { branch } = this;
    this.#tracksSettings = poolsWithListedSettings.has(branch.pool);

    branch.defer(isolation ? `BEGIN ISOLATION LEVEL ${isolation}` : "BEGIN");
    if (this.#tracksSettings) branch.defer(REMEMBER_SETTINGS);
    branch.defer(`${BEGIN_BRANCH}(${branch.beginArguments}, ${lockKey(branch.scope.run)})`);
    if (branch.held) branch.setCallSavepoint();
  }

  /**
   * A pool assumes that its database lists no settings, until begin_branch refuses that. No statement after that call has
   * run, and none of the application has been sent, so the whole round trip can be repeated.
   */
  beginAgain(error: unknown, statements: string[]): string[] | undefined {
    const begin = statements.findIndex((statement) => statement.startsWith(BEGIN_BRANCH));
    if (begin < 0 || !isListingSettings(error)) return undefined;

    poolsWithListedSettings.add(this.branch.pool);
    this.#tracksSettings = true;
    return ["ROLLBACK", ...statements.slice(0, begin), REMEMBER_SETTINGS, ...statements.slice(begin)];
  }

  /** Asks the database before and after each statement that takes or releases a session lock. */
  async keepLocks(changes: boolean): Promise<void> {
    if (!changes && !this.#locksChanged) return;

    this.#keptLocks = await this.branch.step(`SELECT concordat.keep_locks('${this.#keptLocks}')`);
    this.#locksChanged = changes;
    this.#usedSessionLocks ||= changes;
  }

  async endIfOnlyRead(mustPrepare: boolean): Promise<boolean> {
    const { branch } = this;
    const receipt = this.#deriveReceipt() ?? (await this.#askForReceipt(mustPrepare));
    if (this.#usedSessionLocks) branch.defer(`CALL concordat.transfer_locks('${this.#keptLocks}')`);

    if (receipt) {
      branch.setReceipt(receipt);
      this.#rememberReceipt(receipt);
      return false;
    }

    // ROLLBACK would undo the application's changes to the session, such as the reset of a tenant's schema.
    await branch.sql("CALL concordat.end_read_only_branch()", "COMMIT");
    return true;
  }

  prepare(): Promise<void> {
    const { branch } = this;
    branch.mayBePrepared = true;
    return this.#end(
      `CALL concordat.mark_branch('${branch.receipt}', ${branch.watchedUntil})`,
      `PREPARE TRANSACTION ${this.#name}`,
      ...(branch.scope.serializable ? this.#validation() : []),
    );
  }

  /** Fails if something that the prepared branch has read was overwritten. docs/design/serializable.md has the proof. */
  #validation(): string[] {
    const { scope } = this.branch;
    const longestWait = millis(Math.min(scope.lockTimeout, timeLeft(scope)));
    return [
      "BEGIN ISOLATION LEVEL SERIALIZABLE READ WRITE",
      `CALL concordat.validate_branch(${this.#name}, ${longestWait})`,
      "ROLLBACK",
    ];
  }

  commitOnePhase(): Promise<void> {
    return this.#end("CALL concordat.allow_one_phase_commit()", "COMMIT");
  }

  /** An error may mean that the server is no longer admitted. The receipts that the pool knows are then outdated. */
  async #end(...statements: string[]): Promise<void> {
    try {
      await this.branch.sql(...statements);
    } catch (error) {
      lastReceipts.delete(this.branch.pool); // of all connections, because a retry may get another one
      throw error;
    }
  }

  /** Returns "" if the branch needs no prepare. */
  #askForReceipt(mustPrepare: boolean): Promise<string> {
    // Only if a statement may have taken an advisory lock does the routine look into pg_locks, which is slow.
    const mayLock = this.branch.writeStatements > 0 || this.#usedSessionLocks;
    return this.branch.sql(`SELECT concordat.name_branch(${mustPrepare}, ${mayLock})`);
  }

  #rememberReceipt(receipt: string): void {
    const { pool, connection } = this.branch;
    if (connection) lastReceipts.set(pool, (lastReceipts.get(pool) ?? new WeakMap()).set(connection, receipt));
  }

  /** Saves a round trip for a branch that certainly needs a prepare. mark_branch refuses the receipt if it is outdated. */
  #deriveReceipt(): string | undefined {
    const { scope, pool, connection, modifiedRows } = this.branch;
    const last = connection && lastReceipts.get(pool)?.get(connection);
    if (!(modifiedRows || scope.serializable) || !last) return undefined;

    const [participant, , , owner] = last.split(/[=:]/);
    return `${participant}=${scope.run}:${owner}:${millis(timeLeft(scope))}:${randomBytes(6).toString("hex")}`;
  }

  async rollBack(): Promise<void> {
    // The locks that the branch's statements have given the session must not stay in the pool. Their release is part of
    // this round trip, because a pooler may give the next one to another session. Without such a statement, a lock may
    // be older than the branch, as from a connect hook, and must stay.
    const unlock = this.#usedSessionLocks ? ["SELECT pg_catalog.pg_advisory_unlock_all()"] : [];
    await this.branch.sql("ROLLBACK", ...unlock);

    // A branch whose validation has failed is prepared, and other serializable ones wait for it. Its receipt was never
    // sent, so it cannot commit, and the library need not leave its rollback to the agent. An error means that the
    // prepare itself had failed.
    if (this.branch.scope.serializable && this.branch.mayBePrepared) await this.settle("ROLLBACK").catch(() => {});
  }

  async settle(verb: "COMMIT" | "ROLLBACK"): Promise<void> {
    await this.branch.sql(`${verb} PREPARED ${this.#name}`);
  }

  outcome(): Promise<string> {
    return this.branch.sql(`SELECT concordat.branch_outcome(${this.#name}, ${this.branch.watchedUntil})`);
  }

  protectedReads(level: string): Promise<string> {
    return this.branch.sql(`SELECT concordat.protected_reads(${level})`);
  }

  async participant(): Promise<string> {
    const { branch } = this;
    const name = participants.get(branch.pool) || (await branch.sql("SELECT concordat.participant_name()"));
    participants.set(branch.pool, name);
    return name;
  }

  async endCall(): Promise<void> {
    if (this.#tracksSettings) this.branch.defer("CALL concordat.end_call()");
  }

  callHasWritten(): Promise<boolean> {
    return this.#hasWrittenAt(this.branch.depth);
  }

  hasWritten(): Promise<boolean> {
    return this.#hasWrittenAt(this.branch.depth + 1);
  }

  branchHasWritten(): Promise<boolean> {
    return this.#hasWrittenAt(0);
  }

  async #hasWrittenAt(depth: number): Promise<boolean> {
    // As text, because the application may have its own parser for booleans.
    return (await this.branch.step(`SELECT concordat.savepoint_has_written(${depth})::pg_catalog.text`)) === "true";
  }

  async saveSettings(local: string[], session: string[]): Promise<void> {
    this.#tracksSettings = true;
    this.branch.defer(`CALL concordat.save_settings('${local.join(" ")}', '${session.join(" ")}')`);
  }

  /** Every branch needs this, because mark_branch refuses a change of role or search_path that it was not told of. */
  keepSettings(session: string[]): void {
    this.branch.defer(`CALL concordat.keep_settings('${session.join(" ")}')`);
  }

  restoreSettings(): void {
    if (this.#tracksSettings) this.branch.defer(RESTORE_SETTINGS);
  }

  endOfReads(isShared: boolean): string[] {
    if (!this.#tracksSettings) return [];
    return [isShared ? "CALL concordat.end_shared_reads()" : RESTORE_SETTINGS];
  }

  async suspendSettings(): Promise<string> {
    return this.#tracksSettings ? this.branch.step(SUSPEND_SETTINGS) : "";
  }

  hideSettings(): void {
    if (this.#tracksSettings) this.branch.defer(SUSPEND_SETTINGS);
  }

  resumeSettings(state: string): void {
    this.branch.defer(`CALL concordat.resume_settings('${state}')`);
  }
}
