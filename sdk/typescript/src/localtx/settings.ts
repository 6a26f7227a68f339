// In PostgreSQL, SET LOCAL lasts until the end of the transaction. Inside a branch, however, the application's own
// ("local") transactions are only savepoints, so a setting such as a tenant id would carry over to the next one. The
// library therefore saves each setting before it changes, and restores it at the local commit. If the setting's name
// cannot be determined from the SQL, no other local transaction may follow.

import type { Branch } from "../branch/branch.js";
import { named } from "../wire/errors.js";
import { type Statement, UNKNOWN_SETTING } from "./sqltext/sqltext.js";
import type { LocalTransaction } from "./transaction.js";

/** Prevents database settings from leaking between the local transactions of one request. */
export class Settings {
  /** A transaction that has changed a setting which the library cannot restore. */
  #withUnknownSetting?: LocalTransaction;

  constructor(private readonly branch: Branch) {}

  /** PostgreSQL's stored routines for saving and restoring settings. Undefined in MariaDB and MySQL. */
  get #routines() {
    return this.branch.protocol.savepoints;
  }

  /** Fails the run if the transaction would inherit a setting that cannot be restored. */
  check(transaction: LocalTransaction): void {
    if (this.#withUnknownSetting && this.#withUnknownSetting !== transaction) {
      throw this.branch.scope.failures.fail(
        "rollback-only",
        named(
          "cannot-restore-setting",
          "another local transaction changed a setting that cannot be restored, so this statement would inherit it; " +
            "give set_config a literal or a parameter as its name and scope, and use one scope for a setting in each " +
            "statement",
        ),
      );
    }
  }

  /** Runs the deferred triggers of earlier transactions, if the statement will change the settings that they need. */
  beforeSavepoint({ localSettings, sessionSettings }: Statement): void {
    const names = [...localSettings, ...sessionSettings];
    if (names.length > 0) this.#routines?.runEarlierTriggers?.(names);
  }

  /**
   * Saves the settings that a statement is about to change. SET LOCAL stays in effect after its savepoint is released,
   * so the next local transaction would otherwise inherit a tenant or a role.
   */
  async save(transaction: LocalTransaction, { localSettings, sessionSettings }: Statement): Promise<void> {
    transaction.savedSettings ||= localSettings.length > 0;

    // A setting cannot be restored if the SQL computes its name. Nor can it be restored if one statement changes it
    // both locally and for the session, because it is unclear which value should remain.
    const hasBothScopes = localSettings.some((name) => sessionSettings.includes(name));
    const cannotRestore = hasBothScopes || ![...localSettings, ...sessionSettings].every(isKnown);
    if (transaction.savedSettings && cannotRestore) this.#withUnknownSetting = transaction;

    const mustSave = localSettings.length > 0 || sessionSettings.length > 0;
    if (mustSave) await this.#routines?.saveSettings(localSettings, sessionSettings);
  }

  /** Tells the database that a statement changed session-level settings on purpose, so that they are not restored. */
  keep({ sessionSettings }: Statement): void {
    const known = sessionSettings.filter(isKnown);
    if (known.length > 0) this.#routines?.keepSettings(known);
  }

  /** Reapplies the settings of a transaction that was suspended to let another one use the connection. */
  resume(transaction: LocalTransaction): void {
    if (transaction.suspendedSettings) this.#routines?.resumeSettings(transaction.suspendedSettings);
    transaction.suspendedSettings = undefined;
  }

  /** Called when a transaction rolls back, which undoes all its settings. */
  forget(transaction: LocalTransaction): void {
    if (this.#withUnknownSetting === transaction) this.#withUnknownSetting = undefined;
  }
}

function isKnown(setting: string): boolean {
  return setting !== UNKNOWN_SETTING;
}
