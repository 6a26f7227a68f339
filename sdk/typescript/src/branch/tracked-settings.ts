import { classify } from "./error-table.js";

/**
 * Whether a branch saves and restores settings around local transactions, and what it must catch up on when it starts
 * to. Nothing here is ever cleared, because rolling back a call can make deferred triggers pending again.
 */
export class TrackedSettings {
  /** From the begin if the database lists settings, and otherwise from the first change. */
  isTracking = false;
  /** A local transaction has committed, and so may have left deferred triggers. */
  hasCommit = false;
  /** One did so before `isTracking` was set. */
  hasUntrackedCommit = false;
  /** What the pool knew when the branch began. */
  list: SettingsList = SettingsList.none;

  /** Whether consecutive plain reads may use one savepoint. */
  get sharesReads(): boolean {
    return this.list !== SettingsList.scoped;
  }

  noteCommit(): void {
    this.hasCommit = true;
    this.hasUntrackedCommit ||= !this.isTracking;
  }
}

/**
 * What a pool has learned about the table concordat.setting, which lists the settings that stored code uses. A pool
 * assumes the cheapest case. If that is wrong, the routines refuse the branch, and it begins again. The cases are in
 * the order in which a pool learns of them.
 */
export const SettingsList = {
  /** The table is empty. */
  none: 0,
  /** Every branch must save and restore the listed settings. */
  listed: 1,
  /** Stored code changes one of them, so reads must not share a savepoint either. */
  scoped: 2,
} as const;
export type SettingsList = (typeof SettingsList)[keyof typeof SettingsList];

/** Returns the case that an error from the beginning of a branch reports, or `none`. */
export function settingsListOf(error: unknown): SettingsList {
  const kind = classify(error, "begin")?.kind;
  if (kind === "scoped-settings") return SettingsList.scoped;
  return kind === "listed-settings" ? SettingsList.listed : SettingsList.none;
}
