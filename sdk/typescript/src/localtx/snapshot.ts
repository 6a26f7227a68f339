// At REPEATABLE READ, the default in MariaDB and MySQL, the application expects a fresh snapshot for each of its own
// ("local") transactions and each autocommit statement. A branch has only one, and its level cannot change. Unless the
// application has declared a level, the first statement therefore decides:
//
// - In autocommit mode, it begins the branch at READ COMMITTED, where every statement gets a fresh snapshot. Work that
//   needs the snapshot or the gap locks of REPEATABLE READ is then refused.
// - In a local transaction, it leaves the level as it is. Only that transaction may then read from the snapshot.
//
// A branch that has sent only plain reads has nothing to lose. It "starts again" instead, and its next statement decides.

import type { Branch } from "../branch/branch.js";
import { type IsolationLevel, isStricter } from "../branch/isolation.js";
import { named } from "../wire/errors.js";
import type { Access } from "./sqltext/access.js";
import type { Statement } from "./sqltext/sqltext.js";
import { accessesWith } from "./sqltext/stored-code.js";
import type { LocalTransaction } from "./transaction.js";

const isWeak = (level?: IsolationLevel) => level !== undefined && !isStricter(level, "read committed");

/** Tracks which local transaction may have taken a branch's snapshot, across all calls. */
export class Snapshot {
  /** The first transaction that accessed rows. */
  #first?: LocalTransaction;
  /** Whether another one has done so too. */
  #isShared = false;
  /** The first transaction that read from the snapshot. */
  #reader?: LocalTransaction;
  /** How each transaction has reached rows, in a branch that runs at READ COMMITTED instead. */
  readonly #accesses = new WeakMap<LocalTransaction, Set<Access>>();
  #hasAccessed = false;
  #hasOnlyPlainReads = true;

  constructor(private readonly branch: Branch) {}

  /** Returns a statement's accesses, including those of the stored code that it names. */
  accessesOf(statement: Statement): Access[] {
    return accessesWith(this.branch.protocol.storedCode ?? {}, statement);
  }

  /** Reports whether a statement, or a later one of its transaction, could be refused for what came before. */
  async needsNew(statement: Statement, transaction: LocalTransaction): Promise<boolean> {
    const { branch } = this;
    const accesses = this.#hasOnlyPlainReads && !transaction.hasAccessed ? this.accessesOf(statement) : [];
    if (accesses.length === 0) return false;

    if (branch.knownIsolation.runsReadCommitted) {
      const isContent = branch.scope.isolation || isWeak(transaction.mode.isolation);
      return !isContent && (!transaction.singleStatement || accesses.includes("join"));
    }
    const wouldInherit = this.#reader !== undefined && (!transaction.singleStatement || accesses.includes("read"));
    return wouldInherit && (await branch.isolation()) === "repeatable read";
  }

  /** Reports whether nothing that the branch has done depends on its snapshot or its locks. This may query it. */
  async mayBeDropped(transaction: LocalTransaction): Promise<boolean> {
    const { branch } = this;
    if (!this.#hasAccessed) return this.#hasOnlyPlainReads && !branch.hasEarlierCalls;
    if (!this.#mayStartAgain) return false;

    const level = await branch.isolation();
    const expectsSnapshot = transaction.hasAccessed && !isWeak(transaction.mode.isolation ?? level);
    return level !== "serializable" && !expectsSnapshot && ((await branch.protocol.hasOnlyRead?.()) ?? true);
  }

  get #mayStartAgain(): boolean {
    const { held, scope } = this.branch;
    return this.#hasOnlyPlainReads && !held && (!scope.isolation || isWeak(scope.isolation));
  }

  /** Records what a new start would lose once the statement has run. */
  async #note({ traits, text, read }: Statement, accesses: Access[]): Promise<void> {
    const changesDefaults = traits.has("session") && /isolation|only/i.test(text);
    if (accesses.length > 0 || changesDefaults || traits.has("write")) {
      this.#hasOnlyPlainReads &&= read !== undefined && accesses.length === 1;
    }
    this.#hasAccessed ||= accesses.length > 0;

    const { scope, protocol } = this.branch;
    const mayNeedStart = !scope.isolation || (scope.readWaits && !scope.hasSafeMethod);
    if (mayNeedStart && this.#mayStartAgain && read?.mayUseTemporaryTable) await protocol.beforeTemporaryTable?.();
  }

  /** Records that the branch has no snapshot. */
  forget(): void {
    this.#first = this.#reader = undefined;
    this.#isShared = this.#hasAccessed = false;
  }

  /** Fails the run if the statement could see other rows than it would outside a branch. */
  async check(statement: Statement, transaction: LocalTransaction): Promise<void> {
    const { branch } = this;
    if (!branch.dialect.sharesSnapshot) return;

    const accesses = this.accessesOf(statement);
    await this.#note(statement, accesses);
    transaction.hasAccessed ||= accesses.length > 0;

    const declared = branch.scope.isolation;
    for (const access of accesses) {
      if (branch.knownIsolation.runsReadCommitted) {
        if (declared === "repeatable read" || (!declared && this.#needsRepeatableRead(transaction, access))) {
          throw this.#requireDeclaredLevel(
            "this statement needs the locks or the snapshot of REPEATABLE READ, but an earlier autocommit statement " +
              "began the branch at READ COMMITTED",
          );
        }
      } else if (this.#isInherited(transaction, access) && declared !== "repeatable read") {
        if ((await branch.isolation()) === "repeatable read") {
          throw this.#requireDeclaredLevel(
            "at REPEATABLE READ, this statement could use the snapshot of an earlier one, and miss what was " +
              "committed since",
          );
        }
      }
    }
  }

  /** Records an access, and reports whether it could use a snapshot that another transaction took. */
  #isInherited(transaction: LocalTransaction, access: Access): boolean {
    this.#first ??= transaction;
    this.#isShared ||= transaction !== this.#first;

    if (access === "read" && !this.#reader) {
      this.#reader = transaction;
      return this.#isShared; // even a write can take the snapshot, through a trigger
    }
    const hasOtherReader = this.#reader !== undefined && this.#reader !== transaction;
    return hasOtherReader && (access === "read" || !transaction.singleStatement);
  }

  /** Records an access, and reports whether it could behave differently at READ COMMITTED. */
  #needsRepeatableRead(transaction: LocalTransaction, access: Access): boolean {
    if (isWeak(transaction.mode.isolation)) return false;
    if (transaction.singleStatement) return access === "join";

    const earlier = this.#accesses.get(transaction) ?? new Set();
    const reliesOnGaps = access === "join" || access === "lock" || earlier.has("search");
    const readsAgain = access === "read" && earlier.has(access);
    this.#accesses.set(transaction, earlier.add(access));
    return reliesOnGaps || readsAgain;
  }

  #requireDeclaredLevel(problem: string): Error {
    const owner = this.branch.held ? "the whole service" : "the route or the transaction function";
    return this.branch.scope.failures.fail(
      "rollback-only",
      named(
        "isolation-not-declared",
        `${problem}; check the code as docs/guides/mysql.md describes, and then give ${owner} the option ` +
          'isolation: "read committed" or "repeatable read"',
      ),
    );
  }
}
