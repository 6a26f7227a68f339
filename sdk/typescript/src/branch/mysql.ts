// Runs a branch as an XA transaction in MariaDB or MySQL: XA START, the application's statements, and then XA END and
// XA PREPARE. Concordat's stored procedures name the branch, and write the marker row that later proves its commit.
//
// A read-only branch normally does not need to be prepared, but even a SELECT can write through one of the
// application's stored functions. To detect such writes, this file compares the session's "write counters" (the status
// variables Handler_write, Handler_update and Handler_delete) before and after the work.

import { millis, participantOf } from "../wire/names.js";
import type { BranchState, Dialect, FirstStatement, Protocol } from "./dialect.js";
import { type IsolationLevel, isolationIn } from "./isolation.js";
import { awaitUnlocked, isLocked } from "./lock-probe.js";
import { timeLeft } from "./scope.js";
import { parseStoredCode, type StoredCode } from "./stored-code.js";

/** The name of each pool's database. */
const databases = new WeakMap<object, string>();

/** Counts the session's write statements, including those inside stored functions and procedures. */
const STATEMENT_COUNTERS = "SHOW SESSION STATUS WHERE Variable_name REGEXP '^Com_(insert|update|delete|replace|load)'";

/** The number of rows in that result. SHOW accepts no LIMIT, so sql_select_limit may truncate it. */
const STATEMENT_COUNTER_ROWS = 9;

/** The pools whose server is MariaDB. */
const mariadbPools = new WeakSet<object>();

/**
 * The participant name last seen on each pool. The name normally comes from a branch's receipt. If the database refuses
 * to begin a branch, for example during maintenance, there is no receipt, so the failure report uses the cached name.
 */
const participants = new WeakMap<object, string>();

/**
 * The dialect of MariaDB and MySQL. Where their SQL differs, the queries use executable comments: MariaDB runs only
 * those marked `M!`, and MySQL only those marked `!80000`.
 */
export const MYSQL: Dialect = {
  syntax: "mysql",
  batchesStatements: false,
  nestsSavepoints: false,
  errorAborts: false,
  rollbackReleasesLocks: false,
  rollbackUndoesSettings: false,
  sharesSnapshot: true,
  beginCommits: true,
  setsNextTransaction: true,

  // Every query sets its own row limit, so that the session's sql_select_limit cannot suppress the result. In MySQL,
  // SHOW VARIABLES is avoided because it may write to a temporary table, which would change the write counters.
  selectReadOnlyDefault: "SELECT /*M! @@tx_read_only */ /*!80000 @@transaction_read_only */ LIMIT 1",
  selectAutocommit: "SELECT @@autocommit LIMIT 1",
  selectDefaultIsolation: "SELECT /*M! @@tx_isolation */ /*!80000 @@transaction_isolation */ LIMIT 1",
  selectSnapshotIsolation:
    "/*M! SET STATEMENT sql_select_limit = 1 FOR SHOW VARIABLES LIKE 'innodb_snapshot_isolation' */" +
    " /*!80000 SELECT 'OFF' LIMIT 1 */",
  selectWriteCounters:
    "SELECT CAST(SUM(variable_value) AS CHAR) FROM /*M! information_schema.session_status */" +
    " /*!80000 performance_schema.session_status */" +
    " WHERE variable_name IN ('Handler_write', 'Handler_update', 'Handler_delete') HAVING COUNT(*) = 3 LIMIT 1",
  // Each branch's session holds a lock named after the branch's qualifier (the last part of its XA id), so IS_USED_LOCK
  // returns the id of the session to kill.
  kill: (qualifier) => `KILL IS_USED_LOCK('${qualifier}')`,

  irreversibleChangeAdvice:
    "pass such values as parameters instead of with SET or USE, or set them once when the pool opens a connection",
  protocol: (branch) => new MysqlProtocol(branch),
};

/** Returns a CALL statement. The procedures for a database such as `bank` live in `concordat_bank`. */
function callOf(pool: object, procedure: string): string {
  const database = databases.get(pool) ?? "";
  return `CALL \`concordat_${database.replaceAll("`", "``")}\`.concordat_${procedure}`;
}

// The SQL with which a read waits, on a pool that has had a branch.
export const listUndecided = (pool: object) => callOf(pool, "undecided_branches()");
export const lockingClause = (pool: object) =>
  mariadbPools.has(pool) ? "LOCK IN SHARE MODE NOWAIT" : "FOR SHARE NOWAIT";

/**
 * Sends the SQL for one branch. The Protocol interface in dialect.ts documents the methods. Both `branch.sql` and
 * `branch.step` send statements, but an error in `step` also makes the branch unusable.
 */
class MysqlProtocol implements Protocol {
  /** The write counters before the branch's first statement. A later change means that the branch has written. */
  #counters?: string;
  /** The counts of write statements before the first read that may use a temporary table, or "" if they are no use. */
  #statementBaseline?: string;
  storedCode: StoredCode = {};
  readonly readWait = "probe";
  /** MySQL has prepared the branch, so this session has no part in it any more. */
  #isLeftToAgent = false;

  constructor(private readonly branch: BranchState) {}

  /** The XA transaction id: the run's name, and the qualifier that distinguishes this branch within the run. */
  get #xid(): string {
    return `'${this.branch.scope.run}','${this.branch.qualifier}'`;
  }

  #call(procedure: string): string {
    return callOf(this.branch.pool, procedure);
  }

  async begin(isolation: IsolationLevel | undefined, first?: FirstStatement): Promise<void> {
    const { branch } = this;
    if (!databases.get(branch.pool)) {
      const version = await branch.step("SELECT VERSION() LIMIT 1");
      if (version.includes("MariaDB")) mariadbPools.add(branch.pool);
      databases.set(branch.pool, await branch.step("SELECT DATABASE() LIMIT 1"));
    }

    try {
      const result = await branch.step(this.#beginBranch());
      const [receipt = "", level = "", snapshotIsolation, counters, ...patterns] = result.split("\t");
      branch.setReceipt(receipt);
      branch.knownIsolation.ofSession = isolationIn(level);
      branch.knownIsolation.hasSnapshotIsolation = snapshotIsolation === "ON";
      branch.call.countersAtBegin = counters;
      this.storedCode = parseStoredCode(patterns);
    } catch (error) {
      const { failures } = branch.scope;
      if (failures.conflict) failures.participant ??= participants.get(branch.pool);
      throw error;
    }
    participants.set(branch.pool, participantOf(branch.receipt));

    await this.#start(isolation, first);
    branch.knownIsolation.hasSnapshotIsolation = undefined; // the application can change it
  }

  async startAgain(isolation: IsolationLevel | undefined, first: FirstStatement): Promise<void> {
    await this.branch.step(`XA END ${this.#xid}`, `XA ROLLBACK ${this.#xid}`);
    this.#counters = this.#statementBaseline = this.branch.call.counters = undefined;
    await this.#start(isolation, first);
  }

  async hasOnlyRead(): Promise<boolean> {
    const { branch } = this;
    if (this.#statementBaseline !== undefined) return this.#statementBaseline === (await this.statementCounters());
    return this.#counters === undefined ? !branch.call.wrote : !(await branch.hasWrittenSince(this.#counters));
  }

  /** MySQL counts the rows of such a table as written, so `hasOnlyRead` must count statements from here on. */
  async beforeTemporaryTable(): Promise<void> {
    if (mariadbPools.has(this.branch.pool) || this.#statementBaseline !== undefined) return;
    this.#statementBaseline = ((await this.hasOnlyRead()) && (await this.statementCounters())) || "";
  }

  async probe(send: (clause: string) => Promise<unknown>, limit: number): Promise<boolean> {
    const { call, pool, query, scope } = this.branch;
    call.countersAtBegin = undefined; // the test may fill a temporary table
    const deadline = performance.now() + limit;
    const probe = {
      query,
      send: () => send(lockingClause(pool)),
      begin: "START TRANSACTION READ ONLY",
      rollBack: "ROLLBACK",
    };
    if (!(await isLocked(probe))) return false;

    const undecided = await awaitUnlocked(probe, { list: listUndecided(pool), deadline, signal: scope.signal });
    return undecided.length > 0;
  }

  async #start(isolation: IsolationLevel | undefined, first?: FirstStatement): Promise<void> {
    const { branch } = this;
    const accesses = (await first?.beforeStart()) ?? [];
    if (!isolation) await branch.chooseLevel(first, accesses, mariadbPools.has(branch.pool));
    const level = branch.knownIsolation.runsReadCommitted ? "read committed" : isolation;
    if (level) await branch.step(`SET TRANSACTION ISOLATION LEVEL ${level.toUpperCase()}`);
    await branch.step(`XA START ${this.#xid}`);

    // A branch that is serializable or held (kept open between calls) must keep its read locks and snapshot. If a
    // savepoint is set before the transaction has accessed any table, rolling back to it releases both. To prevent
    // this, call the stored procedure hold_branch, which accesses a table, before setting any savepoint.
    if (branch.held || branch.scope.serializable) await branch.step(this.#call("hold_branch()"));
    if (branch.held) branch.setCallSavepoint();
  }

  #beginBranch(): string {
    const { branch } = this;
    return this.#call(`begin_branch_4(${branch.beginArguments()}, '${branch.waitPolicy}', ${branch.scope.began})`);
  }

  renewBegin(): string[] {
    return [this.#beginBranch()];
  }

  /**
   * Takes a baseline of the write counters before a request's first read, unless the request already counts as having
   * written.
   */
  async beforeRead(text: string): Promise<void> {
    const { branch } = this;
    branch.effects.namedLockingCode ||= this.storedCode.locking?.test(text) ?? false;
    if (branch.call.wrote || branch.call.counters !== undefined) return;

    branch.call.counters = await branch.writeCounters();
    this.#counters ??= branch.call.counters;
  }

  /**
   * MySQL's row counters include writes to a query's internal temporary tables, so a pure read can look like a write.
   * That would wrongly fail a read-only transaction, for which the statements are counted instead.
   */
  async statementCounters(): Promise<string | undefined> {
    if (mariadbPools.has(this.branch.pool)) return undefined;

    const counters = await this.branch.step(STATEMENT_COUNTERS);
    return counters.split(" ").length >= STATEMENT_COUNTER_ROWS ? counters : undefined;
  }

  /**
   * Resets the session's user variables, such as a tenant id set by a trigger, so that the next call in the hold does
   * not inherit them.
   */
  async endCall(): Promise<void> {
    await this.branch.step(this.#call("end_call()"));
  }

  get lockTimeout(): number | undefined {
    const { waitPolicy, scope } = this.branch;
    return waitPolicy === "checked" ? Math.max(Math.floor(millis(scope.lockWait) / 1000), 1) * 1000 : undefined;
  }

  /** By default, ends a wait at least a second after the run. Without an agent, nothing else would limit a write. */
  limitLockWaits(): void {
    const { branch } = this;
    const seconds = this.lockTimeout
      ? this.lockTimeout / 1000
      : Math.ceil(Math.max(timeLeft(branch.scope), 0) / 1000) + 1;
    branch.defer(
      `SET SESSION innodb_lock_wait_timeout = CAST(LEAST(@@innodb_lock_wait_timeout, ${seconds}) AS UNSIGNED),` +
        ` lock_wait_timeout = CAST(LEAST(@@lock_wait_timeout, ${seconds}) AS UNSIGNED)`,
    );
  }

  async callHasWritten(): Promise<boolean> {
    const before = this.branch.call.counters;
    return before !== undefined && (await this.branch.hasWrittenSince(before));
  }

  async endIfOnlyRead(mustPrepare: boolean): Promise<boolean> {
    const { branch } = this;
    if (mustPrepare || branch.effects.sentWrite || branch.effects.namedLockingCode) return false;
    if (await branch.hasWrittenSince(this.#counters)) return false;

    await this.rollBack();
    return true;
  }

  async prepare(): Promise<void> {
    const { branch } = this;
    branch.triedToPrepare = true;
    const xid = this.#xid;
    const statements = [this.#call(`mark_branch_2(${branch.watchedUntil})`), `XA END ${xid}`, `XA PREPARE ${xid}`];
    if (this.maySettle) return this.#end(...statements);

    await branch.sql(...statements);
    this.#isLeftToAgent = true;
    await this.#end();
  }

  async commitOnePhase(): Promise<void> {
    const xid = this.#xid;
    await this.branch.sql(this.#call("allow_one_phase_commit_2()"), `XA END ${xid}`, `XA COMMIT ${xid} ONE PHASE`);
  }

  async rollBack(): Promise<void> {
    const { branch } = this;

    // A missing receipt means that begin_branch failed, so XA START was never sent.
    if (!branch.receipt || this.#isLeftToAgent) return;

    await branch.sql(`XA END ${this.#xid}`).catch(() => {}); // fails after a deadlock
    await branch.sql(`XA ROLLBACK ${this.#xid}`);
  }

  async cleanUp(): Promise<void> {
    await this.#end();
  }

  /** Runs the statements and resets the session, stopping at the first error. On MariaDB this is one round trip. */
  async #end(...first: string[]): Promise<void> {
    const { branch } = this;
    const statements = [...first, this.#call(`end_branch_2(${branch.sessionLocks.mayPredate})`)];

    if (mariadbPools.has(branch.pool)) await branch.sql(`BEGIN NOT ATOMIC ${statements.join("; ")}; END`);
    else await branch.sql(...statements);
  }

  /** MySQL can crash after a session that has sent XA START commits or rolls back a prepared branch. */
  get maySettle(): boolean {
    return mariadbPools.has(this.branch.pool);
  }

  async settle(verb: "COMMIT" | "ROLLBACK"): Promise<void> {
    await this.branch.sql(`XA ${verb} ${this.#xid}`);
  }

  async protectedReads(level: string): Promise<string> {
    const { pool, knownIsolation } = this.branch;
    const mayHaveSnapshotIsolation = mariadbPools.has(pool) && !knownIsolation.runsReadCommitted;
    if (level === "'repeatable read'" && !mayHaveSnapshotIsolation) return "";
    return this.branch.sql(this.#call(`protected_reads(${level})`));
  }

  async participant(): Promise<string> {
    return participantOf(this.branch.receipt);
  }

  outcome(): Promise<string> {
    const { scope, qualifier, watchedUntil } = this.branch;
    return this.branch.sql(this.#call(`branch_outcome('${scope.run}:${qualifier}', ${watchedUntil})`));
  }
}
