// The stored routines that make a PostgreSQL savepoint behave like a transaction of its own.
//
// For example, a local transaction runs `SET LOCAL app.tenant = 'a'` and commits. A real commit would reset the tenant,
// but releasing a savepoint does not. The library therefore calls save_settings before the SET, and restore_settings
// at the commit. See "Settings" in docs/design/libraries/localtx.md.

import type { BranchState, SavepointRoutines, SharedSavepoints } from "./dialect.js";

const RESTORE_SETTINGS = "SELECT concordat.restore_settings()";
const SUSPEND_SETTINGS = "SELECT concordat.suspend_settings()";

/** Detects writes and restores settings in one branch. The interfaces in dialect.ts document the methods. */
export class PostgresSavepoints implements SavepointRoutines, SharedSavepoints {
  /** This class also implements the optional operations that let consecutive SELECTs share a savepoint. */
  readonly shared = this;

  constructor(private readonly branch: BranchState) {}

  // Detecting writes. Depth 0 is the whole branch. Each call in a hold adds one level of savepoints, and the current
  // local transaction adds one more.

  callHasWritten(): Promise<boolean> {
    return this.#ask(`savepoint_has_written(${this.branch.depth})`);
  }

  hasWritten(): Promise<boolean> {
    return this.#ask(`savepoint_has_written(${this.branch.depth + 1})`);
  }

  get sharesReads(): boolean {
    return this.branch.settings.sharesReads;
  }

  beginReads(): void {
    this.branch.defer(`CALL concordat.begin_shared_reads(${this.branch.depth})`);
  }

  readsHaveWritten(reads: string): Promise<boolean> {
    return this.#ask(`shared_reads_have_written(${this.branch.depth}, '${Buffer.from(reads).toString("hex")}')`);
  }

  async #ask(call: string): Promise<boolean> {
    // Cast the result to text, because the application may have installed its own parser for booleans.
    const result = await this.branch.step(`SELECT concordat.${call}::pg_catalog.text`);
    return result === "true";
  }

  // Saving and restoring settings.

  runEarlierTriggers(names: string[]): void {
    if (this.branch.settings.hasCommit)
      this.branch.defer(`CALL concordat.end_earlier_transactions('${names.join(" ")}')`);
  }

  async saveSettings(local: string[], session: string[]): Promise<void> {
    this.branch.settings.isTracking = true;
    if (this.branch.settings.hasUntrackedCommit) {
      this.branch.defer(`CALL concordat.check_earlier_transactions('${[...local, ...session].join(" ")}')`);
    }
    this.branch.defer(`CALL concordat.save_settings('${local.join(" ")}', '${session.join(" ")}')`);
  }

  keepSettings(session: string[]): void {
    this.branch.defer(`CALL concordat.keep_settings('${session.join(" ")}')`);
  }

  restoreSettings(): void {
    this.branch.settings.noteCommit();
    if (this.branch.settings.isTracking) this.branch.defer(RESTORE_SETTINGS);
  }

  endOfReads(isShared: boolean): string[] {
    this.branch.settings.noteCommit();
    if (!this.branch.settings.isTracking) return [];

    // A SELECT can change a setting through a view. After a single read, the setting is simply restored. If several
    // reads shared the savepoint, the later ones may already have seen the change, so end_shared_reads raises an error
    // instead.
    return [isShared ? "CALL concordat.end_shared_reads()" : RESTORE_SETTINGS];
  }

  /** Sets aside the current local transaction's settings while another one runs. Returns them for `resumeSettings`. */
  async suspendSettings(): Promise<string> {
    return this.branch.settings.isTracking ? this.branch.step(SUSPEND_SETTINGS) : "";
  }

  /**
   * Sets the current settings aside without returning them. Call this inside a temporary savepoint: rolling back to
   * that savepoint brings the settings back.
   */
  hideSettings(): void {
    if (this.branch.settings.isTracking) this.branch.defer(SUSPEND_SETTINGS);
  }

  resumeSettings(state: string): void {
    this.branch.defer(`CALL concordat.resume_settings('${state}')`);
  }
}
