import { participantOf } from "../names.js";
import type { Request } from "../request.js";
import type { IsolationLevel } from "../sql/control.js";
import type { Statement } from "../sql/statement.js";
import type { Branch, Protocol, Source } from "./branch.js";
import type { LocalTransaction } from "./local-transaction.js";

/** The name of each pool's database. */
const databases = new WeakMap<Source, string>();

/** Only MariaDB has this variable. In MySQL, SHOW VARIABLES would change the write counters. */
const SHOW_SNAPSHOT_ISOLATION = "/*M! SHOW VARIABLES LIKE 'innodb_snapshot_isolation' */ /*!80000 SELECT 'OFF' */";

/** A branch as an XA transaction of MariaDB or MySQL. */
export class MysqlProtocol implements Protocol {
  #looksLikeWriter = false;
  /** The write counters before the first statement. A SELECT can write through a stored function. */
  #counters?: string;
  /** The same for each call of a held branch. */
  readonly #callCounters = new WeakMap<Request, string>();
  /** A plain read may have fixed the snapshot. */
  #hasRead = false;
  /** The transactions that needed a new snapshot and got none, and whether each has made a locking read since. */
  readonly #withOldSnapshot = new WeakMap<LocalTransaction, { locked: boolean }>();

  constructor(private readonly branch: Branch) {}

  get #xid(): string {
    return `'${this.branch.request.name}','${this.branch.qualifier}'`;
  }

  /** The procedures of the database bank are in concordat_bank. */
  #call(procedure: string): string {
    const database = databases.get(this.branch.source) ?? "";
    return `CALL \`concordat_${database.replaceAll("`", "``")}\`.concordat_${procedure}`;
  }

  async begin(isolation?: IsolationLevel): Promise<void> {
    const { branch } = this;
    if (!databases.get(branch.source)) databases.set(branch.source, await branch.step("SELECT DATABASE()"));
    branch.setReceipt(await branch.step(this.#call(`begin_branch(${branch.beginArguments})`)));
    await this.#start(isolation);
  }

  async #start(isolation?: IsolationLevel): Promise<void> {
    if (isolation) await this.branch.step(`SET TRANSACTION ISOLATION LEVEL ${isolation}`);
    await this.branch.step(`XA START ${this.#xid}`);
    if (this.branch.held) {
      // Otherwise the rollback of the first local transaction would end the locks and the snapshot of its reads.
      await this.branch.step(this.#call("hold_branch()"));
      this.branch.setCallSavepoint();
    }
    this.#hasRead = false;
  }

  async beforeStatement(statement: Statement, transaction: LocalTransaction, alone: boolean): Promise<void> {
    const writes = statement.traits.has("write");
    const begins = !transaction.singleStatement && transaction.firstStatement === transaction.lastStatement;
    const needsNewSnapshot = begins && this.#hasRead && (writes || transaction.mode.isolation === "read committed");
    if (needsNewSnapshot) await this.#renewSnapshot(transaction, alone);

    const old = statement.isQuery && this.#withOldSnapshot.get(transaction);
    if (old && writes) old.locked = true;
    if (old && !writes && old.locked) {
      throw this.branch.request.fail(
        "rollback-only",
        "a read after a lock would use the snapshot of an earlier local transaction, and miss what was committed before the lock; " +
          `give ${this.branch.held ? "the whole service" : "the route or the transaction function"} the option isolation: "read committed"`,
      );
    }

    this.#hasRead ||= !writes;
    this.#looksLikeWriter ||= writes;
    if (!writes) await this.#saveCounters();
  }

  async #saveCounters(): Promise<void> {
    const { branch } = this;
    if (branch.seemsWritten || this.#callCounters.has(branch.request)) return;

    const counters = await branch.writeCounters();
    this.#callCounters.set(branch.request, counters);
    this.#counters ??= counters;
  }

  async endCall(): Promise<void> {
    await this.branch.step(this.#call("end_call()"));
  }

  async callHasWritten(): Promise<boolean> {
    const before = this.#callCounters.get(this.branch.request);
    return before !== undefined && before !== (await this.branch.writeCounters());
  }

  /**
   * At REPEATABLE READ, the first plain read fixes the snapshot of the whole branch. But code that locks a row and then
   * reads relies on a snapshot from after that lock. So the branch starts again, if that loses nothing.
   */
  async #renewSnapshot(transaction: LocalTransaction, alone: boolean): Promise<void> {
    const { branch } = this;
    if ((await branch.isolation()) !== "repeatable read") return;

    if (alone && (await this.#onlyRead()) && !(await this.#mustKeepSnapshot())) {
      await branch.step(`XA END ${this.#xid}`, `XA ROLLBACK ${this.#xid}`);
      await this.#start(branch.chooseIsolation(transaction.mode.isolation));
    } else {
      this.#withOldSnapshot.set(transaction, { locked: false });
    }
  }

  /** The caller of a hold relies on the snapshot of earlier calls, and on one that protects against lost updates. */
  async #mustKeepSnapshot(): Promise<boolean> {
    const { branch } = this;
    if (!branch.held) return false;
    return branch.depth > 1 || (await branch.step(SHOW_SNAPSHOT_ISOLATION)) === "ON";
  }

  async #onlyRead(): Promise<boolean> {
    return !this.#looksLikeWriter && this.#counters === (await this.branch.writeCounters());
  }

  async prepare(watched: boolean): Promise<boolean> {
    const { branch } = this;
    if (!watched && (await this.#onlyRead())) {
      await this.rollBack();
      return false;
    }

    branch.request.exposed = true;
    await branch.sql(this.#call(`mark_branch(${watched})`), `XA END ${this.#xid}`, `XA PREPARE ${this.#xid}`);
    return true;
  }

  async rollBack(): Promise<void> {
    const { branch } = this;
    if (!branch.receipt) return;

    await branch.sql(`XA END ${this.#xid}`).catch(() => {}); // fails after a deadlock
    await branch.sql(`XA ROLLBACK ${this.#xid}`);
  }

  async cleanUp(): Promise<void> {
    await this.branch.sql(this.#call("end_branch()"), this.#call("refuse_session_locks()"));
  }

  async settle(verb: "COMMIT" | "ROLLBACK"): Promise<void> {
    await this.branch.sql(`XA ${verb} ${this.#xid}`);
  }

  protectedReads(level: string): Promise<string> {
    return this.branch.sql(this.#call(`protected_reads(${level})`));
  }

  async participant(): Promise<string> {
    return participantOf(this.branch.receipt);
  }

  outcome(): Promise<string> {
    return this.branch.sql(this.#call(`branch_outcome('${this.branch.request.name}:${this.branch.qualifier}')`));
  }
}
