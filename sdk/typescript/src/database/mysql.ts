import type { IsolationLevel } from "../sql/control.js";
import type { Statement } from "../sql/statement.js";
import type { Branch, Protocol } from "./branch.js";

/** A branch as an XA transaction of MariaDB or MySQL. The agent creates the procedures concordat_*. */
export class MysqlProtocol implements Protocol {
  #looksLikeWriter = false;
  /** The write counters before the first statement. A SELECT can write through a stored function. */
  #counters?: string;

  constructor(private readonly branch: Branch) {}

  get #xid(): string {
    return `'${this.branch.request.name}','${this.branch.qualifier}'`;
  }

  async begin(isolation?: IsolationLevel): Promise<void> {
    const { branch } = this;
    branch.setReceipt(await branch.step(`CALL concordat_begin_branch(${branch.beginArguments})`));
    if (isolation) await branch.step(`SET TRANSACTION ISOLATION LEVEL ${isolation}`);
    await branch.step(`XA START ${this.#xid}`);
  }

  async beforeStatement({ traits }: Statement): Promise<void> {
    this.#looksLikeWriter ||= traits.has("write");
    if (!this.#looksLikeWriter) this.#counters ??= await this.branch.writeCounters();
  }

  async prepare(watched: boolean): Promise<boolean> {
    const { branch } = this;
    if (!watched && !this.#looksLikeWriter && this.#counters === (await branch.writeCounters())) {
      await this.rollBack();
      return false;
    }

    branch.request.exposed = true;
    await branch.sql(`CALL concordat_mark_branch(${watched})`, `XA END ${this.#xid}`, `XA PREPARE ${this.#xid}`);
    return true;
  }

  async rollBack(): Promise<void> {
    const { branch } = this;
    if (!branch.receipt) return;

    await branch.sql(`XA END ${this.#xid}`).catch(() => {}); // fails after a deadlock
    await branch.sql(`XA ROLLBACK ${this.#xid}`);
  }

  async cleanUp(): Promise<void> {
    await this.branch.sql("CALL concordat_end_branch()", "CALL concordat_refuse_session_locks()");
  }

  async settle(verb: "COMMIT" | "ROLLBACK"): Promise<void> {
    await this.branch.sql(`XA ${verb} ${this.#xid}`);
  }

  outcome(): Promise<string> {
    return this.branch.sql(`CALL concordat_branch_outcome('${this.branch.request.name}:${this.branch.qualifier}')`);
  }
}
