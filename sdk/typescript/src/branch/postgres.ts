import { randomBytes } from "node:crypto";
import { millis } from "../wire/names.js";
import type { BranchState, Dialect, Protocol, SavepointRoutines, SharedSavepoints } from "./dialect.js";
import type { IsolationLevel } from "./isolation.js";
import { timeLeft } from "./scope.js";

const UNLOCK_ALL = "SELECT pg_catalog.pg_advisory_unlock_all()";
const RESTORE_SETTINGS = "SELECT concordat.restore_settings()";
const SUSPEND_SETTINGS = "SELECT concordat.suspend_settings()";

/**
 * The last receipt on each connection of a pool. Later branches on that connection copy its participant and owner.
 * A restart or failover makes a receipt outdated, but also ends its connection.
 */
const lastReceipts = new WeakMap<object, WeakMap<object, string>>();
const participants = new WeakMap<object, string>();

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

  constructor(private readonly branch: BranchState) {}

  get #name(): string {
    return `'${this.branch.scope.run}:${this.branch.qualifier}'`;
  }

  async begin(isolation?: IsolationLevel): Promise<void> {
    this.branch.defer(
      isolation ? `BEGIN ISOLATION LEVEL ${isolation}` : "BEGIN",
      `CALL concordat.begin_branch(${this.branch.beginArguments})`,
    );

    if (this.branch.held) this.branch.setCallSavepoint();
  }

  /** Asks the database before and after each statement that takes or releases a session lock. */
  async keepLocks(changes: boolean): Promise<void> {
    this.#usedSessionLocks ||= changes;
    if (!changes && !this.#locksChanged) return;

    this.#keptLocks = await this.branch.step(`SELECT concordat.keep_locks('${this.#keptLocks}')`);
    this.#locksChanged = changes;
  }

  async prepare(watched: boolean): Promise<boolean> {
    const { branch } = this;

    // An administrator may have declared that only statements take advisory locks. The routines then rely on this.
    const mayLock = branch.sawWriteStatement || this.#usedSessionLocks;

    try {
      const receipt =
        this.#deriveReceipt() ?? (await branch.sql(`SELECT concordat.name_branch(${watched}, ${mayLock})`));
      if (this.#usedSessionLocks) branch.defer(`CALL concordat.transfer_locks('${this.#keptLocks}')`);

      if (!receipt) {
        // ROLLBACK would undo the application's changes to the session, such as the reset of a tenant's schema.
        await branch.sql("CALL concordat.end_read_only_branch()", "COMMIT");
        return false;
      }

      branch.setReceipt(receipt);
      branch.mayBePrepared = true;
      await branch.sql(`CALL concordat.mark_branch('${receipt}', ${watched})`, `PREPARE TRANSACTION ${this.#name}`);
      this.#rememberReceipt(receipt);
      return true;
    } catch (error) {
      lastReceipts.delete(branch.pool); // of all connections, because a retry may get another one
      throw error;
    }
  }

  #rememberReceipt(receipt: string): void {
    const { pool, connection } = this.branch;
    if (connection) lastReceipts.set(pool, (lastReceipts.get(pool) ?? new WeakMap()).set(connection, receipt));
  }

  /** Saves a round trip for a branch that has written. mark_branch refuses the receipt if it is outdated. */
  #deriveReceipt(): string | undefined {
    const { scope, pool, connection, modifiedRows } = this.branch;
    const last = connection && lastReceipts.get(pool)?.get(connection);
    if (!modifiedRows || !last) return undefined;

    const [participant, , , owner] = last.split(/[=:]/);
    return `${participant}=${scope.run}:${owner}:${millis(timeLeft(scope))}:${randomBytes(6).toString("hex")}`;
  }

  async rollBack(): Promise<void> {
    const { branch } = this;

    // The request's session locks must not stay in the pool, but one that the connection had before should, if the
    // request cannot have taken any. A pooler may give another round trip to another session.
    const unlock = this.#usedSessionLocks ? UNLOCK_ALL : `${UNLOCK_ALL} WHERE concordat.code_may_lock()`;
    await branch.sql("ROLLBACK", ...(branch.sentStatement ? [unlock] : []));
  }

  async settle(verb: "COMMIT" | "ROLLBACK"): Promise<void> {
    await this.branch.sql(`${verb} PREPARED ${this.#name}`);
  }

  outcome(): Promise<string> {
    return this.branch.sql(`SELECT concordat.branch_outcome(${this.#name})`);
  }

  protectedReads(level: string): Promise<string> {
    return this.branch.sql(`SELECT concordat.protected_reads(${level})`);
  }

  async participant(): Promise<string> {
    const { branch } = this;
    const name =
      participants.get(branch.pool) || (await branch.sql("SELECT pg_catalog.min(name) FROM concordat.participant"));
    participants.set(branch.pool, name);
    return name;
  }

  async endCall(): Promise<void> {
    this.branch.defer("CALL concordat.end_call()");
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
    this.branch.defer(`CALL concordat.save_settings('${local.join(" ")}', '${session.join(" ")}')`);
  }

  keepSettings(session: string[]): void {
    this.branch.defer(`CALL concordat.keep_settings('${session.join(" ")}')`);
  }

  restoreSettings(): void {
    this.branch.defer(RESTORE_SETTINGS);
  }

  endOfReads(isShared: boolean): string {
    return isShared ? "CALL concordat.end_shared_reads()" : RESTORE_SETTINGS;
  }

  rememberLocks(): void {
    this.branch.defer("CALL concordat.remember_locks()");
  }

  refuseNewLocks(): void {
    this.branch.defer("CALL concordat.refuse_new_locks()");
  }

  suspendSettings(): Promise<string> {
    return this.branch.step(SUSPEND_SETTINGS);
  }

  hideSettings(): void {
    this.branch.defer(SUSPEND_SETTINGS);
  }

  resumeSettings(state: string): void {
    this.branch.defer(`CALL concordat.resume_settings('${state}')`);
  }
}
