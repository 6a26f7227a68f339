import type { IsolationLevel } from "../localtx/sqltext/control.js";
import type { Statement } from "../localtx/sqltext/sqltext.js";
import type { LocalTransaction } from "../localtx/transaction.js";
import type { Request } from "../request/request.js";
import { participantOf } from "../wire/names.js";
import type { Branch, Protocol, Source } from "./branch.js";

/** The name of each pool's database. */
const databases = new WeakMap<Source, string>();

/** A branch as an XA transaction of MariaDB or MySQL. */
export class MysqlProtocol implements Protocol {
  #looksLikeWriter = false;
  /** The write counters before the first statement. A SELECT can write through a stored function. */
  #counters?: string;
  /** The same for each call of a held branch. */
  readonly #callCounters = new WeakMap<Request, string>();
  /** The transaction whose statement may have fixed the snapshot. */
  #firstReader?: LocalTransaction;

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

    if (isolation) await branch.step(`SET TRANSACTION ISOLATION LEVEL ${isolation}`);
    await branch.step(`XA START ${this.#xid}`);
    if (branch.held) {
      // Otherwise the rollback of the first local transaction would end the locks and the snapshot of its reads.
      await branch.step(this.#call("hold_branch()"));
      branch.setCallSavepoint();
    }
  }

  async beforeStatement(statement: Statement, transaction: LocalTransaction): Promise<void> {
    const { branch } = this;
    const writes = statement.traits.has("write");

    // The session's read-only default applies when a transaction begins, and so not to a savepoint.
    if (branch.readOnlyMayDiffer && transaction.firstStatement === transaction.lastStatement) {
      const query = "SELECT /*M! @@tx_read_only */ /*!80000 @@transaction_read_only */";
      transaction.mode.readOnly ??= (await branch.step(query)) === "1";
    }

    if (writes || statement.isQuery) await this.#checkSnapshot(statement, transaction);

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
   * At REPEATABLE READ, the first plain read fixes the snapshot of the whole branch. But a transaction that locks a row and
   * then reads relies on a snapshot from after that lock. Nothing shows whether it does, so the application must declare a level.
   */
  async #checkSnapshot(statement: Statement, transaction: LocalTransaction): Promise<void> {
    const { branch } = this;
    if (!this.#firstReader) {
      if (!statement.onlyModifiesRows && !statement.isLockingRead) this.#firstReader = transaction;
      return;
    }

    const inheritsSnapshot = !transaction.singleStatement && transaction !== this.#firstReader;
    if (!inheritsSnapshot || branch.request.isolation === "repeatable read") return;
    if ((await branch.isolation()) !== "repeatable read") return;

    const owner = branch.held ? "the whole service" : "the route or the transaction function";
    throw branch.request.fail(
      "rollback-only",
      "at REPEATABLE READ, this local transaction would use the snapshot of an earlier read, and miss what was committed since; " +
        `give ${owner} the option isolation: "read committed", or "repeatable read" to share that snapshot`,
    );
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
