import type { Branch } from "../branch/branch.js";
import { type Statement, UNKNOWN_SETTING } from "./sqltext/sqltext.js";
import type { LocalTransaction } from "./transaction.js";

/** Keeps the settings of one request's local transactions apart. */
export class Settings {
  /** A transaction that has changed a setting which the library cannot restore. */
  #withUnknownSetting?: LocalTransaction;

  constructor(private readonly branch: Branch) {}

  get #routines() {
    return this.branch.protocol.savepoints;
  }

  /** Fails the run if a transaction would inherit such a setting. */
  check(transaction: LocalTransaction): void {
    if (this.#withUnknownSetting && this.#withUnknownSetting !== transaction) {
      throw this.branch.scope.failures.fail(
        "rollback-only",
        "another local transaction has changed a setting that cannot be restored, so this statement would inherit it; " +
          "give set_config a literal or a parameter as its name and scope, and use one scope for a setting in each statement",
      );
    }
  }

  /** SET LOCAL outlives the release of a savepoint, so the next local transaction would inherit a tenant or a role. */
  async save(transaction: LocalTransaction, { localSettings, sessionSettings }: Statement): Promise<void> {
    transaction.savedSettings ||= localSettings.length > 0;

    const hasBothScopes = localSettings.some((name) => sessionSettings.includes(name));
    const cannotRestore = hasBothScopes || ![...localSettings, ...sessionSettings].every(isKnown);
    if (transaction.savedSettings && cannotRestore) this.#withUnknownSetting = transaction;

    // In a hold, even the settings of the session must end with their call.
    const mustSave = localSettings.length > 0 || (this.branch.held && sessionSettings.length > 0);
    if (mustSave) await this.#routines?.saveSettings(localSettings.filter(isKnown), sessionSettings.filter(isKnown));
  }

  /** Follows a statement that has succeeded, so that its settings for the session stay. */
  keep({ sessionSettings }: Statement): void {
    const known = sessionSettings.filter(isKnown);
    if (known.length > 0) this.#routines?.keepSettings(known);
  }

  /** Gives a suspended transaction its own settings again. */
  resume(transaction: LocalTransaction): void {
    if (transaction.suspendedSettings) this.#routines?.resumeSettings(transaction.suspendedSettings);
    transaction.suspendedSettings = undefined;
  }

  /** Follows the rollback of a transaction, which has undone all its settings. */
  forget(transaction: LocalTransaction): void {
    if (this.#withUnknownSetting === transaction) this.#withUnknownSetting = undefined;
  }
}

function isKnown(setting: string): boolean {
  return setting !== UNKNOWN_SETTING;
}
