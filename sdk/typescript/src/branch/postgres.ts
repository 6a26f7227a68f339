// Runs a branch as a PostgreSQL prepared transaction. A branch that writes goes through these methods:
//
//   begin           BEGIN; CALL concordat.begin_branch(…)
//                   … the application's statements …
//   endIfOnlyRead   SELECT concordat.name_branch(…), which returns the receipt
//   prepare         CALL concordat.mark_branch(…); PREPARE TRANSACTION '…'
//   settle          COMMIT PREPARED '…' (only in a caller; the agent commits a service's branches)
//
// docs/design/libraries/branch.md specifies the SQL, and the Protocol interface in dialect.ts documents the methods.

import { createHash } from "node:crypto";
import { millis, randomName } from "../wire/names.js";
import type { BranchState, Dialect, Protocol } from "./dialect.js";
import { classify } from "./error-table.js";
import type { IsolationLevel } from "./isolation.js";
import { PostgresSavepoints } from "./postgres-savepoints.js";
import { timeLeft } from "./scope.js";
import { markedConnections } from "./session-locks.js";
import { SettingsList, settingsListOf } from "./tracked-settings.js";

/** The revision of the routines that this library needs. */
const REVISION = 9;

const BEGIN_BRANCH = "CALL concordat.begin_branch";
const REMEMBER_SETTINGS = "CALL concordat.remember_settings";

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

/** Facts about a pool's database, cached to save later branches a round trip. */
interface PoolCache {
  /** The database's participant name, or "" until it has been queried. */
  participant: string;
  settingsList: SettingsList;
  /**
   * The last receipt issued on each connection. `#deriveReceipt` uses it as a template for the next receipt. After a
   * server restart or failover, these templates are stale but harmless, because the old connections are closed.
   */
  lastReceipts: WeakMap<object, string>;
}

const poolCaches = new WeakMap<object, PoolCache>();

function cacheOf(pool: object): PoolCache {
  let cache = poolCaches.get(pool);
  if (!cache) {
    cache = { participant: "", settingsList: SettingsList.none, lastReceipts: new WeakMap() };
    poolCaches.set(pool, cache);
  }
  return cache;
}

/**
 * Returns the key of the advisory lock that begin_branch takes for a run. Concordat's stored routine lock_key must
 * compute the same value.
 */
function lockKey(run: string): string {
  return createHash("sha256").update(run).digest().readBigInt64BE().toString();
}

class PostgresProtocol implements Protocol {
  readonly savepoints: PostgresSavepoints;
  readonly #cache: PoolCache;

  #hasDerivedReceipt = false;

  readonly maySettle = true;
  readonly readWait = "routine";
  readonly writeGuard = { before: "CALL concordat.forbid_writes()", after: "CALL concordat.check_no_writes()" };

  constructor(private readonly branch: BranchState) {
    this.savepoints = new PostgresSavepoints(branch);
    this.#cache = cacheOf(branch.pool);
  }

  /** The prepared transaction's name, as a SQL literal. It is valid once the branch has a receipt. */
  get #name(): string {
    return `'${this.branch.scope.run}:${this.branch.qualifier}'`;
  }

  // Beginning the branch.

  /** Queues the opening statements without sending them, so that they share a round trip with the first savepoint. */
  async begin(isolation?: IsolationLevel): Promise<void> {
    const { branch } = this;
    branch.defer(isolation ? `BEGIN ISOLATION LEVEL ${isolation.toUpperCase()}` : "BEGIN");
    for (const statement of this.#assume(this.#cache.settingsList)) branch.defer(statement);
    branch.defer(this.#beginBranch());
    if (branch.held) branch.setCallSavepoint();
  }

  #beginBranch(): string {
    const { run, began } = this.branch.scope;
    return `${BEGIN_BRANCH}(${this.branch.beginArguments()}, ${REVISION}, ${lockKey(run)}, waits => '${this.branch.waitPolicy}', began => ${began})`;
  }

  renewBegin(sent: string[]): string[] {
    const statements = sent.filter((statement) => statement !== "ROLLBACK");
    return statements.map((statement) => (statement.startsWith(BEGIN_BRANCH) ? this.#beginBranch() : statement));
  }

  /** Makes the branch follow a list of settings, and returns the statements that must precede begin_branch. */
  #assume(list: SettingsList): string[] {
    const { settings } = this.branch;
    settings.list = list;
    settings.isTracking ||= list !== SettingsList.none;
    return list === SettingsList.none ? [] : [`${REMEMBER_SETTINGS}(${settings.sharesReads})`];
  }

  /**
   * Returns a corrected batch if the routines have reported a list of settings, or undefined if resending would not
   * help. It is safe, because the server skipped the rest of the batch, and no application statement has been sent yet.
   */
  beginAgain(error: unknown, sent: string[]): string[] | undefined {
    const statements = sent.filter((statement) => statement !== "ROLLBACK" && !statement.startsWith(REMEMBER_SETTINGS));
    const beginIndex = statements.findIndex((statement) => statement.startsWith(BEGIN_BRANCH));
    const reported = settingsListOf(error);
    if (beginIndex < 0 || reported <= this.branch.settings.list) return undefined;

    this.#cache.settingsList = reported;
    return ["ROLLBACK", ...statements.toSpliced(beginIndex, 0, ...this.#assume(reported))];
  }

  // While the application uses the branch.

  /**
   * Calls keep_locks before a statement that acquires or releases a session lock, and again before the statement that
   * follows it.
   */
  async keepLocks(nextChangesLocks: boolean): Promise<void> {
    const locks = this.branch.sessionLocks;
    await this.#findExemptLocks();
    if (!nextChangesLocks && !locks.haveChanged) return;

    locks.kept = await this.branch.step(`SELECT concordat.keep_locks(${this.#lockArguments})`);
    locks.areUsed = true;
    locks.haveChanged = nextChangesLocks;
  }

  /** Lists a marked connection's locks before the first statement, because stored code could add one unnoticed. */
  async #findExemptLocks(): Promise<void> {
    const { branch } = this;
    const locks = branch.sessionLocks;
    if (!locks.mayPredate || locks.exempt !== undefined) return;

    locks.exempt = await branch.step("SELECT concordat.exempt_locks()");
    if (!locks.exempt && branch.connection) markedConnections.delete(branch.connection);
  }

  get #lockArguments(): string {
    const { kept, exempt } = this.branch.sessionLocks;
    return exempt ? `'${kept}', '${exempt}'` : `'${kept}'`;
  }

  get lockTimeout(): number | undefined {
    const { waitPolicy, scope } = this.branch;
    return waitPolicy === "short" || waitPolicy === "checked" ? millis(scope.lockWait) : undefined;
  }

  limitLockWaits(): void {
    if (this.lockTimeout) this.branch.defer(`SELECT concordat.shorten_timeout('lock_timeout', ${this.lockTimeout})`);
  }

  callHasWritten(): Promise<boolean> {
    return this.savepoints.callHasWritten();
  }

  /** Restores the session's settings after a call in a hold, so that the next call does not inherit them. */
  async endCall(): Promise<void> {
    if (this.branch.settings.isTracking) this.branch.defer("CALL concordat.end_call()");
  }

  // Obtaining a receipt.

  async endIfOnlyRead(mustPrepare: boolean): Promise<boolean> {
    const { branch } = this;
    const derived = this.#deriveReceipt();
    this.#hasDerivedReceipt = derived !== undefined;
    const receipt = derived ?? (await this.#queryReceipt(mustPrepare));
    if (branch.sessionLocks.areUsed) branch.defer(`CALL concordat.transfer_locks(${this.#lockArguments})`);

    if (receipt) {
      this.#useReceipt(receipt);
      return false;
    }

    // Use COMMIT, because ROLLBACK would undo the application's session changes, such as a reset of the tenant schema.
    await branch.sql("CALL concordat.end_read_only_branch()", "COMMIT");
    return true;
  }

  #useReceipt(receipt: string): void {
    const { branch } = this;
    branch.setReceipt(receipt);
    if (branch.connection) this.#cache.lastReceipts.set(branch.connection, receipt);
  }

  /**
   * Builds a receipt from the connection's previous one, without a round trip. Returns undefined if the database must
   * be asked instead. Deriving a receipt is safe, because mark_branch rejects it if it is out of date.
   */
  #deriveReceipt(): string | undefined {
    const { scope, connection, effects } = this.branch;
    const definitelyNeedsReceipt = effects.changedRows || scope.serializable;
    const previous = connection && this.#cache.lastReceipts.get(connection);
    if (!definitelyNeedsReceipt || !previous) return undefined;

    // A receipt has the form PARTICIPANT=ID:RUN:OWNER:TIMEOUT:NONCE.
    const [participant, _id, _run, owner] = previous.split(/[=:]/);
    const timeout = millis(timeLeft(scope));
    const nonce = randomName(12, 16);
    return `${participant}=${scope.run}:${owner}:${timeout}:${nonce}`;
  }

  /** Asks the database for a receipt. Returns "" if the branch only read and need not be prepared. */
  async #queryReceipt(mustPrepare: boolean): Promise<string> {
    const { branch } = this;

    // name_branch can search pg_locks for advisory locks. The search is slow, so request it only if a statement may
    // have acquired such a lock.
    const mayLock = branch.effects.sentWrite || branch.sessionLocks.areUsed;
    const [receipt = "", notifyingCode] = await branch.row(
      `SELECT concordat.name_branch(${mustPrepare}, ${mayLock}), concordat.notifying_code()`,
    );
    if (receipt || mustPrepare || !notifyingCode) return receipt;

    // A pending notification leaves no trace, and the COMMIT of a read-only branch would deliver it before the decision.
    // PostgreSQL refuses to prepare a transaction that has one.
    const mayHaveNotified = branch.effects.changedRows || branch.effects.texts.mayMatch(new RegExp(notifyingCode, "i"));
    return mayHaveNotified ? this.#queryReceipt(true) : "";
  }

  // Ending the branch.

  /** If mark_branch rejects a derived receipt, this returns to a savepoint and asks for a current one. */
  async prepare(): Promise<void> {
    const { branch } = this;
    branch.triedToPrepare = true;
    if (!this.#hasDerivedReceipt) return this.#markAndPrepare();

    try {
      branch.defer("SAVEPOINT concordat_mark");
      await this.#markAndPrepare();
    } catch (error) {
      if (classify(error, "prepare")?.kind !== "outdated-receipt") throw error;
      branch.defer("ROLLBACK TO SAVEPOINT concordat_mark");
      this.#useReceipt(await this.#queryReceipt(true));
      await this.#markAndPrepare();
    }
  }

  #markAndPrepare(): Promise<void> {
    const { branch } = this;
    return this.#sendFinalBatch(
      `CALL concordat.mark_branch('${branch.receipt}', ${branch.watchedUntil})`,
      `PREPARE TRANSACTION ${this.#name}`,
      ...(branch.scope.serializable ? this.#validationStatements() : []),
    );
  }

  /**
   * Returns statements that fail if data read by the prepared branch has since been overwritten. See
   * docs/design/serializable.md for why this makes the transaction serializable.
   */
  #validationStatements(): string[] {
    const { scope } = this.branch;
    const longestWait = millis(Math.min(scope.lockWait, timeLeft(scope)));

    return [
      "BEGIN ISOLATION LEVEL SERIALIZABLE READ WRITE",
      `CALL concordat.validate_branch(${this.#name}, ${longestWait})`,
      "ROLLBACK",
    ];
  }

  commitOnePhase(): Promise<void> {
    return this.#sendFinalBatch("CALL concordat.allow_one_phase_commit()", "COMMIT");
  }

  /** Sends the statements that prepare or commit the branch. */
  async #sendFinalBatch(...statements: string[]): Promise<void> {
    try {
      await this.branch.sql(...statements);
    } catch (error) {
      // The error may mean that the cluster no longer accepts branches from this server, for example after a failover.
      // The cached receipts would then be stale. Clear them for the whole pool, because a retry may get a different
      // connection.
      this.#cache.lastReceipts = new WeakMap();
      throw error;
    }
  }

  async rollBack(): Promise<void> {
    const { branch } = this;

    // Session locks survive a rollback, and must not return to the pool with the connection. Release them in the same
    // round trip as the ROLLBACK, because a pooler may route a second round trip to another session. If the branch used
    // no session locks, leave any existing ones alone: they may come from a connect hook, for example.
    const { areUsed, exempt } = branch.sessionLocks;
    const unlock = exempt ? `CALL concordat.release_locks('${exempt}')` : "SELECT pg_catalog.pg_advisory_unlock_all()";
    await branch.sql("ROLLBACK", ...(areUsed ? [unlock] : []));

    // A serializable branch checks its reads after PREPARE TRANSACTION (see `#validationStatements`). If that check
    // failed, the branch is still prepared, and blocks other serializable branches. It cannot commit, because its
    // receipt was never sent, so roll it back without waiting for the agent. Ignore errors, because there is nothing to
    // roll back if the prepare itself failed.
    const mayHaveFailedValidation = branch.scope.serializable && branch.triedToPrepare;
    if (mayHaveFailedValidation) await this.settle("ROLLBACK").catch(() => {});
  }

  async settle(verb: "COMMIT" | "ROLLBACK"): Promise<void> {
    await this.branch.sql(`${verb} PREPARED ${this.#name}`);
  }

  // Queries made after the branch has been prepared or has ended.

  outcome(): Promise<string> {
    return this.branch.sql(`SELECT concordat.branch_outcome(${this.#name}, ${this.branch.watchedUntil})`);
  }

  protectedReads(level: string): Promise<string> {
    return this.branch.sql(`SELECT concordat.protected_reads(${level})`);
  }

  async participant(): Promise<string> {
    this.#cache.participant ||= await this.branch.sql("SELECT concordat.participant_name()");
    return this.#cache.participant;
  }
}
