// What a pool has learned about the table concordat.setting, which lists the settings that stored code uses. A pool
// assumes the cheapest case. If that is wrong, the routines refuse the branch, and it begins again.

import { classify } from "./error-table.js";

/** The cases, in the order in which a pool learns of them. */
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
