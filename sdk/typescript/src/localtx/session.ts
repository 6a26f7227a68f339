// Emulates a private database connection for each checkout from a wrapped pool.
//
// In reality, all of a request's checkouts share one connection and one database transaction, the branch, which must
// stay open until it is prepared. The application's own ("local") transactions therefore become savepoints. If sharing
// the connection would change the application's behavior, as when one checkout would inherit another's role, the run
// fails instead.

import type { Branch } from "../branch/branch.js";
import type { Dialect } from "../branch/dialect.js";
import { NOTIFY_ADVICE } from "../branch/error-table.js";
import { abortedTransactionError, isFromDatabase, unknownSavepointError } from "../branch/sql-error.js";
import { Mutex } from "../support/mutex.js";
import { checksCommit } from "../support/storage.js";
import { named } from "../wire/errors.js";
import type { Failures } from "../wire/failures.js";
import type { LastValue, LastValues } from "./last-values.js";
import type { Job, Scheduler } from "./overlap.js";
import type { Savepoints } from "./savepoint.js";
import type { Control, Mode } from "./sqltext/control.js";
import { SELECT_MODE } from "./sqltext/quoting.js";
import { Statement } from "./sqltext/sqltext.js";
import { LocalTransaction, overlapMessage, Scope } from "./transaction.js";
import type { Turns } from "./turns.js";

/** An application statement, as received from a driver adapter. */
export interface Query<T> {
  text: string;
  /**
   * A copy of the parameters, taken when the application issued the statement. `changed` is true if a parameter could
   * not be copied and has been modified since then.
   */
  values: { readonly copy: unknown; readonly changed: boolean };
  /** Sends the statement on the branch's connection. */
  send(): Promise<T>;
  /** Whether the library's queued SQL may be sent in the statement's round trip. */
  mayCarry?: boolean;
  /** In MariaDB and MySQL, sends another text with the same parameters and options. */
  sendAs?(text: string): Promise<unknown>;
  /** Returns the number of rows that the statement changed, if the result has a single such count. */
  changedRows(result: T): number | null | undefined;
  /** Fabricates the driver's result for a command such as BEGIN, which is emulated instead of being sent. */
  reply(command: string): T;
}

/** The state shared by all of a request's sessions in one branch. */
export interface SharedConnection {
  readonly branch: Branch;
  /** Serializes the request's database operations (`inTurn`), and tracks its pending work and failures. */
  readonly turns: Turns;
  readonly savepoints: Savepoints;
  readonly scheduler: Scheduler;
  readonly lastValues: LastValues;
  readonly sessions: Set<Session>;
  /** Whether a connection went back to the pool with an open transaction, as after `pool.query("BEGIN")`. */
  releasedInTransaction: boolean;
}

/**
 * A connection as the application sees it during a run. It intercepts BEGIN, COMMIT and similar statements, and keeps
 * track of the resulting local transactions.
 */
export class Session {
  /** The innermost open transaction or savepoint. */
  scope?: Scope;
  /** In a survey, the line that took the connection. A driver's callbacks can hide the line of a statement. */
  checkoutSite?: string;
  /** Whether this connection has changed the state of the database session, such as the schema or the role. */
  changedState = false;
  /**
   * Whether another checked-out connection has changed the shared session's state. This connection's statements would
   * inherit the change.
   */
  hasForeignState: boolean;
  tookSessionLock = false;
  /** The values that another connection may have overwritten. */
  readonly lost = new Set<LastValue>();
  // The value of `LastValues.statements` at the checkout, and after this connection's latest statement.
  readonly openedAfter: number;
  lastStatement = 0;

  /** The mode requested by SET TRANSACTION, which in MariaDB and MySQL applies to the next transaction. */
  #nextMode: Mode = {};
  /** The name of the most recent savepoint that could not be set because its transaction had already failed. */
  #refusedSavepoint?: string;
  /** Keeps statements in order, because an application may send several without awaiting each one. */
  readonly #order = new Mutex();
  readonly #dialect: Dialect;
  #released = false;

  /** `checkSender` throws if the running code is not allowed to use this connection. */
  constructor(
    private readonly shared: SharedConnection,
    private readonly checkSender: (session: Session) => void,
  ) {
    this.#dialect = shared.branch.dialect;
    this.openedAfter = shared.lastValues.statements;
    this.hasForeignState = [...shared.sessions].some((other) => other.changedState);
    shared.sessions.add(this);
  }

  get #failures(): Failures {
    return this.shared.turns.failures;
  }

  /** Runs an application statement after this connection's earlier ones, or emulates it if it is BEGIN or similar. */
  async execute<T>(query: Query<T>): Promise<T> {
    const { turns } = this.shared;
    const site = turns.failures.survey?.locate(this.checkoutSite);
    this.checkSender(this);

    const statement = new Statement(query.text, this.#dialect.syntax, [query.values.copy].flat());
    const { control } = statement;

    // The scheduler may make this statement wait for another connection's transaction to end. That would deadlock if
    // the statement was issued from inside that transaction. Capture the transactions that enclose the calling code
    // now, because this information is lost after an await.
    const { known: inside, ancestors } = turns.ownership;

    const result = this.#order.run(async () => {
      // After a failure, pretend that ROLLBACK succeeds. The whole branch will be rolled back anyway, and an error from
      // the application's cleanup code would hide the original cause.
      if (control?.command === "ROLLBACK" && (this.#failures.failure || turns.ended)) return query.reply("ROLLBACK");
      turns.check();
      this.shared.sessions.add(this); // drivers allow statements even after the connection is released

      // Imitate PostgreSQL, which accepts only COMMIT or ROLLBACK after an error in a transaction.
      if (this.scope?.failed && control?.command !== "COMMIT" && control?.command !== "ROLLBACK") {
        if (control?.command === "SAVEPOINT") this.#refusedSavepoint = control.savepoint;
        throw abortedTransactionError();
      }
      return control
        ? query.reply(await this.#control(control, query.text))
        : this.#run(
            statement.needsMode ? statement.inMode(await this.#askMode()) : statement,
            query,
            {
              inside,
              ancestors,
            },
            site,
          );
    });

    // When the application issues its next statement, the scheduler will again need to know which transactions enclose
    // the calling code. Record them just before that code resumes. They are this connection's transaction and the ones
    // in `inside`, except for any that have ended in the meantime.
    const resume = () => {
      const open = turns.openScopes.filter((scope) => scope === this.scope || inside.includes(scope.transaction));
      return turns.ownership.resume(open.map((scope) => scope.transaction));
    };
    return turns.track(result.finally(resume));
  }

  /** Returns the session's mode for strings. If it cannot answer, the next statement will report the problem. */
  #askMode(): Promise<string | undefined> {
    const { branch, turns } = this.shared;
    const ask = async () => {
      await branch.step();
      return branch.sql(SELECT_MODE[this.#dialect.syntax]).catch(() => undefined); // as in an aborted transaction
    };
    return turns.inTurn(() => branch.interruptible(ask));
  }

  /** Sends a statement to the database. In autocommit mode, the statement gets a local transaction of its own. */
  async #run<T>(
    statement: Statement,
    { send, mayCarry, sendAs, changedRows, values }: Query<T>,
    sender: Pick<Job, "inside" | "ancestors">,
    site?: string,
  ): Promise<T> {
    const { branch, savepoints, scheduler, turns } = this.shared;
    const scope = this.scope ?? new LocalTransaction(this.#takeNextMode(), true).root;
    this.#checkAllowed(statement);

    // Knex sends this query before its first transaction. Do not begin the branch yet, because that would set the
    // isolation level before the transaction could choose one.
    if (statement.text === "select version();" && branch.state === "not-begun") {
      return turns.inTurn(() => branch.interruptible(() => branch.send(send)));
    }

    const query = async () => {
      if (values.changed) {
        throw this.#failures.fail(
          "rollback-only",
          named(
            "unsupported-driver-feature",
            "an object passed as a statement parameter was changed before the statement was sent; await the statement " +
              "first, or give it a copy",
          ),
        );
      }

      this.shared.lastValues.check(this, statement);
      const result = await send();
      savepoints.commits.count(scope.transaction, statement, changedRows(result), site);
      if (statement.traits.has("session")) this.#noteChangedState();
      return result;
    };
    const repeatable = { parameters: values.copy, sendAs };
    try {
      return await scheduler.run({
        scope,
        statement,
        repeatable,
        query,
        mayCarry,
        ...sender,
        admit: () => this.#admit(statement),
      });
    } catch (error) {
      savepoints.commits.failed = true;
      if (this.#dialect.errorAborts && isFromDatabase(error)) scope.failed = true;
      throw error;
    }
  }

  /**
   * Fails the run if the statement would end the branch, prevent it from being prepared, or take a lock that cannot be
   * held until the global commit.
   */
  #checkAllowed({ text, traits }: Statement): void {
    if (traits.has("control")) throw this.#failControl(text);
    if (traits.has("untracked-savepoint")) {
      throw this.#failures.fail(
        "rollback-only",
        named(
          "transaction-control",
          "a savepoint command has a parameter or is embedded in a longer SQL string, so it was not sent: send " +
            "SAVEPOINT, RELEASE and ROLLBACK TO as separate statements, with the name in their " +
            "text",
        ),
      );
    }
    if (traits.has("session-lock")) throw this.#failures.failSessionLock();
    if (traits.has("notify")) {
      throw this.#failures.fail(
        "rollback-only",
        named("cannot-prepare", `PostgreSQL cannot prepare NOTIFY or LISTEN; ${NOTIFY_ADVICE}`),
      );
    }
  }

  #failControl(text: string): Error {
    return this.#failures.fail(
      "rollback-only",
      named(
        "transaction-control",
        `"${text.slice(0, 60)}" would begin, end or reset a transaction inside the branch, and was not sent; take a ` +
          "connection, and send BEGIN and then COMMIT or ROLLBACK on it, each as a separate statement; reset settings " +
          "and close cursors by name",
      ),
    );
  }

  /** Checks for interference from the request's other connections, just before a statement is sent. */
  #admit({ traits }: Statement): void {
    if (this.hasForeignState) {
      throw this.#failures.fail(
        "rollback-only",
        named(
          "transactions-overlap",
          "connections in the same request overlap: they share a session, and another connection changed its state, " +
            "such as the schema or the role; use them one after the other, and reset the state before you release " +
            "each, or use only one",
        ),
      );
    }
    if (traits.has("advisory-lock")) this.#noteSessionLock();
    this.#noteOverlap();
  }

  /**
   * Allows only one open connection to use session locks. The connections share a database session, and session locks
   * are reentrant, so two connections could otherwise hold the same lock at once.
   */
  #noteSessionLock(): void {
    if ([...this.shared.sessions].some((other) => other !== this && other.tookSessionLock)) {
      const message = overlapMessage("both take session locks, which would not block each other");
      throw this.#failures.fail("rollback-only", message);
    }
    this.tookSessionLock = true;
  }

  /**
   * Marks open transactions as `overlapped` if the request uses several connections at once. If such a transaction
   * rolls back, the library cannot be sure which afterCommit callbacks belonged to it.
   */
  #noteOverlap(): void {
    for (const other of this.shared.turns.openScopes) {
      if (other === this.scope) continue;
      other.transaction.overlapped = true;
      if (this.scope) this.scope.transaction.overlapped = true;
    }
  }

  #noteChangedState(): void {
    this.changedState = true;
    for (const other of this.shared.sessions) other.hasForeignState ||= other !== this;
  }

  #takeNextMode(): Mode {
    const mode = this.#nextMode;
    this.#nextMode = {};
    return mode;
  }

  /** Emulates a transaction control statement, and returns the command tag that the database would have returned. */
  async #control({ command, savepoint, mode }: Control, text: string): Promise<string> {
    const { scope } = this;
    this.shared.turns.progress++;

    if (command === "BEGIN") {
      // A second BEGIN commits the open transaction in MariaDB and MySQL, and is ignored in PostgreSQL.
      if (scope && this.#dialect.beginCommits) await this.#end(scope.transaction.root, "commit");
      this.scope ??= new LocalTransaction(this.#takeNextMode()).root;
      this.#noteOverlap();
    }
    if (command === "BEGIN" || command === "SET") {
      if (this.scope) Object.assign(this.scope.transaction.mode, mode);
      else if (this.#dialect.setsNextTransaction) Object.assign(this.#nextMode, mode);
      return command;
    }

    if (!scope && command === "ROLLBACK" && !savepoint && (await this.#hasNothingToRollBack())) return command;
    if (!scope) throw this.#failControl(text);
    if (command === "SAVEPOINT") {
      const older = scope.path.findLast((outer) => outer.savepoint === savepoint);
      if (older && !this.#dialect.nestsSavepoints) older.replaced = true;
      this.scope = new Scope(scope.transaction, scope, savepoint);
      return command;
    }

    // Find the scope to end. A plain COMMIT or ROLLBACK names no savepoint, and so matches the transaction itself.
    const target = scope.path.findLast((outer) => outer.savepoint === savepoint && !outer.replaced);
    if (!target && scope.failed && savepoint === this.#refusedSavepoint) {
      // Sequelize rolls back to a savepoint even if setting it failed. Do not fail the run, because rolling back to an
      // outer savepoint can still rescue the transaction.
      throw unknownSavepointError(savepoint);
    }
    if (!target) {
      const message = named(
        "unsupported-driver-feature",
        `savepoint ${savepoint} does not exist; send SAVEPOINT first, as a separate statement`,
      );
      throw this.#failures.fail("rollback-only", message);
    }

    // PostgreSQL silently turns the COMMIT of a failed transaction into a rollback. The rest of the run must not commit
    // without that transaction's writes, unless the application learns of that.
    if (command === "COMMIT" && scope.failed && scope.transaction.keptWrites > 0 && !checksCommit.getStore()) {
      this.#failures.forbidSuccess(
        named(
          "ignored-error",
          "a local transaction wrote data and ignored a later error, so it was rolled back instead of committed; let " +
            "that error end the transaction, or put a savepoint (a nested transaction) around the statement that may " +
            "fail and catch the error outside it",
        ),
      );
    }

    // After ROLLBACK TO SAVEPOINT, the savepoint still exists, so open a new scope with the same name.
    const rollsBack = command === "ROLLBACK" || scope.failed;
    await this.#end(target, rollsBack ? "rollBack" : "commit");
    if (rollsBack && savepoint) this.scope = new Scope(scope.transaction, target.parent, savepoint);
    return rollsBack ? "ROLLBACK" : command;
  }

  /**
   * Reports whether the database would ignore a ROLLBACK without BEGIN, as from a `finally` block. It might undo writes
   * if the application has sent BEGIN through the pool, or has turned autocommit off.
   */
  async #hasNothingToRollBack(): Promise<boolean> {
    const { branch, turns, releasedInTransaction } = this.shared;
    const query = this.#dialect.selectAutocommit;
    if (releasedInTransaction) return false;
    if (!query || branch.state === "not-begun") return true;

    return (await turns.inTurn(() => branch.interruptible(() => branch.step(query)))) === "1";
  }

  #end(scope: Scope, how: "commit" | "rollBack"): Promise<void> {
    const { branch, savepoints, turns } = this.shared;
    this.scope = scope.parent;
    return turns.inTurn(() => branch.interruptible(() => savepoints[how](scope)));
  }

  /** Rolls back a transaction that the application left open. Must be called inside `Turns.inTurn`. */
  async abandonTransaction(): Promise<void> {
    const { savepoints } = this.shared;
    const transaction = this.scope?.transaction;
    this.scope = undefined;
    if (!transaction || this.#failures.failure) return;

    if (transaction.written || (await savepoints.hasWritten(transaction))) {
      this.#failures.forbidSuccess(
        named(
          "transaction-left-open",
          "a local transaction was still open when the request ended, so its work would be lost; " +
            "commit it or roll it back before you release its connection, send the response or return from the " +
            "transaction function",
        ),
      );
    }
    await savepoints.rollBack(transaction.root);
  }

  /** Releases the connection. With `discard`, the application expects its transaction and session state to be gone. */
  release(discard = false): void {
    const { branch, sessions, turns } = this.shared;
    if (this.#released) return;
    this.#released = true;
    if (this.scope && !discard) this.shared.releasedInTransaction = true;

    // The real connection cannot be discarded yet, because the branch still needs it. Any change that this Session
    // made, such as SET ROLE, therefore stays in effect. If the application discards a Session after such a change,
    // keep it in `sessions` so that the change is not forgotten. Statements on later checkouts then fail instead of
    // running with the wrong state, and the real connection is not reused.
    const leave = () => (discard && this.changedState) || sessions.delete(this);
    if (!this.scope && !turns.ended) leave();

    // Once the connection's queued statements have run, roll back any transaction that is still open.
    const ended = this.#order.run(async () => {
      if (turns.ended) return;

      if (this.scope && discard) await this.#end(this.scope.transaction.root, "rollBack");
      if (this.scope) await turns.inTurn(() => branch.interruptible(() => this.abandonTransaction()));
      leave();
    });
    turns.track(ended).catch(() => {}); // an error marks the branch as lost, which fails the request
  }
}
