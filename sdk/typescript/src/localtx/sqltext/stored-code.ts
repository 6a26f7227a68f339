// Finds the accesses that a statement of MariaDB or MySQL gains through triggers, views and routines.

import type { StoredCode } from "../../branch/stored-code.js";
import type { Access } from "./access.js";
import type { Statement } from "./sqltext.js";
import { identifiersIn } from "./tables.js";

/** Returns a statement's own accesses, followed by those of the stored code that it names. */
export function accessesWith({ locking, reading, gaps }: StoredCode, statement: Statement): Access[] {
  const { accesses } = statement;
  const gained = new Set<Access>();

  if (statement.traits.has("write") && (reading || gaps)) {
    const tokens = statement.commands.flat().filter(({ kind }) => kind !== "string");
    const names = accesses.includes("join") ? identifiersIn(tokens) : statement.targets.values();
    const subjects = [tokens.map(({ text }) => text).join(" "), ...names];
    if (subjects.some((subject) => reading?.test(subject))) gained.add("read");
    if (subjects.some((subject) => gaps?.test(subject))) gained.add("join");
  } else if (gaps?.test(statement.text)) {
    gained.add("join");
  }
  if (!gained.has("join") && locking?.test(statement.text)) gained.add("lock");
  return [...accesses, ...[...gained].filter((access) => !accesses.includes(access))];
}
